"""Tests membership, joining and the end of a run, with real nodes on a simulated network and no training.

A node first *suspects* a silent peer, and declares it dead unless the peer *refutes* the suspicion (as in SWIM). A
node's *view* is its list of members, and its *ledger* counts its traffic. `Phase.SETTLING` is the final averaging after
the last step.
"""

import hashlib
import os
import random
import subprocess
import sys

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase, State
from gossip.swarm.protocol.newcomers.joining import AUDITED_FRAGMENT_COUNT

SEED = 4
# One exchange per second. Exchanges take most of a simulation's CPU time, and membership tests need only a few.
RARE_EXCHANGES = SwarmSettings(every_steps=100)


def start_swarm(
    count: int, seed: int = SEED, settings: SwarmSettings | None = None, network: NetworkModel | None = None
) -> SimSwarm:
    """Start `count` nodes that join through n0, and run until all of them train."""
    swarm = SimSwarm(seed, settings, network)
    swarm.add("n0")
    for number in range(1, count):
        swarm.add(f"n{number}", ("n0",))
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm)), describe_swarm(swarm)
    return swarm


def all_train(swarm: SimSwarm) -> bool:
    return all(node.node.phase == Phase.TRAINING for node in swarm.alive())


def member_state(node: SimNode, other: SimNode) -> State:
    return node.node.membership.members[other.key].state


def linked(swarm: SimSwarm, a: str, b: str) -> bool:
    return swarm.nodes[b].key in swarm.nodes[a].node.links.up


def describe_swarm(swarm: SimSwarm) -> str:
    """Describe each node's phase, links and view of the membership, for assertion messages."""
    names = {node.key: node.name for node in swarm.nodes.values()}
    lines = []
    for node in swarm.alive():
        states = {names[key]: m.state.name for key, m in node.node.membership.members.items()}
        linked = [names[peer] for peer in node.node.links.up]
        lines.append(f"{node.name} {node.node.phase.name} links {linked} holds {states}")
    return f"seed {swarm.seed}, t = {swarm.world.now():.1f} s\n" + "\n".join(lines)


@pytest.mark.slow
def test_bytes_by_peer_add_up_to_total_bytes() -> None:
    """The engine counts bytes by peer and the transport counts them by kind. Neither may miss a message."""
    swarm = start_swarm(4)
    swarm.run(10)
    transport_only_kinds = {"handshake", "heartbeat"}
    for node in swarm.alive():
        sent = node.ledger.totals()["sent"]
        sent_by_peer = node.ledger.sent_to()
        assert sent_by_peer.keys() <= {other.key for other in swarm.alive()} - {node.key}
        assert all(kinds["offer"] > kinds["membership"] > 0 for kinds in sent_by_peer.values())
        total = sum(sum(kinds.values()) for kinds in sent_by_peer.values())
        assert total == sum(traffic.bytes for kind, traffic in sent.items() if kind not in transport_only_kinds)


# -- Failure detection -----------------------------------------------------------------------------


def test_swarm_forms_from_one_address() -> None:
    """A newcomer needs only one peer's address. It then discovers the other members, and they discover it."""
    swarm = start_swarm(4)
    assert swarm.world.now() < 3
    assert swarm.run(4, lambda: all(len(node.node.links.up) == 3 for node in swarm.alive())), describe_swarm(swarm)


def test_swarm_survives_crash_of_founder() -> None:
    """There is no server, so the founder may crash like any node. The other nodes notice within 4 s and continue."""
    swarm = start_swarm(4)
    swarm.kill("n0")
    assert swarm.run(4, swarm.views_agree), describe_swarm(swarm)
    before = [node.node.exchanges.completed for node in swarm.alive()]
    swarm.run(5)
    assert all(node.node.exchanges.completed > count + 20 for node, count in zip(swarm.alive(), before, strict=True))


@pytest.mark.slow
def test_probes_detect_silent_peer() -> None:
    """An unplugged cable causes no connection reset. Probes must detect the silent peer before heartbeats time out."""
    for seed, every_steps in enumerate((8, 8, 400, 400)):  # both busy and nearly idle links
        swarm = start_swarm(6, seed, SwarmSettings(every_steps=every_steps))
        lost_node = swarm.nodes["n3"]
        others = [node for node in swarm.alive() if node.name != "n3"]
        swarm.cut(("n3",), tuple(node.name for node in others))
        assert swarm.run(5, lambda: all(member_state(node, lost_node) == State.DEAD for node in others)), (  # noqa: B023
            describe_swarm(swarm)
        )


