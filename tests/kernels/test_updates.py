"""Tests the kernels that assess a peer's update against NumPy in float64."""

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.kernels.updates import WATCHED_EVERY, approach, judge


@pytest.mark.parametrize("stride", [1, 3])
def test_they_agree_with_numpy(stride: int) -> None:
    """A stride above 1 tracks only some blocks, as for a large model. The last tracked block is included."""
    draw, blocks = np.random.default_rng(1), np.array([0, 2, 3, 9], np.int32)
    vector, by = draw.normal(size=(10, BLOCK)).astype(np.float32), draw.normal(size=4).astype(np.float32)
    levels = draw.integers(-7, 8, (4, BLOCK), np.int8)
    change = levels * by[:, None]

    def twin(a: np.ndarray, b: np.ndarray) -> tuple[float, float]:
        a, b = a.astype(np.float64), b.astype(np.float64)
        return np.vdot(a, b), np.vdot(a, a) * np.vdot(b, b)

    way, is_watched = vector[::stride, ::WATCHED_EVERY].copy(), blocks % stride == 0
    rows, seen, expected = blocks[is_watched] // stride, change[is_watched, ::WATCHED_EVERY], way.copy()
    found = judge(vector, way, stride, 0.25, blocks, levels, by)
    assert found == pytest.approx((*twin(vector[blocks], change), *twin(expected[rows], seen)), rel=1e-4)
    expected[rows] += 0.25 * (seen - expected[rows])
    np.testing.assert_allclose(way, expected, atol=1e-5)


def test_a_mean_approaches_a_scaled_vector() -> None:
    mean = np.array([4, 8], np.float32)
    approach(mean, np.array([4, 0], np.float32), 2.0, 0.25)
    assert mean.tolist() == [5, 6]
