"""Tests that nodes whose speeds differ tenfold neither wait for each other nor lose accuracy."""

from __future__ import annotations

from functools import cache
from typing import Literal

import pytest
from test_training import TrainingSwarm

from gossip.sim.machine import Timing
from gossip.sim.network import NetworkModel

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("unequal speeds")]  # shares the cached baseline runs
SEEDS = (1, 2)
# Step times with about the same total throughput: four equal nodes, or two fast and two slow ones.
EQUAL, UNEQUAL = (0.022, 0.022, 0.022, 0.022), (0.012, 0.012, 0.12, 0.12)


def play(
    seed: int, steps_s: tuple[float, ...], batch: int | Literal["auto"], partition: str = "iid"
) -> tuple[float, TrainingSwarm]:
    """Train four nodes to the end, and return their mean accuracy and the swarm."""
    played = TrainingSwarm(seed, partition, NetworkModel(0.005, 0.003), batch=batch, is_pace_free=True)
    for shard, (name, step_s) in enumerate(zip("abcd", steps_s, strict=True)):
        played.add(name, shard, ("a",) if shard else (), Timing(step_s))
    assert played.swarm.run(900, lambda: not played.swarm.alive())
    return sum(played.accuracy(name) for name in "abcd") / 4, played


@cache
def accuracy_of_equals(seed: int) -> float:
    return play(seed, EQUAL, 32)[0]


@pytest.mark.parametrize("batch", [32, "auto"])
def test_speed_ten_times_apart_costs_less_than_a_point(batch: int | Literal["auto"]) -> None:
    """Each node trains on samples in proportion to its speed, and every sample counts equally."""
    equal, unequal, shares = [], [], []
    for seed in SEEDS:
        equal.append(accuracy_of_equals(seed))
        accuracy, played = play(seed, UNEQUAL, batch)
        unequal.append(accuracy)
        samples = [trainer.samples for trainer in played.trainers.values()]
        shares.append(sum(samples[:2]) / sum(samples[2:]))
        ends = [node.events[-1][0] for node in played.swarm.nodes.values()]
        assert max(ends) - min(ends) < 9, "the wait for slow nodes exceeds the timeout of final averaging"
    batches = {name: trainer.batch for name, trainer in played.trainers.items()}
    print(f"batch {batch}: equal {equal}, unequal {unequal}, fast/slow samples {shares}, batches {batches}")
    assert all(8 < share < 12 for share in shares)
    assert (sum(equal) - sum(unequal)) / len(SEEDS) < 0.01
    if batch == "auto":
        assert batches["a"] > 3 * batches["d"]


if __name__ == "__main__":
    for seed in SEEDS:
        for speeds in (EQUAL, UNEQUAL):
            for size in (32, "auto"):
                found, what = play(seed, speeds, size, "classes(3)")  # type: ignore[arg-type]
                print(seed, speeds, size, round(found, 4), [what.accuracy(name) for name in "abcd"], flush=True)
