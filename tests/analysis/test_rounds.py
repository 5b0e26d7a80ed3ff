"""Tests that local SGD, DiLoCo, SCAFFOLD and SparseLoCo follow their papers, and keep to their byte budgets."""

import numpy as np
import pytest

from harness.rivals import overlapped, rounds, sparse_loco
from harness.rivals.packing import FP32, INT2, INT4, INT4_LZ4, SIGNS, Packing


class Quadratic:
    """A member that minimises curvature * (x - optimum)^2 / 2 by gradient descent."""

    def __init__(self, curvature: float, optimum: float, size: int = 256) -> None:
        self.x = np.zeros(size, np.float32)
        self.curvature = curvature
        self.optimum = optimum
        self.writes = 0

    def step(self, progress: float) -> float:
        self.x -= 0.05 * self.curvature * (self.x - self.optimum)
        return 0.05

    def read(self) -> np.ndarray:
        return self.x

    def write(self, x: np.ndarray) -> None:
        self.x[:] = x
        self.writes += 1


@pytest.mark.parametrize("packing", [INT4, INT4_LZ4])
def test_int4_error_is_within_half_a_quantisation_step(packing: Packing) -> None:
    x = np.random.default_rng(1).uniform(-7, 7, 1_001).astype(np.float32)
    x[:256] = 0
    assert len(packing.pack(x)) <= 4 * (128 + 4)  # four blocks, each with 128 bytes of values and a float32 scale
    assert np.abs(rounds.round_trip(x, packing) - x).max() <= 0.5


@pytest.mark.parametrize("control_variates", [False, True])
def test_only_scaffold_finds_the_common_optimum(control_variates: bool) -> None:
    """The summed loss has its minimum at x = 3. Without control variates, client drift biases the result."""
    members = [Quadratic(1, 0), Quadratic(3, 4)]
    budget_bytes = 30 * 132  # 30 rounds of 132 bytes
    rounds.train(members, 600, budget_bytes, INT4, control_variates=control_variates)
    assert np.allclose(members[0].x, 3, atol=0.01) == control_variates


@pytest.mark.parametrize(("packing", "count"), [(FP32, 4), (INT4, 31)])
def test_coarser_packing_allows_more_rounds(packing: Packing, count: int) -> None:
    members = [Quadratic(1, 0), Quadratic(1, 4)]
    rounds.train(members, 100, 4096, packing)
    assert members[0].writes == count


def test_diloco_outer_optimizer_uses_nesterov_momentum() -> None:
    outer = rounds.OuterOptimizer(np.zeros(1, np.float32), *rounds.OUTER_SETTINGS["diloco"])
    # With rate 0.7, momentum 0.9 and updates of 1, the steps are 0.7 * (1 + 0.9) and 0.7 * (1 + 0.9 * 1.9).
    assert [outer.step(np.ones(1, np.float32))[0] for _ in range(2)] == pytest.approx([0.7 * 1.9, 0.7 * (1.9 + 2.71)])


def noise(size: int, seed: int = 1) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(size, np.float32)


def test_int2_error_is_near_the_optimal_quantiser() -> None:
    """The optimal 2-bit (Lloyd-Max) quantiser has a squared error of 11.75 % of a Gaussian's variance."""
    x = noise(10_001)
    assert len(INT2.pack(x)) == 2501 + 40 * 4  # 2 bits per value, and 4 bytes for each of 40 blocks
    assert np.mean((rounds.round_trip(x, INT2) - x) ** 2) < 0.135
    assert not rounds.round_trip(np.zeros_like(x), INT2).any()


@pytest.mark.parametrize("count", [1, 100, 128, 4096])
def test_sparse_loco_sends_the_largest_magnitudes_of_each_chunk(count: int) -> None:
    chunks = noise(2 * sparse_loco.CHUNK).reshape(2, -1)
    is_largest = np.abs(chunks) >= np.sort(np.abs(chunks))[:, [-count]]
    received = rounds.round_trip(chunks.ravel(), sparse_loco.top_k_packing(count)).reshape(2, -1)
    assert np.array_equal(np.sign(received), np.sign(chunks) * is_largest)


@pytest.mark.parametrize("bytes_max", [150, 1000, 5000])
def test_sparse_loco_nearly_fills_but_never_exceeds_its_byte_budget(bytes_max: int) -> None:
    """A round's traffic is computed by compressing zeros, so the compressed size must not depend on the values."""
    packing = sparse_loco.packing_for_budget(20_000, bytes_max)
    (length,) = {len(packing.pack(x)) for x in (noise(20_000), np.sort(noise(20_000)), np.zeros(20_000, np.float32))}
    assert 0.9 * bytes_max < length <= bytes_max


@pytest.mark.parametrize("packing", [SIGNS, INT2, sparse_loco.top_k_packing(128)])
def test_error_feedback_loses_nothing(packing: Packing) -> None:
    updates = [noise(5000, seed) for seed in range(20)]
    residual = np.zeros(5000, np.float32)
    received = sum(rounds.compress_with_feedback(update, residual, packing, 1.0) for update in updates)
    assert np.allclose(received + residual, sum(updates), atol=1e-4)


@pytest.mark.parametrize(("packing", "all_gather"), [(INT2, False), (sparse_loco.top_k_packing(64), True)])
def test_low_bit_compression_converges_and_keeps_statistics_exact(packing: Packing, all_gather: bool) -> None:
    """BatchNorm statistics must bypass compression, whose noise could make a running variance negative.

    These compressors cannot represent 0, so they add noise even to unchanged values.
    """
    is_statistic = np.arange(256) < 8
    optimum = noise(256)
    members = [Quadratic(1, optimum - 1), Quadratic(1, optimum + 1)]
    budget_bytes = 60 * rounds.round_bytes(256, 2, packing, all_gather)
    options = {"is_statistic": is_statistic, "feedback": 0.95, "all_gather": all_gather}
    assert rounds.train(members, 300, budget_bytes, packing, **options) == 60
    assert np.allclose(members[0].x[:8], optimum[:8], atol=1e-5)
    # The error starts at 1. It does not reach 0, because the members' updates differ and are quantised in every round.
    assert np.mean((members[0].x - optimum) ** 2) < 0.1


class Walker(Quadratic):
    """Adds its `optimum` to all values in each step, and records the first value that each step finds."""

    def __init__(self, stride: float) -> None:
        super().__init__(0, stride, 2 * sparse_loco.CHUNK)
        self.found: list[float] = []

    def step(self, progress: float) -> float:
        self.found.append(float(self.x[0]))
        self.x += self.optimum
        return 0.0


def test_overlapped_update_arrives_late_and_keeps_the_steps_since() -> None:
    """The first of two fragments is sent before steps 4 and 8, and arrives before steps 6 and 10."""
    still, walking = Walker(0), Walker(2)
    count = overlapped.train([still, walking], 12, 4, FP32, outer=(1.0, 0.0), feedback=1.0, all_gather=False)
    assert still.found == [0] * 6 + [4] * 4 + [8] * 2
    assert walking.found[5:7] == [10, 4 + 2 * 2]
    assert np.all(still.x == 12) and np.all(walking.x == 12)
    assert count == 5 / 2 + 1


@pytest.mark.parametrize(("size", "period", "count"), [(100, 50, 1), (110_000, 50, 8), (110_000, 3, 3)])
def test_fragments_cover_the_model_once(size: int, period: int, count: int) -> None:
    parts = overlapped.fragments(size, period)
    assert len(parts) == count
    assert np.array_equal(np.concatenate([np.arange(size)[part] for part in parts]), np.arange(size))