@pytest.mark.slow
def test_clean_departure_is_noticed_immediately() -> None:
    """A node announces that it is leaving, so it is never suspected or declared dead."""
    swarm = start_swarm(4)
    swarm.stop("n2")
    lost_node = swarm.nodes["n2"]
    assert swarm.run(0.1, lambda: all(member_state(node, lost_node) == State.LEFT for node in swarm.alive())), (
        describe_swarm(swarm)
    )
    swarm.run(10)
    assert not any(node.events_named("member_suspect") or node.events_named("member_dead") for node in swarm.alive())


@pytest.mark.slow
def test_node_paused_for_two_seconds_is_not_declared_dead() -> None:
    """Processes can stall under swapping or load, so a suspected node needs time to refute the suspicion."""
    refutations = 0
    for seed in range(4):
        swarm = start_swarm(5, seed, SwarmSettings(every_steps=50))
        swarm.run(5)
        swarm.pause("n1", 2.0)
        swarm.run(15)
        refutations += len(swarm.nodes["n1"].events_named("refuted"))
        assert not any(node.events_named("member_dead") for node in swarm.alive()), f"seed {seed}"
        assert swarm.views_agree(), describe_swarm(swarm)
    assert refutations, "the paused node was never suspected: the pause is too short to prove anything"


