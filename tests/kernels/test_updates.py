"""Compares the dot products and norms of a peer's model update with a float64 NumPy reference.

An update adds `levels * scales` to some blocks of 256 parameters. `direction` is a moving average of the peer's
updates. To save memory, it tracks only every `stride`-th block and every TRACKED_STRIDE-th value.
"""

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.kernels.updates import TRACKED_STRIDE, update_moving_average, update_products


@pytest.mark.parametrize("stride", [1, 3])
def test_update_products_match_numpy(stride: int) -> None:
    """A stride above 1 tracks only some blocks, as for a large model. The last tracked block is included."""
    rng = np.random.default_rng(1)
    blocks = np.array([0, 2, 3, 9], np.int32)
    vector, scales = rng.normal(size=(10, BLOCK)).astype(np.float32), rng.normal(size=4).astype(np.float32)
    levels = rng.integers(-7, 8, (4, BLOCK), np.int8)
    change = levels * scales[:, None]

    def reference(a: np.ndarray, b: np.ndarray) -> tuple[float, float]:
        a, b = a.astype(np.float64), b.astype(np.float64)
        return np.vdot(a, b), np.vdot(a, a) * np.vdot(b, b)

    direction = vector[::stride, ::TRACKED_STRIDE].copy()
    is_tracked = blocks % stride == 0
    rows = blocks[is_tracked] // stride
    tracked_update = change[is_tracked, ::TRACKED_STRIDE]
    expected = direction.copy()
    result = update_products(vector, direction, stride, 0.25, blocks, levels, scales)
    assert result == pytest.approx(
        (*reference(vector[blocks], change), *reference(expected[rows], tracked_update)), rel=1e-4
    )
    expected[rows] += 0.25 * (tracked_update - expected[rows])
    np.testing.assert_allclose(direction, expected, atol=1e-5)


def test_moving_average_moves_towards_scaled_vector() -> None:
    mean = np.array([4, 8], np.float32)
    update_moving_average(mean, np.array([4, 0], np.float32), 2.0, 0.25)
    assert mean.tolist() == [5, 6]
