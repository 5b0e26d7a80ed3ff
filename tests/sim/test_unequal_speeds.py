"""Tests that nodes whose speeds differ tenfold neither wait for each other nor lose accuracy."""

from functools import cache
from typing import Literal

import pytest
from test_training import TrainingSwarm

from gossip.sim.machine import Timing
from gossip.sim.network import NetworkModel

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("unequal speeds")]  # shares the cached baseline runs
# Step times with about the same total throughput: four equal nodes, or two fast and two slow ones.
EQUAL = (0.022, 0.022, 0.022, 0.022)
UNEQUAL = (0.012, 0.012, 0.12, 0.12)


def train(
    seed: int, steps_s: tuple[float, ...], batch: int | Literal["auto"], partition: str = "iid"
) -> tuple[float, TrainingSwarm]:
    """Train four nodes to the end, and return their mean accuracy and the swarm."""
    network = NetworkModel(delay_s=0.005, jitter_s=0.003)
    run = TrainingSwarm(seed, partition, network, samples=50_000, batch=batch, is_pacing_auto=True)
    for shard, (name, step_s) in enumerate(zip("abcd", steps_s, strict=True)):
        run.add(name, shard, ("a",) if shard else (), Timing(step_s))
    assert run.swarm.run(900, lambda: not run.swarm.alive())
    return sum(run.accuracy(name) for name in "abcd") / 4, run


@cache
def baseline_accuracy(seed: int) -> float:
    return train(seed, EQUAL, 32)[0]


@pytest.mark.parametrize(
    ("batch", "seeds"),
    [("auto", (1,)), *(pytest.param(batch, (1, 2), marks=pytest.mark.soak) for batch in (32, "auto"))],
)
def test_tenfold_speed_difference_costs_under_one_point_of_accuracy(
    batch: int | Literal["auto"], seeds: tuple[int, ...]
) -> None:
    """Each node trains on samples in proportion to its speed, and every sample counts equally."""
    equal = []
    unequal = []
    sample_ratios = []
    for seed in seeds:
        equal.append(baseline_accuracy(seed))
        accuracy, run = train(seed, UNEQUAL, batch)
        unequal.append(accuracy)
        samples = [trainer.samples for trainer in run.trainers.values()]
        sample_ratios.append(sum(samples[:2]) / sum(samples[2:]))
        ends = [node.events[-1][0] for node in run.swarm.nodes.values()]
        assert max(ends) - min(ends) < 9, "the wait for slow nodes exceeds the timeout of final averaging"
    batches = {name: trainer.batch for name, trainer in run.trainers.items()}
    print(f"batch {batch}: equal {equal}, unequal {unequal}, fast/slow samples {sample_ratios}, batches {batches}")
    assert all(8 < ratio < 12 for ratio in sample_ratios)
    assert (sum(equal) - sum(unequal)) / len(seeds) < 0.01
    if batch == "auto":
        assert batches["a"] > 3 * batches["d"]
