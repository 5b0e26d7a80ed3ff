"""Tests the pacing of exchanges with upload caps, slow links and nodes of unequal speed."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace

import pytest

from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Phase
from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel, Place
from gossip.sim.swarm import SimSwarm, SwarmSettings

CAP = 125_000.0  # 1 mbit/s
FREE = SwarmSettings(is_every_free=True, are_blocks_free=True)
MLP = {"offer_bytes": 52_060, "answer_bytes": 21_144}  # measured for mnist-mlp


def swarm_of(paces: list[Timing], network: NetworkModel, cap: float = math.inf) -> SimSwarm:
    swarm = SimSwarm(7, FREE, network)
    for number, pace in enumerate(paces):
        swarm.add(f"n{number}", ("n0",) if number else (), pace=replace(pace, upload_bytes_per_s=cap))
    assert swarm.run(20, lambda: all(node.node.phase == Phase.TRAINING for node in swarm.alive()))
    return swarm


def sent_each_second(swarm: SimSwarm, seconds: int) -> dict[str, list[int]]:
    sent: dict[str, list[int]] = {node.name: [] for node in swarm.alive()}
    for _ in range(seconds):
        swarm.run(1.0)
        for node in swarm.alive():
            sent[node.name].append(node.ledger.total_bytes("sent"))
    return sent


@pytest.mark.parametrize(
    ("count", "delay_s", "step_s"),
    [
        (2, 0.05, 0.0005),
        *(
            pytest.param(*setting, marks=pytest.mark.slow)
            for setting in ((2, 0.001, 0.0005), (2, 0.05, 0.02), (4, 0.001, 0.02), (4, 0.05, 0.0005))
        ),
    ],
)
def test_a_cap_is_kept_and_used_over_any_ten_seconds(count: int, delay_s: float, step_s: float) -> None:
    """This holds over any ten seconds, because the user's connection may be shared with a household."""
    swarm = swarm_of([Timing(step_s, **MLP)] * count, NetworkModel(delay_s, delay_s / 2), CAP)
    swarm.run(5)
    for name, sent in sent_each_second(swarm, 25).items():
        shares = [(later - earlier) / (10 * CAP) for earlier, later in zip(sent, sent[10:], strict=False)]
        assert 0.95 <= min(shares) <= max(shares) <= 1.05, (name, min(shares), max(shares))


def left_the_link(swarm: SimSwarm) -> dict[str, float]:
    """Return the bytes that have left each node's uplink so far."""
    return {node.name: node.ledger.total_bytes("sent") - swarm.network.queued_bytes(node.key) for node in swarm.alive()}


@dataclass(frozen=True)
class Links:
    """Measurements of uplinks whose bandwidth the nodes have to discover, taken after a warm-up of 20 s."""

    uses: dict[str, list[float]]  # by node, in sliding windows of 10 s
    queues_s: dict[str, list[float]]  # sampled 10 times a second
    suspected: int


def play_links(rates: list[float], delay_s: float, step_s: float, seconds: int = 25) -> Links:
    swarm = SimSwarm(7, FREE, NetworkModel(delay_s, delay_s / 4))
    for number, rate in enumerate(rates):
        node = swarm.add(f"n{number}", ("n0",) if number else (), pace=Timing(step_s, **MLP))
        swarm.network.places[node.key] = Place(upload_bytes_per_s=rate)
    assert swarm.run(20, lambda: all(node.node.phase == Phase.TRAINING for node in swarm.alive()))
    swarm.run(20)
    before = sum(len(node.said("member_suspect")) for node in swarm.alive())  # ignore suspicions during start-up
    let_through, queues = [left_the_link(swarm)], {node.name: [] for node in swarm.alive()}
    for _ in range(seconds):
        for _ in range(10):
            swarm.run(0.1)
            for node in swarm.alive():
                queues[node.name].append(swarm.network.queued_bytes(node.key) / rates[int(node.name[1:])])
        let_through.append(left_the_link(swarm))
    uses = {
        f"n{number}": [
            (later[f"n{number}"] - earlier[f"n{number}"]) / 10 / rate
            for earlier, later in zip(let_through, let_through[10:], strict=False)
        ]
        for number, rate in enumerate(rates)
    }
    assert not any(node.said("member_dead") for node in swarm.alive())
    suspected = sum(len(node.said("member_suspect")) for node in swarm.alive()) - before
    for name, used in uses.items():
        queue = sorted(queues[name])
        print(
            f"{name}: {min(used):.3f} to {max(used):.3f}, queue {queue[len(queue) // 2]:.2f} s, worst {queue[-1]:.2f}"
        )
    return Links(uses, queues, suspected)