@pytest.mark.slow
def test_high_latency_causes_no_suspicions() -> None:
    """Round trips average 1.2 s. A fixed probe timeout of 0.6 s would suspect everybody and send 30 times the bytes."""
    swarm = start_swarm(8, settings=RARE_EXCHANGES, network=NetworkModel(delay_s=0.6, jitter_s=0.4))
    swarm.run(20)
    before = [node.ledger.totals()["sent"]["membership"].bytes for node in swarm.alive()]
    stable_since = swarm.world.now()
    swarm.run(30)
    for node, sent in zip(swarm.alive(), before, strict=True):
        assert not [at for at, name, _ in node.events if name == "member_suspect" and at > stable_since]
        assert node.ledger.totals()["sent"]["membership"].bytes - sent < 30 * 2_000
    lost_node = swarm.nodes["n3"]
    swarm.cut(("n3",), tuple(node.name for node in swarm.alive() if node is not lost_node))
    others = [node for node in swarm.alive() if node is not lost_node]
    assert swarm.run(20, lambda: all(member_state(node, lost_node) == State.DEAD for node in others)), describe_swarm(
        swarm
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_healed_partition_becomes_one_swarm_again(seed: int) -> None:
    """Each side declares the other dead. Dead members are redialed, and then refute their death."""
    swarm = start_swarm(6, seed, RARE_EXCHANGES)
    left, right = ("n0", "n1", "n2"), ("n3", "n4", "n5")
    swarm.cut(left, right)
    swarm.run(60)
    assert all(len(node.node.membership.alive()) == 2 for node in swarm.alive()), describe_swarm(swarm)
    before = {node.name: node.node.exchanges.completed for node in swarm.alive()}
    swarm.run(5)
    assert all(node.node.exchanges.completed > before[node.name] + 2 for node in swarm.alive()), (
        "both sides must keep exchanging"
    )
    healed_at = swarm.world.now()
    swarm.network.heal()
    assert swarm.run(1, lambda: any(linked(swarm, a, b) for a in left for b in right)), describe_swarm(swarm)
    assert swarm.run(4, swarm.views_agree), describe_swarm(swarm)
    swarm.run(20)
    assert swarm.views_agree()
    deaths = [at for node in swarm.alive() for at, name, _ in node.events if name == "member_dead"]
    assert max(deaths) < healed_at, "stale reports from the other side must not cause deaths"
    assert all(
        node.events_named("partition_suspected") and node.events_named("partition_over") for node in swarm.alive()
    )
    assert not any(event["given_up"] for node in swarm.alive() for event in node.events_named("partition_over"))


@pytest.mark.slow
def test_two_nodes_reconnect_immediately_after_partition() -> None:
    """No third node could bring them together, so neither backs off from dialing."""
    swarm = start_swarm(2, settings=RARE_EXCHANGES)
    swarm.cut(("n0",), ("n1",))
    swarm.run(300)
    swarm.network.heal()
    assert swarm.run(2, swarm.views_agree), describe_swarm(swarm)


@pytest.mark.slow
def test_crashed_node_is_redialed_with_backoff() -> None:
    """A single crash is not a partition. Dials back off to one per 30 s, and only the first failure is logged."""
    swarm = start_swarm(6, settings=RARE_EXCHANGES)
    swarm.kill("n3")
    swarm.run(300)
    for node in swarm.alive():
        assert not node.events_named("partition_suspected")
        assert len(node.events_named("link_refused")) == 1


def test_seed_node_that_starts_late_is_dialed_again() -> None:
    """The nodes of a job start in any order, so a refused first dial must be retried."""
    swarm = SimSwarm(SEED)
    late = swarm.add("late")
    swarm.kill("late")
    early = swarm.add("early", ("late",))
    swarm.run(5)
    assert early.events_named("link_refused") and not early.node.links.up
    del swarm.nodes["late"]
    assert swarm.add("late").key == late.key
    assert swarm.run(15, lambda: swarm.views_agree() and all_train(swarm)), describe_swarm(swarm)


@pytest.mark.slow
def test_link_rotation_causes_no_suspicions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node of a larger swarm keeps 8 to 16 links, changes them slowly, and still knows everybody."""
    monkeypatch.setattr("gossip.swarm.protocol.connections.links.ROTATE_EVERY_S", 10.0)
    swarm = start_swarm(20, settings=RARE_EXCHANGES)
    swarm.run(35)
    assert all(8 <= len(node.node.links.up) <= 16 for node in swarm.alive()), describe_swarm(swarm)
    rotated = sum(len(node.events_named("link_down")) for node in swarm.alive())
    assert rotated > 40
    assert not any(node.events_named("member_suspect") for node in swarm.alive())
    assert swarm.views_agree(), describe_swarm(swarm)


@pytest.mark.slow
def test_crash_is_gossiped_to_nodes_without_a_link() -> None:
    """Only some of the 20 nodes have a link to the crashed one."""
    swarm = start_swarm(20, settings=RARE_EXCHANGES)
    swarm.kill("n7")
    assert swarm.run(15, swarm.views_agree), describe_swarm(swarm)


def test_member_without_any_link_is_eventually_declared_dead() -> None:
    """If a newcomer and its only neighbour both crash, the lack of updates alone must raise a suspicion."""
    swarm = start_swarm(3, settings=RARE_EXCHANGES)
    template_update = next(iter(swarm.nodes["n1"].node.membership.members.values())).update()
    for name in ("n0", "n1", "n2"):
        node = swarm.nodes[name].node.membership
        node._add_member(
            type(template_update)(b"g" * 32, "", 0, State.ALIVE, template_update.status),
            swarm.world.now(),
            first_hand=False,
        )
    assert not swarm.views_agree()
    assert swarm.run(60, swarm.views_agree), describe_swarm(swarm)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_repeated_pauses_cause_no_false_deaths(seed: int) -> None:
    """On an overloaded machine, a node that was itself suspended must not suspect its peers."""
    rng = random.Random(seed)
    swarm = start_swarm(6, seed, SwarmSettings(every_steps=50))
    for _ in range(15):
        swarm.pause(rng.choice(swarm.alive()).name, 2.0)
        swarm.run(rng.uniform(0.5, 4))
    swarm.run(10)
    assert not any(node.events_named("member_dead") for node in swarm.alive())
    assert swarm.views_agree(), describe_swarm(swarm)


def test_inconsistent_membership_views_are_detected_and_repaired() -> None:
    """One node and three peers forget each other. The node notices this because its neighbours report more members."""
    swarm = start_swarm(7, settings=RARE_EXCHANGES)
    split_node = swarm.nodes["n6"]
    for name in ("n3", "n4", "n5"):  # remove these peers from the node's view, and the node from their views
        other = swarm.nodes[name]
        for node, lost in ((split_node, other), (other, split_node)):
            node.node.links.up.pop(lost.key, None)
            del node.node.membership.members[lost.key]
            node.node.membership._add_member = lambda *_, **__: []  # type: ignore[method-assign]
    swarm.run(12)
    for name in ("n3", "n4", "n5", "n6"):
        del swarm.nodes[name].node.membership._add_member
    assert split_node.events_named("views_differ"), describe_swarm(swarm)
    assert swarm.run(20, swarm.views_agree), describe_swarm(swarm)


# -- Joining ---------------------------------------------------------------------------------------


def test_newcomer_survives_crash_of_a_donor() -> None:
    """The model comes from two donors. The survivor supplies the crashed donor's remaining fragments."""
    swarm = start_swarm(3, settings=SwarmSettings(fragments=300))
    newcomer = swarm.add("joiner", ("n0",))
    assert swarm.run(5, lambda: len(newcomer.node.joiner.donors) == 2)
    victim = next(iter(newcomer.node.joiner.donors))
    swarm.kill(next(node.name for node in swarm.alive() if node.key == victim))
    assert swarm.run(8, lambda: newcomer.node.phase == Phase.TRAINING), describe_swarm(swarm)
    assert (
        sum(newcomer.node.joiner.donors.values()) == 300 + AUDITED_FRAGMENT_COUNT
    )  # AUDITED_FRAGMENT_COUNT fragments are fetched twice
    assert newcomer.events_named("fragment_lost") and len(newcomer.events_named("state_received")[0]["donors"]) >= 2


@pytest.mark.slow
def test_newcomers_spread_over_donors() -> None:
    """Eight newcomers join a swarm of three together. Overloaded donors refuse, and all newcomers still succeed."""
    swarm = start_swarm(3, settings=SwarmSettings(fragments=300))
    for number in range(8):
        swarm.add(f"j{number}", ("n0",))
    assert swarm.run(20, lambda: all_train(swarm)), describe_swarm(swarm)
    fragments_served = {node.name: len(node.events_named("fragment_given")) for node in swarm.alive()}
    assert (
        sum(fragments_served.values()) >= 8 * 300
        and max(fragments_served.values()) < sum(fragments_served.values()) * 2 / 3
    ), fragments_served


def test_newcomer_gives_up_after_run_has_ended() -> None:
    """No donor is left, so the newcomer reports that and exits."""
    swarm = start_swarm(2, settings=SwarmSettings(samples_total=60_000, fragments=40))
    assert swarm.run(20, lambda: any(node.node.phase == Phase.SETTLING for node in swarm.alive()))
    late = swarm.add("late", ("n0",), make_workers=lambda machine: _UnresponsiveWorkers())
    swarm.run(15)
    assert late.engine.finished == "the run ended before this node had its state"


@pytest.mark.slow
def test_members_stay_until_a_late_newcomer_has_the_model() -> None:
    swarm = start_swarm(2, settings=SwarmSettings(samples_total=60_000, fragments=600))
    assert swarm.run(60, lambda: any(node.node.phase == Phase.SETTLING for node in swarm.alive()))
    late = swarm.add("late", ("n0",))
    assert swarm.run(15, lambda: not swarm.alive())
    assert late.node.lifecycle.has_swarm_model, describe_swarm(swarm)


class _UnresponsiveWorkers:
    """Workers that never load a fragment."""

    def submit(self, effect: ev.Effect) -> None:
        pass


# -- Exchanges and progress estimates ----------------------------------------------------------------


class _CountingWorkers(IdleWorkers):
    """Workers that count the exchanges that their node starts."""

    offer_count = 0

    def submit(self, effect: ev.Effect) -> None:
        if isinstance(effect, ev.PickBlocks):
            self.offer_count += 1
        super().submit(effect)


@pytest.mark.slow
def test_lost_payloads_fail_exchanges_but_do_not_stall_training() -> None:
    """One payload in five is lost. Every exchange must end up completed, failed or open."""
    swarm = SimSwarm(SEED, network=NetworkModel(loss=0.2))
    workers: dict[str, _CountingWorkers] = {}

    def make_workers(machine: Machine) -> _CountingWorkers:
        workers[machine.name] = _CountingWorkers(swarm.world, machine, every_steps=8, batch=32)
        return workers[machine.name]

    for number in range(4):
        swarm.add(f"n{number}", ("n0",) if number else (), make_workers=make_workers)
    assert swarm.run(60, lambda: all_train(swarm)), describe_swarm(swarm)
    before = {name: node.node.exchanges.completed for name, node in swarm.nodes.items()}
    swarm.run(40)
    for node in swarm.alive():
        exchanges = node.node.exchanges
        # An exchange whose answer arrives after its timeout counts as both failed and completed.
        counted_twice = sum(fields["late"] for fields in node.events_named("exchange_mixed"))
        assert (
            workers[node.name].offer_count
            == exchanges.completed - counted_twice + exchanges.failed + exchanges.counts().open
        )
        # Both messages of an exchange must arrive, which has a probability of 0.8 * 0.8.
        assert 0.55 < exchanges.completed / workers[node.name].offer_count < 0.72
        # A lost message must block further exchanges only for a few round trips, not for the maximum timeout. Then
        # about 140 of the 500 opportunities in these 40 s lead to a completed exchange.
        assert exchanges.completed - before[node.name] > 120
        assert node.events_named("status")[-1]["step"] > 3_800


@pytest.mark.slow
def test_progress_estimates_agree_across_nodes() -> None:
    """The learning rate depends on the samples of all members, including crashed and late ones."""
    swarm = start_swarm(5)
    swarm.run(10)
    swarm.kill("n4")
    swarm.run(10)
    swarm.add("joiner", ("n1",))
    swarm.run(10)
    counts = [node.node.progress.samples for node in swarm.alive()]
    assert len(counts) == 5
    assert max(counts) - min(counts) < 0.05 * max(counts)
    # 32 samples per step and 100 steps per second.
    # Four nodes train for 30 s, n4 for about 14 s, and the newcomer for 9 s.
    expected_samples = 32 * 100 * (4 * 30 + 14 + 9)
    assert 0.9 * expected_samples < min(counts) < 1.1 * expected_samples


@pytest.mark.slow
def test_run_finishes_without_waiting_for_crashed_node() -> None:
    """A dead peer must not make the end of the run hang."""
    swarm = start_swarm(5, settings=SwarmSettings(samples_total=200_000))
    swarm.run(5)
    swarm.kill("n0")
    assert swarm.run(30, lambda: not swarm.alive()), describe_swarm(swarm)
    ends = {name: (node.events[-1][0], node.engine.finished) for name, node in swarm.nodes.items() if name != "n0"}
    assert {reason for _, reason in ends.values()} == {"the run is over: all 200,000 samples have been trained on"}
    assert max(at for at, _ in ends.values()) - min(at for at, _ in ends.values()) < 3
    samples = [node.node.progress.samples for name, node in swarm.nodes.items() if name != "n0"]
    assert min(samples) >= 200_000 and max(samples) < 212_000


@pytest.mark.slow
def test_slow_node_finishes_with_the_others() -> None:
    """Speeds differ by a factor of ten. The swarm's total progress ends the run for every node."""
    swarm = SimSwarm(SEED, SwarmSettings(samples_total=150_000))
    for number, step_s in enumerate((0.01, 0.02, 0.1)):
        swarm.add(f"n{number}", ("n0",) if number else (), timing=Timing(step_s=step_s))
    assert swarm.run(60, lambda: not swarm.alive()), describe_swarm(swarm)
    ends = [node.events[-1][0] for node in swarm.nodes.values()]
    assert max(ends) - min(ends) < 4


@pytest.mark.parametrize(
    ("count", "bytes_per_s_max"),
    [
        (4, 1_250),
        pytest.param(16, 1_700, marks=pytest.mark.slow),
        pytest.param(64, 1_850, marks=pytest.mark.soak),
    ],
)
def test_control_traffic_hardly_grows_with_the_swarm(count: int, bytes_per_s_max: int) -> None:
    """Each node gossips with only a few neighbours. The bytes include framing."""
    settings = SwarmSettings(every_steps=400)
    swarm = SimSwarm(SEED, settings)
    for number in range(count):
        swarm.add(f"n{number}", (f"n{number // 2}",) if number else (), timing=Timing(step_s=0.02))
    assert swarm.run(120, swarm.views_agree), describe_swarm(swarm)
    # Until gossip about the joins has died down. Each member is news twice: when it joins, and when it has the model.
    swarm.run(max(60, 2 * count))
    before = sum(_membership_bytes(node) for node in swarm.alive())
    swarm.run(10)
    per_node_and_second = (sum(_membership_bytes(node) for node in swarm.alive()) - before) / count / 10
    print(f"{count} nodes: {per_node_and_second:.0f} control bytes sent per node and second")
    assert 300 < per_node_and_second < bytes_per_s_max


def _membership_bytes(node: SimNode) -> int:
    return node.ledger.totals()["sent"]["membership"].bytes


# -- Replaying ----------------------------------------------------------------------------------------


def _digest(seed: int) -> str:
    swarm = start_swarm(5, seed, network=NetworkModel(loss=0.1))
    swarm.kill("n2")
    swarm.run(5)
    return hashlib.sha256(repr([(node.name, node.events) for node in swarm.nodes.values()]).encode()).hexdigest()


@pytest.mark.slow
def test_same_seed_gives_same_events_for_any_hash_seed() -> None:
    """Failures can be replayed only if nothing depends on the order of a set, which varies between processes."""
    code = "import test_swarm; print(test_swarm._digest(1))"
    first, repeat = (
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.path.dirname(__file__)},  # noqa: PTH120
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
        for hash_seed in ("1", "2")
    )
    assert first == repeat != _digest(2)
