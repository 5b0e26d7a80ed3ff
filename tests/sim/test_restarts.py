"""Tests restarts with and without a checkpoint: counters never decrease, and membership views converge again.

The event "state_received" marks a finished download, "state_given_up" an abandoned download, and "far_behind" a
restarted node's decision to download.
"""

import random

import pytest

from gossip.sim.machine import Timing
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.run_state.model_progress import OFFER_EVERY_S

SEED = 5


def start_swarm(count: int, seed: int = SEED, every_steps: int = 50, **settings: float) -> SimSwarm:
    """Start a swarm and wait until it trains. It exchanges only twice a second by default, to keep tests fast."""
    swarm = SimSwarm(seed, SwarmSettings(every_steps=every_steps, checkpoint_every_s=2.0, **settings))  # type: ignore[arg-type]
    swarm.add("n0")
    for number in range(1, count):
        swarm.add(f"n{number}", ("n0",))
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm))
    return swarm


def all_train(swarm: SimSwarm) -> bool:
    return all(node.node.phase == Phase.TRAINING for node in swarm.alive())


def exchange_count(node: SimNode) -> int:
    return node.node.exchanges.completed + node.node.exchanges.answered


@pytest.mark.soak_except("0", "1", "2")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_membership_recovers_after_random_crashes_and_restarts(seed: int) -> None:
    """A third of the restarted nodes have lost their disk."""
    rng = random.Random(seed)
    swarm = start_swarm(5, seed)
    names = list(swarm.nodes)
    highest_sequences: dict[bytes, int] = {}
    for _ in range(12):
        swarm.run(rng.uniform(0.1, 6.0))
        name = rng.choice(names)
        if not swarm.nodes[name].alive:
            swarm.restart(name, has_disk=rng.random() < 0.67)
        elif len(swarm.alive()) > 2:
            swarm.kill(name)
        for node in swarm.alive():
            highest_sequences[node.key] = max(highest_sequences.get(node.key, 0), node.node.membership.status.sequence)
    for name in names:
        if not swarm.nodes[name].alive:
            swarm.restart(name)
    assert swarm.run(60, lambda: swarm.views_agree() and all_train(swarm)), f"seed {seed}"
    for node in swarm.alive():
        assert node.node.membership.status.sequence >= highest_sequences.get(node.key, 0), (
            "with a lower sequence number, peers would prefer the status from before the crash"
        )


def test_short_absence_resumes_from_checkpoint_without_download() -> None:
    """The checkpoint is as good as the swarm's model, so training resumes immediately with the saved counters."""
    swarm = start_swarm(4)
    swarm.run(10)
    swarm.kill("n2")
    steps = swarm.nodes["n2"].disk.steps
    before = swarm.nodes["n2"].node.progress.samples
    restarted_node = swarm.restart("n2")
    assert swarm.run(2.5, lambda: restarted_node.node.phase == Phase.TRAINING)
    assert not restarted_node.events_named("state_received")
    assert swarm.run(1, lambda: restarted_node.node.membership.status.step > steps > 0)
    # It has its checkpoint's progress until it has averaged with a peer, which may take a second offer.
    assert swarm.run(2 * OFFER_EVERY_S, lambda: restarted_node.node.progress.samples >= before)
    assert swarm.run(10, swarm.views_agree)


