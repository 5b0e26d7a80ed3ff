"""Adam's second moments, as far as exchanges may average them.

Adam divides each step by the root of v, the mean square of the last gradients (Kingma & Ba 2015, arXiv 1412.6980). With
non-IID data, most members have hardly a gradient for what only the others' data need. Their v is tiny there, and their
steps are far too long. That holds for whole rows, such as a word's or a class's, so one mean for 32 consecutive values
says enough. It is sent in a byte, relative to the mean over the model: a peer's loss may be scaled differently, and its
optimizer may be younger. The receiver scales its own 32 values to the average of both means.

A peer that reports tiny moments would make our steps as long as it likes. So whoever has the first moments m too keeps
the second ones above `least`: then no step is longer than STEP_MAX learning rates. The trainer does this at once, a
user's loop when it takes them over (torch/parameters.py).
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.codec.momentum import GROUPS, SquareMeans
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import CODE_OF_ONE, CODES_PER_OCTAVE, RANGE_CODE_MAX, RANGES

# The longest step, in learning rates. Where one of n members alone has a gradient, its steps are n times as long as the
# mean's. A bound of 1 lets the others outvote it (analysis/bench/non_iid.py); a higher one gives a bad peer more room.
STEP_MAX = 4.0
NEGLIGIBLE_SHARE = (
    1e-20  # a group's mean below this share of a peer's counts as 0, so that its factor fits into a float32
)
SAMPLED_MAX = 4096  # blocks from which the mean and the largest are estimated: a million numbers take 0.3 ms


class SecondMoments(NamedTuple):
    """squares: float32[n * BLOCK], changed in place. means: the first moments, as long; None where others see to it."""

    squares: Vector
    means: Vector | None = None
    least: float = 0.0  # of squares, in multiples of means ** 2: see `least`
    sample: Vector | None = None  # float32[n, BLOCK], spread over the model, where `squares` is only a part of it

    def means_of(self, blocks: NDArray[np.int32]) -> SquareMeans | None:
        """For a message: the root of each group's mean, coded like a range. None before the first step."""
        model_mean, _ = self._mean_and_max()
        if model_mean == 0.0:
            return None
        means = _means(self._groups()[blocks]) / model_mean
        with np.errstate(divide="ignore", invalid="ignore"):
            codes = np.nan_to_num(np.rint(CODE_OF_ONE + CODES_PER_OCTAVE / 2 * np.log2(means)))
        return SquareMeans(codes.clip(0, RANGE_CODE_MAX).astype(np.uint8))

    def mix(self, blocks: NDArray[np.int32], peer_moments: SquareMeans) -> int:
        """Average with a peer's. Returns how many blocks were.

        No result exceeds the largest of our squares anywhere. Otherwise one message could end our training.
        """
        model_mean, ceiling = self._mean_and_max()
        if model_mean == 0.0:
            return 0
        groups, peer_means = self._groups()[blocks], model_mean * np.square(RANGES[peer_moments.codes])
        own_means = _means(groups)
        is_negligible = ~(own_means > NEGLIGIBLE_SHARE * peer_means)  # its values have no shape to keep
        groups[is_negligible], own_means[is_negligible] = model_mean, model_mean
        target_means = np.minimum((np.where(is_negligible, 0.0, own_means) + peer_means) / 2, ceiling)
        groups *= (target_means / own_means).astype(np.float32)[:, :, None]
        np.minimum(groups, ceiling, out=groups)
        if self.means is not None:
            groups = np.maximum(groups, self.least * self.means.reshape(self._groups().shape)[blocks] ** 2)
        self._groups()[blocks] = groups
        return blocks.size

    def _groups(self) -> Vector:
        return self.squares.reshape(-1, GROUPS, BLOCK // GROUPS)

    def bound_steps(self, span: slice) -> None:
        """Raise these squares to their lower bound, if the first moments are here."""
        if self.means is not None:
            np.maximum(self.squares[span], self.least * self.means[span] ** 2, out=self.squares[span])

    def _mean_and_max(self) -> tuple[float, float]:
        """Mean and largest of our squares; 0 where there are none, or one is not finite."""
        rows = self.squares.reshape(-1, BLOCK)
        sample = rows[:: 1 + len(rows) // SAMPLED_MAX] if self.sample is None else self.sample
        model_mean = float(sample.mean(dtype=np.float64))
        return (model_mean, float(sample.max())) if 1e-37 < model_mean < 1e37 else (0.0, 0.0)


def _means(groups: Vector) -> NDArray[np.float64]:
    """Over the last of three axes; `einsum` is several times faster there than `mean`."""
    sums: Vector = np.einsum("ijk->ij", groups)
    return sums.astype(np.float64) / groups.shape[2]


def least(betas: tuple[Any, Any], steps: Any) -> Any:
    """The factor c of v >= c m^2, which is the same as: no step m' / sqrt(v') is above STEP_MAX learning rates.

    m' = m / (1 - beta1^steps) and v' = v / (1 - beta2^steps) are Adam's corrected moments. steps: at least 1. All may
    be tensors.
    """
    return (1 - betas[1] ** steps) / (STEP_MAX * (1 - betas[0] ** steps)) ** 2
