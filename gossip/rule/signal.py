"""Measures the *signal share*: the part of a gradient that another batch would give too. The rest is noise.

It is the cosine between the gradients of two batches at the same weights (AdaScale, Johnson et al. 2020, arXiv
2007.05105). The gradients of consecutive steps will not do, because a step reverses the steepest part of the signal.
Neither will those of two members, whose distance would pass for noise. An adaptive optimizer divides each value of the
gradient by its usual size, and so does this measurement (Pollux, Qiao et al. 2021, arXiv 2008.12260).
"""

import math

import numpy as np
from numpy.typing import NDArray

from gossip.rule.config import GAIN, GainConfig
from gossip.rule.layout import Floats


def pair_interval(steps: int, config: GainConfig = GAIN) -> int:
    """Return the steps until the next pair, so many `steps` after the first. They get rarer as training settles."""
    return min(config.pair_interval_max, max(config.pair_interval_min, int(config.pair_interval_share * steps)))


def sample_stride(values: int, config: GainConfig = GAIN) -> int:
    """Return n, so that every n-th of a model's trained values is sampled. A prime does not favour any of its units."""
    stride = max(1, values // config.sampled_values)
    while any(stride % divisor == 0 for divisor in range(2, math.isqrt(stride) + 1)):
        stride += 1
    return stride


class Signal:
    """Averages the signal share over pairs of gradients.

    Attributes:
        share: 0 to 1. It is 1 until it is measured, so that further members count for little.
        pairs: The number of pairs that were measured.
        last_cosine: The last pair's result, -1 to 1.
    """

    def __init__(self, config: GainConfig = GAIN) -> None:
        self.share = self.last_cosine = self._mean_cosine = 1.0
        self.pairs = 0
        self._config = config
        self._squares: NDArray[np.float64] = np.zeros(0)  # moving average, for each sampled value

    def on_pair(self, first: Floats, second: Floats, *, is_adaptive: bool) -> None:
        """Measure two gradients at the same weights. A pair that is 0 or not finite is ignored.

        Args:
            first: A sample of a gradient's values, float32[n].
            second: The same values of another batch's gradient.
            is_adaptive: Whether the optimizer will divide them by their usual size, as all but SGD do.
        """
        if first.shape != second.shape or not np.isfinite(pair := np.array([first, second], np.float64)).all():
            return
        if is_adaptive:
            pair = self._normalised(pair)
        if not (norms := math.prod(np.sqrt(np.square(pair).sum(1)))):
            return
        self.on_cosine(float((pair[0] * pair[1]).sum() / norms))

    def on_cosine(self, cosine: float) -> None:
        """Add a pair's result to the average, in which the initial share of 1 counts as a pair too."""
        self.pairs += 1
        self.last_cosine = cosine
        self._mean_cosine += max(1 / (1 + self.pairs), 1 / self._config.memory_pairs) * (cosine - self._mean_cosine)
        self.share = min(1.0, max(0.0, self._mean_cosine))

    def _normalised(self, pair: NDArray[np.float64]) -> NDArray[np.float64]:
        squares = np.square(pair).mean(0)
        if self._squares.shape != squares.shape:
            self._squares = squares
        self._squares += max(1 / (self.pairs + 1), 1 / self._config.squares_memory_pairs) * (squares - self._squares)
        return np.divide(pair, np.sqrt(self._squares), out=np.zeros_like(pair), where=self._squares > 0)