def test_long_absence_downloads_swarm_model() -> None:
    """A node that is more than 2 % of the run behind takes the swarm's model, but keeps its own counters."""
    swarm = start_swarm(4, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n2")
    samples = swarm.nodes["n2"].disk.samples
    swarm.run(20)
    restarted_node = swarm.restart("n2")
    assert swarm.run(5, lambda: restarted_node.node.phase == Phase.TRAINING)
    assert restarted_node.events_named("far_behind") and restarted_node.events_named("state_received")
    assert restarted_node.node.membership.status.samples >= samples > 0


@pytest.mark.slow
def test_restarted_node_discards_stale_model_when_network_returns() -> None:
    """The node restarts while its network is down, and trains alone.

    Its stale model must not be averaged with the swarm's model later.
    """
    swarm = start_swarm(4, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n2")
    samples = swarm.nodes["n2"].disk.samples
    swarm.run(20)
    swarm.cut(("n2",), ("n0", "n1", "n3"))
    restarted_node = swarm.restart("n2")
    before = exchange_count(restarted_node)
    assert swarm.run(2.5, lambda: restarted_node.node.phase == Phase.TRAINING), "it should start training alone"
    swarm.run(4)
    swarm.network.heal()
    assert swarm.run(10, lambda: bool(restarted_node.events_named("far_behind")))
    assert restarted_node.node.phase == Phase.JOINING and exchange_count(restarted_node) == before, (
        "the stale model must not be exchanged"
    )
    assert swarm.run(5, lambda: restarted_node.node.phase == Phase.TRAINING)
    assert restarted_node.events_named("state_received")
    assert len(restarted_node.events_named("far_behind")) == 1
    assert len(restarted_node.events_named("training")) == 2
    assert not restarted_node.events_named("resumed")
    fractions = [node.node.progress.fraction for node in swarm.alive()]
    assert max(fractions) - restarted_node.node.progress.fraction < 0.02
    assert restarted_node.node.membership.status.samples > samples > 0
    swarm.run(10)
    assert swarm.views_agree() and all_train(swarm) and restarted_node.disk.samples > samples, (
        "the node must rejoin and save a new checkpoint"
    )


@pytest.mark.slow
def test_partitioned_nodes_keep_models_after_long_training() -> None:
    """A node discards its model only if it has hardly trained since its restart."""
    swarm = start_swarm(5, samples_total=1_000_000)
    swarm.run(3)
    for name in ("n3", "n4"):
        swarm.kill(name)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4"))
    restarted_nodes = [swarm.restart(name) for name in ("n3", "n4")]
    swarm.run(20)
    swarm.network.heal()
    assert swarm.run(60, swarm.views_agree)
    swarm.run(5)
    assert all_train(swarm) and not any(node.events_named("far_behind") for node in restarted_nodes)


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(), ("n3",)])
def test_simultaneous_restart_resumes_training_within_seconds(lost: tuple[str, ...]) -> None:
    """Nodes must not wait for each other's models, or for a node that never returns."""
    swarm = start_swarm(6)
    swarm.run(10)
    for name in swarm.nodes:
        swarm.kill(name)
    survivors = tuple(name for name in swarm.nodes if name not in lost)
    swarm.cut(lost, survivors)
    restarted_nodes = [swarm.restart(name) for name in survivors]
    assert swarm.run(2.5 if lost else 0.5, lambda: all_train(swarm))
    swarm.run(5)
    assert all_train(swarm) and not any(node.events_named("far_behind") for node in restarted_nodes)
    assert swarm.run(20, swarm.views_agree)


@pytest.mark.soak_except("0", "1")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_restart_order_never_deadlocks(seed: int) -> None:
    """Checkpoints differ in age, restart times are random, and one node's links come up late."""
    rng = random.Random(seed)
    swarm = start_swarm(5, seed, samples_total=4_000_000)
    names = rng.sample(list(swarm.nodes), 5)
    for name in names:
        swarm.run(rng.uniform(2.0, 15.0))
        swarm.kill(name)
    late_node = rng.choice(names)
    swarm.cut((late_node,), tuple(name for name in names if name != late_node))
    for name in rng.sample(names, 5):
        swarm.run(rng.choice([0.0, rng.uniform(0.0, 3.0)]))
        swarm.restart(name)
    swarm.run(rng.uniform(0.0, 4.0))
    swarm.network.heal()
    assert swarm.run(30, lambda: swarm.views_agree() and all_train(swarm)), f"seed {seed}"
    swarm.run(10)
    assert all_train(swarm) and all(len(node.events_named("far_behind")) <= 1 for node in swarm.alive())
    assert not all(node.events_named("far_behind") for node in swarm.alive())


