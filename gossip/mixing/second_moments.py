"""Adam's second moments, as far as exchanges may average them. The arithmetic is in kernels/second_moments.py.

A peer that reports tiny moments would make our steps as long as it likes. So whoever has the first moments m too keeps
the second ones above `least`: then no step is longer than STEP_MAX learning rates. The trainer does this at once, a
user's loop when it takes them over (torch/parameters.py).
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.codec.momentum import Momentum
from gossip.kernels import momentum as momentum_kernels
from gossip.kernels import second_moments as kernels
from gossip.kernels.blocks import BLOCK

# The longest step, in learning rates. Where one of n members alone has a gradient, its steps are n times as long as the
# mean's. A bound of 1 lets the others outvote it (analysis/bench/non_iid.py); a higher one gives a bad peer more room.
STEP_MAX = 4.0
SAMPLED_MAX = 4096  # blocks from which the mean and the largest are estimated: a million numbers take 0.3 ms


class SecondMoments(NamedTuple):
    """squares: float32[n * BLOCK], changed in place. means: the first moments, as long; None where others see to it."""

    squares: Vector
    means: Vector | None = None
    least: float = 0.0  # of squares, in multiples of means ** 2: see `least`
    sample: Vector | None = None  # float32[n, BLOCK], spread over the model, where `squares` is only a part of it

    def quantised(self, blocks: NDArray[np.int32], key: int) -> Momentum | None:
        """What an offer or an answer tells of these blocks. None before the first step."""
        codes = np.empty(blocks.size, np.uint8)
        low, high = np.empty((2, blocks.size * momentum_kernels.BLOCK_BYTES), np.uint8)
        unit, _ = self._scale()
        if unit == 0.0:
            return None
        kernels.quantise(self.squares, unit, blocks, np.uint64(key), codes, low, high)
        return Momentum(0, codes, low, high)

    def mix(self, blocks: NDArray[np.int32], given: Momentum) -> int:
        """Average with a peer's. Returns how many blocks were."""
        unit, ceiling = self._scale()
        if unit == 0.0:
            return 0
        mixed = int(kernels.mix(self.squares, unit, ceiling, blocks, given.codes, given.signs, given.outer))
        if self.means is not None:
            own, means = self.squares.reshape(-1, BLOCK), self.means.reshape(-1, BLOCK)
            own[blocks] = np.maximum(own[blocks], self.least * means[blocks] ** 2)
        return mixed

    def bound_steps(self, span: slice) -> None:
        """Raise these squares to their lower bound, if the first moments are here."""
        if self.means is not None:
            np.maximum(self.squares[span], self.least * self.means[span] ** 2, out=self.squares[span])

    def _scale(self) -> tuple[float, float]:
        """Mean and largest of our squares; 0 where there are none, or one is not finite."""
        rows = self.squares.reshape(-1, BLOCK)
        some = rows[:: 1 + len(rows) // SAMPLED_MAX] if self.sample is None else self.sample
        unit = float(some.mean(dtype=np.float64))
        return (unit, float(some.max())) if 1e-37 < unit < 1e37 else (0.0, 0.0)


def least(betas: tuple[Any, Any], steps: Any) -> Any:
    """The factor c of v >= c m^2, which is the same as: no step m' / sqrt(v') is above STEP_MAX learning rates.

    m' = m / (1 - beta1^steps) and v' = v / (1 - beta2^steps) are Adam's corrected moments. steps: at least 1. All may
    be tensors.
    """
    return (1 - betas[1] ** steps) / (STEP_MAX * (1 - betas[0] ** steps)) ** 2
