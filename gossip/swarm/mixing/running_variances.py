"""Corrects the running variances of batch normalisation layers while members average them.

Each member measures the variance within its own samples. If two members' means differ by d, the variance of their
pooled samples exceeds the average of their variances by (d / 2)^2. An exchange moves each mean by d / 2, so each member
adds the square of that movement to its variance. Adding this term is called *widening*. It preserves the sum of
variance + mean**2 over all members, so every member ends with the variance of the pooled samples. Without it, members
with different classes would end with variances many times too small, and with a model that predicts one class for every
sample.

Exact averaging can at most halve a variance. Rounding can lower it further, since the quantisation step may exceed a
small variance. A single variance that is far too small ruins the predictions, so no exchange may lower a variance below
half its previous value.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK


def widened_variance(variance: Any, mean_shift: Any, half_variance_before: Any) -> Any:
    """Return the variance after an exchange has moved its mean. Takes arrays of NumPy, JAX or PyTorch."""
    return (variance + mean_shift * mean_shift).clip(half_variance_before)


def _indices(spans: Sequence[slice]) -> np.ndarray:
    return np.concatenate([np.arange(0), *(np.arange(span.start, span.stop) for span in spans)])


class RunningVariances:
    """Locates the running means and variances in a flat parameter vector, and corrects the variances."""

    def __init__(self, spans: Sequence[tuple[slice, slice]]) -> None:
        """`spans` holds a (means, variances) pair of slices for each normalisation layer."""
        self._means = _indices([means for means, _ in spans])
        self._variances = _indices([variances for _, variances in spans])
        self._means_before = self._variances_min = self._correction = np.zeros(0, np.float32)

    def clip(self, x: Vector) -> None:
        """Clip variances at 0, since exchanges may have rounded them to negative values."""
        x[self._variances] = np.maximum(x[self._variances], 0.0)

    def pool(self, mean: Vector, blocks: Blocks, parts: Sequence[tuple[Vector, int]]) -> None:
        """Widen the variances in a mean of several models, where these blocks also hold their running means.

        Args:
            mean: float32[n, BLOCK], the mean of `parts`. It is changed in place.
            blocks: The sorted indices of the blocks, int32[n].
            parts: Each part's values, float32[n, BLOCK], and the number of models that it stands for.
        """
        is_here = np.isin(self._means // BLOCK, blocks) & np.isin(self._variances // BLOCK, blocks)
        means, variances = (
            (np.searchsorted(blocks, indices // BLOCK), indices % BLOCK)
            for indices in (self._means[is_here], self._variances[is_here])
        )
        models = sum(count for _, count in parts)
        mean[variances] += sum(count / models * np.square(values[means] - mean[means]) for values, count in parts)

    def widened(self, x: Vector) -> contextlib.AbstractContextManager[None]:
        """Return a context for an exchange. On exit, it corrects the variances for the movement of the means."""
        return self._widened(x) if self._means.size else contextlib.nullcontext()

    @contextlib.contextmanager
    def _widened(self, x: Vector) -> Iterator[None]:
        self._means_before = x[self._means]
        self._correction = np.zeros(self._means.size, np.float32)
        self._variances_min = x[self._variances] / 2
        yield
        self.widen(x)

    def widen(self, x: Vector) -> None:
        """Correct the variances now, inside the `widened` context. May be called after every change of x."""
        if not self._means.size:
            return
        uncorrected = x[self._variances] - self._correction
        x[self._variances] = widened_variance(uncorrected, x[self._means] - self._means_before, self._variances_min)
        self._correction = x[self._variances] - uncorrected