@pytest.mark.slow
def test_progress_survives_crash_of_all_nodes() -> None:
    """Every checkpoint holds all members' sample counts, so any node can restart first."""
    swarm = start_swarm(4, every_steps=8)
    swarm.run(10)
    saved_samples = min(node.disk.protocol_state["progress"]["samples"] for node in swarm.alive())
    for name in swarm.nodes:
        swarm.kill(name)
    swarm.run(60)
    first = swarm.restart("n3")
    assert swarm.run(2.5, lambda: first.node.phase == Phase.TRAINING), "without peers, it must train alone"
    assert first.node.progress.samples >= saved_samples > 0
    samples_at_restart = first.node.progress.samples
    # The saved progress includes an extrapolation of the peers' samples. It grows again only once the real sample
    # counts have overtaken that estimate.
    assert swarm.run(10, lambda: first.node.progress.samples > samples_at_restart), "progress must advance again"
    for name in ("n0", "n1", "n2"):
        swarm.restart(name)
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm))


def test_node_falls_back_to_checkpoint_when_last_donor_dies() -> None:
    """The checkpoint is far behind, but no better model is available."""
    swarm = start_swarm(2, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n1")
    swarm.run(40)
    restarted_node = swarm.restart("n1")
    assert swarm.run(5, lambda: bool(restarted_node.events_named("far_behind")))
    swarm.kill("n0")
    assert swarm.run(20, lambda: restarted_node.node.phase == Phase.TRAINING)
    assert restarted_node.events_named("state_given_up")


def test_sole_restarted_node_finishes_the_run() -> None:
    """No other member is left, so the restarted node's model becomes the final model."""
    swarm = start_swarm(2, samples_total=200_000)
    assert swarm.run(60, lambda: swarm.nodes["n0"].node.progress.fraction > 0.9)
    swarm.kill("n1")
    swarm.kill("n0")
    restarted_node = swarm.restart("n1")
    assert swarm.run(60, lambda: restarted_node.engine.finished is not None)
    assert restarted_node.engine.finished == "the run is over: all 200,000 samples have been trained on"


def test_node_with_upload_cap_exchanges_after_restart() -> None:
    """The restored traffic counters include a whole day of uploads.

    The rate limiter must not charge these old bytes against the cap.
    """
    swarm = start_swarm(3)
    capped_timing = Timing(upload_bytes_per_s=100_000.0)
    swarm.run(5)
    swarm.kill("n2")
    swarm.nodes["n2"].disk.protocol_state["ledger"]["sent"]["exchange"] = [100_000 * 86_400, 10]  # [bytes, messages]
    restarted_node = swarm.restart("n2", timing=capped_timing)
    before = restarted_node.node.exchanges.completed
    assert swarm.run(30, lambda: restarted_node.node.exchanges.completed > before + 5)
    assert restarted_node.engine.state_dict()["ledger"]["sent"]["exchange"][0] > 100_000 * 86_400


def test_restarted_newcomer_without_model_waits_for_swarm() -> None:
    """A node that crashed while joining must not start a separate run if no peer answers."""
    swarm = start_swarm(3)
    swarm.run(5)
    late_node = swarm.add("late", ("n0",))
    assert late_node.node.phase == Phase.JOINING
    swarm.kill("late")
    for name in ("n0", "n1", "n2"):
        swarm.kill(name)
    restarted_node = swarm.restart("late")
    swarm.run(10)
    assert restarted_node.node.phase == Phase.JOINING
    swarm.restart("n0")
    assert swarm.run(40, lambda: all_train(swarm)) and restarted_node.events_named("state_received")


@pytest.mark.slow
def test_newcomer_keeps_swarms_progress_estimate_after_its_donors_crash() -> None:
    """The newcomer starts from the progress that its donors last reported, not from zero."""
    swarm = start_swarm(3, samples_total=2_000_000)
    swarm.run(60)
    progress = swarm.nodes["n0"].node.progress.fraction
    late_node = swarm.add("late", ("n0", "n1"))
    assert swarm.run(5, lambda: late_node.node.joiner.donors)
    swarm.run(0.02)
    for name in ("n0", "n1", "n2"):
        swarm.kill(name)
    if swarm.run(20, lambda: late_node.node.phase == Phase.TRAINING):
        assert late_node.node.progress.fraction > 0.9 * progress > 0.1
