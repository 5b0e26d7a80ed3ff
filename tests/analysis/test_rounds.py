"""Local SGD, DiLoCo and SCAFFOLD follow their papers, and spend the bytes that they are given."""

from __future__ import annotations

import numpy as np
import pytest
from baselines import rounds
from baselines.packing import FP32, INT4, INT4_LZ4, Packing


class Quadratic:
    """Gradient descent on curvature (x - optimum)^2 / 2."""

    def __init__(self, curvature: float, optimum: float) -> None:
        self.x, self.curvature, self.optimum, self.writes = np.zeros(256, np.float32), curvature, optimum, 0

    def step(self, progress: float) -> float:
        self.x -= 0.05 * self.curvature * (self.x - self.optimum)
        return 0.05

    def read(self) -> np.ndarray:
        return self.x

    def write(self, x: np.ndarray) -> None:
        self.x[:] = x
        self.writes += 1


@pytest.mark.parametrize("packing", [INT4, INT4_LZ4])
def test_four_bits_are_within_half_a_step(packing: Packing) -> None:
    x = np.random.default_rng(1).uniform(-7, 7, 1_001).astype(np.float32)
    x[:256] = 0
    assert len(packing.pack(x)) <= 4 * (128 + 4)
    assert np.abs(rounds.rounded(x, packing) - x).max() <= 0.5


@pytest.mark.parametrize("control_variates", [False, True])
def test_only_scaffold_finds_the_common_optimum(control_variates: bool) -> None:
    members = [Quadratic(1, 0), Quadratic(3, 4)]
    rounds.train(members, 600, 30 * 132, INT4, control_variates=control_variates)
    assert np.allclose(members[0].x, 3, atol=0.01) == control_variates


@pytest.mark.parametrize(("packing", "count"), [(FP32, 4), (INT4, 31)])
def test_fewer_bits_buy_more_rounds(packing: Packing, count: int) -> None:
    members = [Quadratic(1, 0), Quadratic(1, 4)]
    rounds.train(members, 100, 4096, packing)
    assert members[0].writes == count


def test_the_outer_optimizer_of_diloco_is_nesterovs() -> None:
    outer = rounds.Outer(np.zeros(1, np.float32), *rounds.OUTER["diloco"])
    assert [outer.step(np.ones(1, np.float32))[0] for _ in range(2)] == pytest.approx([0.7 * 1.9, 0.7 * (1.9 + 2.71)])
