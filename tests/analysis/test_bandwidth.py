"""Tests that the rivals in the bandwidth benchmark use their budget, and that all their traffic is counted.

A rival is a baseline method, such as local SGD. Its budget is given in bits per parameter and training step.
"""

from __future__ import annotations

import math

import numpy as np
import pytest

from harness.tasks.bandwidth import comparison
from harness.tasks.bandwidth.setting import Setting

SIZE = 40_000  # the model's number of parameters


class IdleMember:
    """A worker whose model never changes. Its first 48 values stand for BatchNorm statistics."""

    def step(self, progress: float) -> float:
        return 0.0

    def read(self) -> np.ndarray:
        return np.zeros(SIZE, np.float32)

    def write(self, x: np.ndarray) -> None:
        pass

    def is_statistic(self) -> np.ndarray:
        return np.arange(SIZE) < 48


def rival_costs(method: str, bits: float, steps: int) -> dict[str, float]:
    setting = Setting("text", "iid", method, steps, rate=1.0, seed=1, bits=bits)
    return comparison.train_in_rounds(
        setting, [IdleMember()] * setting.members, comparison.tuned_rival_settings(setting)
    )


@pytest.mark.parametrize(("bits", "steps"), [(0.005, 1200), (0.025, 400), (0.125, 100), (math.inf, 20)])
def test_sparse_loco_stays_within_the_budget(bits: float, steps: int) -> None:
    assert 0.9 < rival_costs("sparse", bits, steps)["bits"] / min(bits, comparison.RIVAL_BITS_MAX) <= 1


@pytest.mark.parametrize("method", ["local", "diloco"])
def test_dense_rivals_are_within_half_a_round_of_the_budget(method: str) -> None:
    costs = rival_costs(method, 0.025, 1200)
    assert costs["bits"] == pytest.approx(0.025, abs=costs["bits"] / costs["rounds"] / 2)


def test_duration_includes_the_transfer_time_of_each_round() -> None:
    costs = rival_costs("local", 0.025, 1200)
    step_s = 0.02
    training_s = 1200 * step_s
    control_bytes_per_s = 3000  # the link's allowance on top of the budget
    link_bytes_per_s = 0.025 * SIZE / 8 / step_s + control_bytes_per_s
    assert costs["seconds"] == pytest.approx(training_s + 1e6 * costs["MB"] / link_bytes_per_s, rel=0.01)
    assert costs["seconds_overlapped"] - training_s == pytest.approx((costs["seconds"] - training_s) / costs["rounds"])
