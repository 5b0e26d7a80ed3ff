"""Keeps the running variances of batch normalisations right while members average them.

A member's variance is that within its own samples. Where two members' means differ, the variance of both their samples
together is larger than the average of their two: by the square of how far an exchange moves each mean. (The sum over
all members of variance + mean**2 stays as it was, so that in the end all hold the variance of everybody's samples.)
Members with different classes would otherwise end with variances many times too small, and with a model that takes
every sample for one class.

No average is below half of a variance, but rounding can take it there: the grid of a block may be coarser than a small
variance in it. One such variance ruins the model's answers, so an exchange at most halves each.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import numpy as np

from gossip.codec.interface import Vector


class RunningVariances:
    """Where a model's vector has running means, and the variance of each."""

    def __init__(self, spans: Sequence[tuple[slice, slice]]) -> None:
        """spans: of each normalisation, its means and its variances, in the same order."""
        self._means, self._variances = (
            np.concatenate([np.arange(0), *(np.arange(span.start, span.stop) for span in each)])
            for each in ([means for means, _ in spans], [variances for _, variances in spans])
        )
        self._means_before = self._variances_min = self._correction = np.zeros(0, np.float32)

    def clip(self, x: Vector) -> None:
        """Set variances to 0 that exchanges have rounded to below 0."""
        x[self._variances] = np.maximum(x[self._variances], 0.0)

    def widened(self, x: Vector) -> contextlib.AbstractContextManager[None]:
        """Inside the context an exchange moves x. On leaving it, x has the variances that belong to its new means."""
        return self._widened(x) if self._means.size else contextlib.nullcontext()

    @contextlib.contextmanager
    def _widened(self, x: Vector) -> Iterator[None]:
        self._means_before, self._correction = x[self._means], np.zeros(self._means.size, np.float32)
        self._variances_min = x[self._variances] / 2
        yield
        self.widen(x)

    def widen(self, x: Vector) -> None:
        """The same at once, within the context: as often as x has moved."""
        if not self._means.size:
            return
        uncorrected = x[self._variances] - self._correction
        x[self._variances] = np.maximum(
            uncorrected + np.square(x[self._means] - self._means_before), self._variances_min
        )
        self._correction = x[self._variances] - uncorrected
