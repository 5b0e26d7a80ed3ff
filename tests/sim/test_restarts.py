"""Tests restarts with and without a checkpoint: counters never decrease, and membership views converge again."""

from __future__ import annotations

import random

import pytest

from gossip.protocol.interface.messages import Phase
from gossip.sim.machine import Timing
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings

SEED = 5


def swarm_of(count: int, seed: int = SEED, every_steps: int = 50, **settings: float) -> SimSwarm:
    """Start a swarm and wait until it trains. It exchanges only twice a second by default, to keep tests fast."""
    swarm = SimSwarm(seed, SwarmSettings(every_steps=every_steps, checkpoint_every_s=2.0, **settings))  # type: ignore[arg-type]
    swarm.add("n0")
    for number in range(1, count):
        swarm.add(f"n{number}", ("n0",))
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm))
    return swarm


def all_train(swarm: SimSwarm) -> bool:
    return all(node.node.phase == Phase.TRAINING for node in swarm.alive())


def mixed(node: SimNode) -> int:
    return node.node.exchanges.completed + node.node.exchanges.answered


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_whoever_crashes_and_comes_back_is_a_member_again(seed: int) -> None:
    """A third of the restarted nodes have lost their disk."""
    draw = random.Random(seed)
    swarm = swarm_of(5, seed)
    names = list(swarm.nodes)
    seen: dict[bytes, int] = {}
    for _ in range(12):
        swarm.run(draw.uniform(0.1, 6.0))
        name = draw.choice(names)
        if not swarm.nodes[name].alive:
            swarm.restart(name, has_disk=draw.random() < 0.67)
        elif len(swarm.alive()) > 2:
            swarm.kill(name)
        for node in swarm.alive():
            seen[node.key] = max(seen.get(node.key, 0), node.node.membership.status.sequence)
    for name in names:
        if not swarm.nodes[name].alive:
            swarm.restart(name)
    assert swarm.run(60, lambda: swarm.views_agree() and all_train(swarm)), f"seed {seed}"
    for node in swarm.alive():
        assert node.node.membership.status.sequence >= seen.get(node.key, 0), "a pre-crash status would win"


def test_a_short_absence_costs_no_transfer() -> None:
    """The checkpoint is as good as the swarm's model, so training resumes at once with the saved counters."""
    swarm = swarm_of(4)
    swarm.run(10)
    swarm.kill("n2")
    steps = swarm.nodes["n2"].disk.steps
    before = swarm.nodes["n2"].node.progress.samples
    back = swarm.restart("n2")
    assert swarm.run(2.5, lambda: back.node.phase == Phase.TRAINING)
    assert not back.said("state_received")
    assert swarm.run(1, lambda: back.node.membership.status.step > steps > 0)
    assert back.node.progress.samples >= before
    assert swarm.run(10, swarm.views_agree)


def test_who_was_away_for_long_takes_the_swarms_state() -> None:
    """A node that is more than 2 % of the run behind takes the swarm's model, but keeps its own counters."""
    swarm = swarm_of(4, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n2")
    samples = swarm.nodes["n2"].disk.samples
    swarm.run(20)
    back = swarm.restart("n2")
    assert swarm.run(5, lambda: back.node.phase == Phase.TRAINING)
    assert back.said("far_behind") and back.said("state_received")
    assert back.node.membership.status.samples >= samples > 0


def test_a_swarm_that_turns_up_late_is_far_ahead_all_the_same() -> None:
    """The node starts before its network and trains alone. That stale model must not be mixed into the swarm's."""
    swarm = swarm_of(4, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n2")
    samples = swarm.nodes["n2"].disk.samples
    swarm.run(20)
    swarm.cut(("n2",), ("n0", "n1", "n3"))
    back = swarm.restart("n2")
    before = mixed(back)
    assert swarm.run(2.5, lambda: back.node.phase == Phase.TRAINING), "it should start training alone"
    swarm.run(4)
    swarm.network.heal()
    assert swarm.run(10, lambda: bool(back.said("far_behind")))
    assert back.node.phase == Phase.JOINING and mixed(back) == before, "the stale model must not be exchanged"
    assert swarm.run(5, lambda: back.node.phase == Phase.TRAINING) and back.said("state_received")
    assert len(back.said("far_behind")) == 1 and len(back.said("training")) == 2 and not back.said("resumed")
    others = [node.node.progress.fraction for node in swarm.alive()]
    assert max(others) - back.node.progress.fraction < 0.02
    assert back.node.membership.status.samples > samples > 0
    swarm.run(10)
    assert swarm.views_agree() and all_train(swarm) and back.disk.samples > samples, "and it is saved again"


def test_halves_that_have_both_gone_far_keep_what_they_have() -> None:
    """A node discards its model only if it has hardly trained since its restart."""
    swarm = swarm_of(5, samples_total=1_000_000)
    swarm.run(3)
    for name in ("n3", "n4"):
        swarm.kill(name)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4"))
    back = [swarm.restart(name) for name in ("n3", "n4")]
    swarm.run(20)
    swarm.network.heal()
    assert swarm.run(60, swarm.views_agree)
    swarm.run(5)
    assert all_train(swarm) and not any(node.said("far_behind") for node in back)


@pytest.mark.parametrize("lost", [(), ("n3",)])
def test_a_swarm_that_comes_back_at_once_trains_within_seconds(lost: tuple[str, ...]) -> None:
    """Nodes must not wait for each other's models, or for a node that never returns."""
    swarm = swarm_of(6)
    swarm.run(10)
    for name in swarm.nodes:
        swarm.kill(name)
    living = tuple(name for name in swarm.nodes if name not in lost)
    swarm.cut(lost, living)
    back = [swarm.restart(name) for name in living]
    assert swarm.run(2.5 if lost else 0.5, lambda: all_train(swarm))
    swarm.run(5)
    assert all_train(swarm) and not any(node.said("far_behind") for node in back)
    assert swarm.run(20, swarm.views_agree)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_however_a_swarm_comes_back_somebody_goes_on(seed: int) -> None:
    """Checkpoints differ in age, restart times are random, and one node's links come up late."""
    draw = random.Random(seed)
    swarm = swarm_of(5, seed, samples_total=4_000_000)
    names = draw.sample(list(swarm.nodes), 5)
    for name in names:
        swarm.run(draw.uniform(2.0, 15.0))
        swarm.kill(name)
    late = draw.choice(names)
    swarm.cut((late,), tuple(name for name in names if name != late))
    for name in draw.sample(names, 5):
        swarm.run(draw.choice([0.0, draw.uniform(0.0, 3.0)]))
        swarm.restart(name)
    swarm.run(draw.uniform(0.0, 4.0))
    swarm.network.heal()
    assert swarm.run(30, lambda: swarm.views_agree() and all_train(swarm)), f"seed {seed}"
    swarm.run(10)
    assert all_train(swarm) and all(len(node.said("far_behind")) <= 1 for node in swarm.alive())
    assert not all(node.said("far_behind") for node in swarm.alive())


def test_a_swarm_that_lost_power_goes_on_where_it_stood() -> None:
    """Every checkpoint holds all members' sample counts, so any node can restart first."""
    swarm = swarm_of(4, every_steps=8)
    swarm.run(10)
    clock = min(node.disk.notes["progress"]["samples"] for node in swarm.alive())
    for name in swarm.nodes:
        swarm.kill(name)
    swarm.run(60)
    first = swarm.restart("n3")
    assert swarm.run(2.5, lambda: first.node.phase == Phase.TRAINING), "nobody answers: it goes on alone"
    assert first.node.progress.samples >= clock > 0
    at = first.node.progress.samples
    # The saved progress includes extrapolated samples of the others, so the real counts have to catch up first.
    assert swarm.run(10, lambda: first.node.progress.samples > at), "and its clock moves"
    for name in ("n0", "n1", "n2"):
        swarm.restart(name)
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm))


