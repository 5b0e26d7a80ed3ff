"""Tests the softmax cross-entropy kernel against a float64 reference.

Samples are processed in groups of 16, with one sample in each lane of a SIMD vector.
"""

import math

import numpy as np
import numpy_reference
import pytest

from gossip.builtin.kernels.lanes import LANES
from gossip.builtin.kernels.loss import argmax_class, sample_loss


def run_loss(
    logits: np.ndarray, label: int, smoothing: float = 0.0, grad_scale: float = 1.0
) -> tuple[float, np.ndarray]:
    """Return the loss and gradients of one sample in lane 5. All other lanes hold NaN."""
    lanes, grads = np.full((len(logits), LANES), np.nan, np.float32), np.full((len(logits), LANES), 7, np.float32)
    lanes[:, 5] = logits
    loss = sample_loss(lanes.reshape(-1), len(logits), 5, label, smoothing, grad_scale, grads.reshape(-1))
    assert (np.delete(grads, 5, axis=1) == 7).all(), "another sample's gradients were overwritten"
    return loss, grads[:, 5]


@pytest.mark.parametrize("smoothing", [0.0, 0.1, 1.0])
@pytest.mark.parametrize("classes", [1, 2, 10, 256])
def test_loss_and_gradients_match_reference(classes: int, smoothing: float) -> None:
    """The kernel multiplies the gradients by `grad_scale`."""
    rng = np.random.default_rng(classes)
    for scale in (0.01, 1, 30):
        logits = (scale * rng.standard_normal(classes)).astype(np.float32)
        label = int(rng.integers(classes))
        expected, grads = numpy_reference.cross_entropy(logits[None].astype(np.float64), np.array([label]), smoothing)
        loss, actual_grads = run_loss(logits, label, smoothing, 0.25)
        assert loss == pytest.approx(expected, rel=1e-5, abs=1e-6)
        np.testing.assert_allclose(actual_grads, 0.25 * grads[0], rtol=1e-4, atol=1e-7)


def test_large_logits_do_not_overflow() -> None:
    """exp(1000) would be infinite. The loss of a confident wrong answer is the difference of the logits."""
    loss, grads = run_loss(np.array([1000, -1000, 0], np.float32), 1)
    assert loss == pytest.approx(2000) and grads.tolist() == [1, -1, 0]


@pytest.mark.parametrize("bad_value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("index", [0, 1, 2])
def test_non_finite_logit_gives_non_finite_loss(bad_value: float, index: int) -> None:
    """The trainer detects divergence from the loss alone.

    The exception is a logit of -inf for an incorrect class, which just means a probability of 0.
    """
    logits = np.array([1, 2, 3], np.float32)
    logits[index] = bad_value
    loss, _ = run_loss(logits, 1)
    assert not math.isfinite(loss) or (bad_value == -math.inf and index != 1)


def test_out_of_range_label_gives_nan() -> None:
    assert math.isnan(run_loss(np.zeros(3, np.float32), 3)[0])


def test_argmax_breaks_ties_towards_first_class() -> None:
    """Every machine must make the same prediction."""
    logits = np.zeros((4, LANES), np.float32)
    logits[:, 2] = [1, 5, 5, 2]
    assert (argmax_class(logits.reshape(-1), 4, 2), argmax_class(logits.reshape(-1), 4, 3)) == (1, 0)
