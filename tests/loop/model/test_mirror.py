"""Tests `Mirror`, which keeps a model in sync with a CPU copy of its weights.

Training steps change the model, and exchanges change the copy. A sync must preserve both kinds of change. It works on
one bucket at a time. The test model has 700 weights, and its copy is padded to 768.
"""

import random

import numpy as np
import pytest

from gossip.loop.model.mirror import Mirror
from tests.loop.numbers import Weights


@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("seed", range(8))
def test_sync_applies_each_change_exactly_once(seed: int, delay: int) -> None:
    """Interleaves steps, exchanges and syncs at random. `delay` imitates asynchronous GPU copies."""
    rng = random.Random(seed)
    weights = Weights(start=1.0, delay=delay)
    mirror = Mirror(weights, 768)
    total = 1.0
    for _ in range(200):
        change = rng.choice([-0.5, 0.25, 1.0])  # exact in float32
        match rng.choice(["step", "exchange", "sync", "sync"]):
            case "step":
                weights.w += change
                total += change
            case "exchange":
                mirror.copy[: weights.size] += change
                total += change
            case "sync":
                mirror.sync_buckets(lambda: rng.random() < 0.5)
    mirror.sync()
    assert np.all(weights.w == total), f"seed {seed}"
    assert np.all(mirror.copy[: weights.size] == total), f"seed {seed}"
    assert not mirror.copy[weights.size :].any()


def test_sync_buckets_stops_when_time_is_up() -> None:
    """Each call still makes some progress, so the sync ends however slow a bucket is."""
    weights = Weights(bucket=100)
    mirror = Mirror(weights, 768)
    weights.w += 1.0
    assert not mirror.sync_buckets(lambda: False)
    rounds = 1
    while not mirror.sync_buckets(lambda: False):
        rounds += 1
    assert rounds > 6 and mirror.copy[:700].all()


def test_overwrite_replaces_tensors_during_partial_sync() -> None:
    weights = Weights(delay=2)
    mirror = Mirror(weights, 768)
    mirror.sync_buckets()  # starts bucket copies without finishing them
    mirror.copy[:700] = 5.0
    mirror.overwrite()
    weights.w += 1.0
    mirror.sync()
    assert np.all(weights.w == 6.0) and np.all(mirror.copy[:700] == 6.0)


def test_sync_detects_infinite_values() -> None:
    weights = Weights()
    mirror = Mirror(weights, 768)
    assert mirror.is_finite
    weights.w[650] = np.inf
    mirror.sync()
    assert not mirror.is_finite