@pytest.mark.parametrize(
    ("count", "delay_s", "step_s"),
    [
        (2, 0.02, 0.0005),
        *(pytest.param(*setting, 0.0005, marks=pytest.mark.slow) for setting in ((2, 0.001), (4, 0.08), (8, 0.01))),
        *(pytest.param(*setting, marks=pytest.mark.slow) for setting in ((2, 0.01, 0.015), (4, 0.01, 0.02))),
    ],
)
def test_slow_links_nobody_told_us_of_are_filled_without_a_queue(count: int, delay_s: float, step_s: float) -> None:
    """Failure-detection probes share the link, so a long queue would make members suspect each other."""
    links = play_links([CAP] * count, delay_s, step_s)
    for name in links.uses:
        queue = sorted(links.queues_s[name])
        # With four nodes, the lowest utilisation of twenty measured links was 0.92. All others reached 0.94.
        assert min(links.uses[name]) >= (0.95 if count < 4 else 0.9), name
        assert statistics.fmean(links.uses[name]) >= 0.94, name
        # With four nodes and six seeds, the median was 0.15 to 0.26 s and the 90th percentile 0.24 to 0.35 s.
        assert queue[len(queue) // 2] < 0.3 and queue[len(queue) * 95 // 100] < 0.45, name
    assert links.suspected == 0


def test_a_large_model_uses_a_fast_link() -> None:
    """Exchange sizes are limited by the congestion window, which must grow although few exchanges are open.

    If it does not, a link of 100 mbit/s carries 11 kB/s.
    """
    swarm = swarm_of([Timing(0.2, offer_bytes=40_000_000, answer_bytes=16_000_000)] * 2, NetworkModel(0.001, 0.0005))
    swarm.run(20)
    for name, sent in sent_each_second(swarm, 20).items():
        assert sent[-1] - sent[0] > 19 * 500_000, name


@pytest.mark.parametrize(
    ("slow_count", "fast_count", "fast_rate"),
    [
        (1, 1, math.inf),
        *(pytest.param(1, count, 10 * CAP, marks=pytest.mark.slow) for count in (1, 3)),
        pytest.param(2, 2, math.inf, marks=pytest.mark.slow),
    ],
)
def test_who_has_a_slow_link_is_not_drowned_in_answers(slow_count: int, fast_count: int, fast: float) -> None:
    """Fast peers could request more answers than the slow link carries. Its probes must still get through."""
    links = play_links([CAP] * slow_count + [fast] * fast_count, 0.01, 0.0005)
    for name in [f"n{number}" for number in range(slow_count)]:
        queue = sorted(links.queues_s[name])
        assert min(links.uses[name]) >= 0.95, name
        assert queue[len(queue) // 2] < 0.4 and queue[len(queue) * 95 // 100] < 0.6, name
    assert links.suspected == 0
    if fast < math.inf and fast_count > 1:
        assert min(min(links.uses[f"n{n}"]) for n in range(slow_count, slow_count + fast_count)) > 0.3


class CountingWorkers(IdleWorkers):
    """Workers that report how many of mnist-mlp's 398 blocks each exchange contained."""

    def _answer_to(self, effect: ev.Effect) -> ev.Input | None:
        answer = super()._answer_to(effect)
        if isinstance(effect, ev.Respond | ev.Apply):
            whole = MLP["offer_bytes" if isinstance(effect, ev.Respond) else "answer_bytes"]
            return replace(answer, blocks=math.ceil(398 * len(effect.body) / whole))
        return answer


@pytest.mark.slow
def test_free_members_among_capped_ones_answer_most_of_each_others_offers() -> None:
    """The offers of uncapped members are ten times as large as those of the capped majority."""
    swarm = SimSwarm(7, FREE, NetworkModel(0.01, 0.0025))

    def workers(machine: Machine) -> CountingWorkers:
        return CountingWorkers(swarm.world, machine, FREE.every_steps, FREE.batch)

    for number, cap in enumerate([math.inf] * 3 + [CAP / 10] * 5):
        swarm.add(f"n{number}", ("n0",) if number else (), Timing(0.002, **MLP, upload_bytes_per_s=cap), workers)
    swarm.run(40)
    fast = {node.key.hex()[:8]: node for node in swarm.alive()[:3]}
    refused, answered = (
        sum(event["peer"] in fast for node in fast.values() for event in node.said(name))
        for name in ("offer_refused", "exchange_answered")
    )
    assert answered > 2 * refused


@pytest.mark.slow
@pytest.mark.parametrize("factor", [10, 100])
def test_one_slow_node_does_not_hold_up_the_others(factor: int) -> None:
    """The slow node answers only between its steps. Meanwhile its partners exchange with other peers."""
    paces = [Timing(0.01), Timing(0.01), Timing(0.01), Timing(0.01 * factor)]
    equal, unequal = (swarm_of(each, NetworkModel(0.002, 0.001)) for each in ([Timing(0.01)] * 4, paces))
    for swarm in (equal, unequal):
        swarm.run(30)
    done = [[node.node.exchanges.completed for node in swarm.nodes.values()] for swarm in (equal, unequal)]
    slow = unequal.nodes["n3"]
    steps = [node.said("status")[-1]["step"] for node in unequal.nodes.values()]
    seen = [n.node.exchanges.round_trip_with(slow.key) for n in unequal.nodes.values() if n is not slow]
    failed = [node.node.exchanges.failed for node in unequal.nodes.values()]
    print(f"{factor}x: exchanges {done}, steps {steps}, failed {failed}, the slow one's round trip {seen}")
    assert min(done[1][:3]) > 0.8 * min(done[0][:3])
    assert steps[3] == pytest.approx(steps[0] / factor, rel=0.1)
    assert done[1][3] >= 5
    assert not any(node.said("member_suspect") for node in unequal.nodes.values())
