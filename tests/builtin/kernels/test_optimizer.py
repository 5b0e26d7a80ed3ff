"""Tests the optimizer and clipping kernels against float64 formulas. See also ../training/test_optimizer.py."""

import numpy as np
import pytest

from gossip.builtin.kernels import optimizer
from gossip.kernels.segments import SEGMENT, STATISTIC, TRAINED

# The test vector has 128 values: 0-39 and 50-89 are trained, and 90-99 are batch-norm running statistics. The values
# 40-49 (frozen) and 100-127 (padding) are in no segment.
SEGMENTS = np.array([(0, 40, TRAINED), (50, 90, TRAINED), (90, 100, STATISTIC)], SEGMENT)
TRAINABLE = np.r_[0:40, 50:90]
STATISTICS = np.r_[90:100]
RATE = 0.05
DECAY = 0.01


def random_vectors(seed: int, count: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal((count, 128), np.float32)


def heavy_ball(x, grad, state, step):
    state[0] = 0.9 * state[0] + grad + DECAY * x
    return x - RATE * state[0]


def nesterov(x, grad, state, step):
    grad = grad + DECAY * x
    state[0] = 0.9 * state[0] + grad
    return x - RATE * (grad + 0.9 * state[0])


def adamw(x, grad, state, step):
    state[0] = 0.9 * state[0] + 0.1 * grad
    state[1] = 0.999 * state[1] + 0.001 * grad**2
    mean, square = state[0] / (1 - 0.9**step), state[1] / (1 - 0.999**step)
    return (1 - RATE * DECAY) * x - RATE * mean / (np.sqrt(square) + 1e-8)


def kernel_step(name: str, x, gradient, state, step: int) -> None:
    if name == "adamw":
        optimizer.adamw(SEGMENTS, x, gradient, *state, step, RATE, 0.9, 0.999, 1e-8, DECAY)
    else:
        optimizer.sgd(SEGMENTS, x, gradient, state[0], RATE, 0.9, DECAY, name == "nesterov")


@pytest.mark.parametrize("reference_step", [heavy_ball, nesterov, adamw])
def test_step_updates_each_segment_by_its_kind(reference_step) -> None:
    """The optimizer updates the weights, and leaves frozen values and padding unchanged.

    A running statistic's "gradient" is its difference from the batch's statistic. A step subtracts a tenth of it.
    """
    x = random_vectors(1, 1)[0]
    state = np.zeros((2, 128), np.float32)
    expected = x.astype(np.float64)
    reference_state = np.zeros((2, 128))
    start = x.copy()
    for step in range(1, 6):
        gradient = random_vectors(10 + step, 1)[0]
        updated = reference_step(expected, gradient.astype(np.float64), reference_state, step)
        expected[TRAINABLE] = updated[TRAINABLE]
        expected[STATISTICS] -= 0.1 * gradient[STATISTICS]
        kernel_step(reference_step.__name__, x, gradient, state, step)
    np.testing.assert_allclose(x, expected, rtol=1e-5, atol=1e-5)
    untouched = np.setdiff1d(np.arange(128), np.r_[TRAINABLE, STATISTICS])
    assert np.array_equal(x[untouched], start[untouched])
    assert not state[:, np.setdiff1d(np.arange(128), TRAINABLE)].any(), "only trainable values have momentum"


@pytest.mark.parametrize("max_norm", [0.5, 5.0, 1e9])
def test_clip_scales_gradient_and_keeps_its_direction(max_norm: float) -> None:
    """Running statistics neither count towards the norm nor are scaled."""
    gradient = random_vectors(2, 1)[0]
    before = gradient.copy()
    norm = optimizer.clip(SEGMENTS, gradient, max_norm)
    assert norm == pytest.approx(np.linalg.norm(before[TRAINABLE].astype(np.float64)))
    np.testing.assert_allclose(gradient[TRAINABLE], before[TRAINABLE] * min(1, max_norm / norm), rtol=1e-6)
    assert np.array_equal(gradient[STATISTICS], before[STATISTICS])


def test_gradient_that_is_not_finite_is_not_hidden_by_clipping() -> None:
    """Scaling by max_norm / inf could hide the fault, so the returned norm must reveal it before the update."""
    for bad in (np.nan, np.inf):
        gradient = random_vectors(3, 1)[0]
        gradient[7] = bad
        assert not np.isfinite(optimizer.clip(SEGMENTS, gradient, 1.0))
