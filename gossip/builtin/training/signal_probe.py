"""Measures the built-in trainer's signal share (rule/signal.py), with the gradient of an extra batch now and then."""

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.training.optimizer import Optimizer
from gossip.kernels.segments import TRAINED
from gossip.rule.layout import Floats
from gossip.rule.signal import Signal, pair_interval, sample_stride


class SignalProbe:
    """Says when an extra gradient is due, and compares it with the step's own.

    Attributes:
        rng: Draws the extra batches.
    """

    def __init__(self, signal: Signal, optimizer: Optimizer, segments: NDArray[np.void], seed: int) -> None:
        self.rng = np.random.default_rng(seed)
        self._signal = signal
        self._is_adaptive = optimizer.has_second_moments
        spans = [(start, end) for start, end, kind in segments.tolist() if kind == TRAINED]
        stride = sample_stride(sum(end - start for start, end in spans))
        self._indices = np.concatenate([np.arange(start + -start % stride, end, stride) for start, end in spans])
        self._extra: Floats = np.zeros(0, np.float32)
        self._steps = self._next_pair_at = 0

    def is_due(self) -> bool:
        """Count a step, and return whether it needs an extra gradient."""
        self._steps += 1
        if self._steps < self._next_pair_at:
            return False
        self._next_pair_at = self._steps + pair_interval(self._steps)
        return True

    def on_extra_gradient(self, gradient: Floats) -> None:
        self._extra = gradient[self._indices]

    def on_own_gradient(self, gradient: Floats) -> None:
        self._signal.on_pair(self._extra, gradient[self._indices], is_adaptive=self._is_adaptive)
