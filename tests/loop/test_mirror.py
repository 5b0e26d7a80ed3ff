"""Tests that `Mirror` loses neither the loop's steps nor the exchanges' changes."""

from __future__ import annotations

import random

import numpy as np
import pytest

from gossip.loop.mirror import Mirror
from tests.loop.numbers import Weights


@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("seed", range(8))
def test_sync_applies_each_change_exactly_once(seed: int, delay: int) -> None:
    """Steps of the loop, exchanges and syncs come in any order, also while a graphics card copies."""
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
                mirror.sync_some(lambda: rng.random() < 0.5)
    mirror.sync()
    assert np.all(weights.w == total), f"seed {seed}"
    assert np.all(mirror.copy[: weights.size] == total), f"seed {seed}"
    assert not mirror.copy[weights.size :].any()


def test_sync_some_stops_when_time_is_up() -> None:
    """Each call still makes some progress, so the sync ends however slow a bucket is."""
    weights = Weights(bucket=100)
    mirror = Mirror(weights, 768)
    weights.w += 1.0
    assert not mirror.sync_some(lambda: False)
    rounds = 1
    while not mirror.sync_some(lambda: False):
        rounds += 1
    assert rounds > 6 and mirror.copy[:700].all()


def test_overwrite_replaces_tensors_during_partial_sync() -> None:
    weights = Weights(delay=2)
    mirror = Mirror(weights, 768)
    mirror.sync_some()  # buckets are under way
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