def test_a_donor_that_dies_leaves_us_with_our_own_state() -> None:
    """The checkpoint is far behind, but no better model is available."""
    swarm = swarm_of(2, samples_total=2_000_000)
    swarm.run(5)
    swarm.kill("n1")
    swarm.run(40)
    back = swarm.restart("n1")
    assert swarm.run(5, lambda: bool(back.said("far_behind")))
    swarm.kill("n0")
    assert swarm.run(20, lambda: back.node.phase == Phase.TRAINING)
    assert back.said("state_given_up")


def test_a_run_that_ended_meanwhile_is_ended_here_too() -> None:
    """No other member is left, so its own model becomes the final one."""
    swarm = swarm_of(2, samples_total=200_000)
    assert swarm.run(60, lambda: swarm.nodes["n0"].node.progress.fraction > 0.9)
    swarm.kill("n1")
    swarm.kill("n0")
    back = swarm.restart("n1")
    assert swarm.run(60, lambda: back.engine.finished is not None)
    assert back.engine.finished == "the run is over: all 200,000 samples have been trained on"


def test_a_capped_node_exchanges_after_a_restart_too() -> None:
    """The restored ledger holds a day of traffic, which the token bucket must not treat as debt."""
    swarm, capped = swarm_of(3), Timing(upload_bytes_per_s=100_000.0)
    swarm.run(5)
    swarm.kill("n2")
    swarm.nodes["n2"].disk.notes["ledger"]["sent"]["exchange"] = [100_000 * 86_400, 10]
    back = swarm.restart("n2", pace=capped)
    before = back.node.exchanges.completed
    assert swarm.run(30, lambda: back.node.exchanges.completed > before + 5)
    assert back.engine.notes()["ledger"]["sent"]["exchange"][0] > 100_000 * 86_400


def test_who_never_had_a_state_founds_no_swarm_of_its_own() -> None:
    """A node that crashed while joining must not found a second swarm when no peer answers."""
    swarm = swarm_of(3)
    swarm.run(5)
    late = swarm.add("late", ("n0",))
    assert late.node.phase == Phase.JOINING
    swarm.kill("late")
    for name in ("n0", "n1", "n2"):
        swarm.kill(name)
    back = swarm.restart("late")
    swarm.run(10)
    assert back.node.phase == Phase.JOINING
    swarm.restart("n0")
    assert swarm.run(40, lambda: all_train(swarm)) and back.said("state_received")


def test_who_got_the_state_of_those_who_left_goes_on_at_their_place() -> None:
    """The newcomer starts from the progress that its donors last reported, not from zero."""
    swarm = swarm_of(3, samples_total=2_000_000)
    swarm.run(60)
    reading = swarm.nodes["n0"].node.progress.fraction
    late = swarm.add("late", ("n0", "n1"))
    assert swarm.run(5, lambda: late.node.joiner.donors)
    swarm.run(0.02)
    for name in ("n0", "n1", "n2"):
        swarm.kill(name)
    if swarm.run(20, lambda: late.node.phase == Phase.TRAINING):
        assert late.node.progress.fraction > 0.9 * reading > 0.1
