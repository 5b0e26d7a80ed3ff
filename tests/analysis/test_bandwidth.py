"""Tests that the rivals in the bandwidth benchmark use their budget, and that all their traffic is counted."""

from __future__ import annotations

import math

import numpy as np
import pytest

from harness.tasks.bandwidth import comparison
from harness.tasks.bandwidth.setting import Setting

SIZE = 40_000


class Idle:
    """A member whose model never moves."""

    def step(self, progress: float) -> float:
        return 0.0

    def read(self) -> np.ndarray:
        return np.zeros(SIZE, np.float32)

    def write(self, x: np.ndarray) -> None:
        pass

    def is_statistic(self) -> np.ndarray:
        return np.arange(SIZE) < 48


def costs_of(method: str, bits: float, steps: int) -> dict[str, float]:
    setting = Setting("text", "iid", method, steps, rate=1.0, seed=1, bits=bits)
    return comparison.in_rounds(setting, [Idle()] * setting.members, comparison.rival_of(setting))


@pytest.mark.parametrize(("bits", "steps"), [(0.005, 1200), (0.025, 400), (0.125, 100), (math.inf, 20)])
def test_sparse_loco_stays_within_the_budget(bits: float, steps: int) -> None:
    assert 0.9 < costs_of("sparse", bits, steps)["bits"] / min(bits, comparison.RIVAL_BITS_MAX) <= 1


@pytest.mark.parametrize("method", ["local", "diloco"])
def test_dense_rivals_are_within_half_a_round_of_the_budget(method: str) -> None:
    found = costs_of(method, 0.025, 1200)
    assert found["bits"] == pytest.approx(0.025, abs=found["bits"] / found["rounds"] / 2)


def test_seconds_include_the_rounds_at_the_speed_of_the_link() -> None:
    found = costs_of("local", 0.025, 1200)
    link_bytes_per_s = 0.025 * SIZE / 8 / 0.02 + 3000
    assert found["seconds"] == pytest.approx(24 + 1e6 * found["MB"] / link_bytes_per_s, rel=0.01)
    assert found["seconds_overlapped"] - 24 == pytest.approx((found["seconds"] - 24) / found["rounds"])
