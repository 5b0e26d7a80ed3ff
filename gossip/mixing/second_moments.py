"""Averages Adam's second moments between members.

Adam divides each step by the square root of v, the mean square of recent gradients (Kingma & Ba 2015, arXiv 1412.6980).
With non-IID data, most members have almost no gradient for parameters that only the others' data need. Their v is tiny
there, and their steps are far too large. This affects whole rows, such as a word's or a class's, so one mean per 32
consecutive values is enough. It is sent in one byte, relative to the mean over the model, because a peer's loss may be
scaled differently and its optimizer may have made fewer steps. The receiver rescales its own 32 values to the average
of both means.

A peer that reports tiny moments could make our steps arbitrarily large. So v has a lower bound that depends on the
first moment m (see `lower_bound_factor`), which limits each step to STEP_MAX learning rates. The built-in trainer
applies the bound immediately. A user's loop applies it when it copies the moments back (torch/parameters.py).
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
    """A view of Adam's second moments that exchanges can encode and average."""

    squares: Vector  # the second moments, float32[n * BLOCK], changed in place
    means: Vector | None = None  # the first moments; None if the caller applies the lower bound itself
    lower_bound_factor: float = 0.0  # lower bound on `squares`, as a multiple of means ** 2
    sample: Vector | None = None  # float32[n, BLOCK], spread over the model, where `squares` is only a part of it

    def means_of(self, blocks: NDArray[np.int32]) -> SquareMeans | None:
        """Encode the square root of each group's mean on a logarithmic scale. Return None before the first step."""
        model_mean, _ = self._mean_and_max()
        if model_mean == 0.0:
            return None
        means = _means(self._groups()[blocks]) / model_mean
        with np.errstate(divide="ignore", invalid="ignore"):
            codes = np.nan_to_num(np.rint(CODE_OF_ONE + CODES_PER_OCTAVE / 2 * np.log2(means)))
        return SquareMeans(codes.clip(0, RANGE_CODE_MAX).astype(np.uint8))

    def mix(self, blocks: NDArray[np.int32], peer_moments: SquareMeans) -> int:
        """Average these blocks' second moments with a peer's, and return the number of blocks averaged.

        No result exceeds the largest of our squares anywhere. Otherwise one message could stall our training.
        """
        model_mean, ceiling = self._mean_and_max()
        if model_mean == 0.0:
            return 0
        groups = self._groups()[blocks]
        peer_means = model_mean * np.square(RANGES[peer_moments.codes])
        own_means = _means(groups)
        is_negligible = ~(own_means > NEGLIGIBLE_SHARE * peer_means)  # such a group is refilled with equal values
        groups[is_negligible] = model_mean
        own_means[is_negligible] = model_mean
        target_means = np.minimum((np.where(is_negligible, 0.0, own_means) + peer_means) / 2, ceiling)
        groups *= (target_means / own_means).astype(np.float32)[:, :, None]
        np.minimum(groups, ceiling, out=groups)
        if self.means is not None:
            groups = np.maximum(groups, self.lower_bound_factor * self.means.reshape(self._groups().shape)[blocks] ** 2)
        self._groups()[blocks] = groups
        return blocks.size

    def _groups(self) -> Vector:
        return self.squares.reshape(-1, GROUPS, BLOCK // GROUPS)

    def bound_steps(self, span: slice) -> None:
        """Raise the second moments in `span` to their lower bound, if the first moments are available."""
        if self.means is not None:
            np.maximum(self.squares[span], self.lower_bound_factor * self.means[span] ** 2, out=self.squares[span])

    def _mean_and_max(self) -> tuple[float, float]:
        """Estimate the mean and the maximum of the second moments. Return zeros if they are unset or not finite."""
        rows = self.squares.reshape(-1, BLOCK)
        sample = rows[:: 1 + len(rows) // SAMPLED_MAX] if self.sample is None else self.sample
        model_mean = float(sample.mean(dtype=np.float64))
        return (model_mean, float(sample.max())) if 1e-37 < model_mean < 1e37 else (0.0, 0.0)


def _means(groups: Vector) -> NDArray[np.float64]:
    """Return the mean over the last of three axes. `einsum` is several times faster at this than `mean`."""
    sums: Vector = np.einsum("ijk->ij", groups)
    return sums.astype(np.float64) / groups.shape[2]


def lower_bound_factor(betas: tuple[Any, Any], steps: Any) -> Any:
    """Return the factor c for which v >= c m^2 limits each step m' / sqrt(v') to STEP_MAX learning rates.

    m' = m / (1 - beta1^steps) and v' = v / (1 - beta2^steps) are Adam's bias-corrected moments. `steps` is at least 1.
    The arguments may be tensors.
    """
    return (1 - betas[1] ** steps) / (STEP_MAX * (1 - betas[0] ** steps)) ** 2
