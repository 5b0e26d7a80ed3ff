"""Averages Adam's second moments between members.

Adam divides each step by the square root of v, the mean square of recent gradients (Kingma & Ba 2015, arXiv 1412.6980).
With non-IID data, a member has almost no gradient for parameters that only other members' data use. Its v is tiny for
these parameters, so its steps are far too large. This affects whole rows, such as a word's embedding, so it is enough
to send one mean for each *group* of 32 consecutive values (eight groups make a *block*). Each mean takes one byte. It
is sent relative to the mean over the model, because a peer's loss may be scaled differently and its optimizer may have
made fewer steps. The receiver rescales each of its groups to the average of its own mean and the peer's mean.

A peer that reports tiny moments could make our steps arbitrarily large. So v has a lower bound that depends on the
first moment m (see `lower_bound_factor`), which limits each step to STEP_MAX learning rates. The built-in trainer
applies the bound immediately. A user's loop applies it when it copies the moments back (torch/values/parameters.py).
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.codec.momentum import GROUPS, SquareMeans
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import CODE_OF_ONE, CODES_PER_OCTAVE, RANGE_CODE_MAX, RANGES

# The largest step, as a multiple of the learning rate. If only one of n members has a gradient for a parameter,
# averaging divides its step by n, so that member needs to make large steps. With a bound of 1, the other members' steps
# outweigh that member's (analysis/bench/non_iid.py). A higher bound lets a malicious peer do more harm.
STEP_MAX = 4.0
# Stands in for `lower_bound_factor` where the betas are unknown. With the usual ones, Adam's own second moment is never
# below this multiple of the first's square.
LOWER_BOUND_FACTOR = 0.019
# A group's mean counts as 0 if it is below this fraction of the peer's mean. This keeps the rescaling factor within
# the range of float32.
NEGLIGIBLE_SHARE = 1e-20
# Maximum number of blocks that are sampled to estimate the mean and the maximum of v. Reading this many blocks (a
# million values) takes 0.3 ms.
SAMPLED_BLOCKS_MAX = 4096


class SecondMoments(NamedTuple):
    """A view of Adam's second moments that exchanges can encode and average."""

    squares: Vector  # the second moments, float32[n * BLOCK], changed in place
    means: Vector | None = None  # the first moments; None if the caller applies the lower bound itself
    lower_bound_factor: float = 0.0  # lower bound on `squares`, as a multiple of means ** 2
    # If `squares` covers only part of the model: second moments sampled from the whole model.
    sample: Vector | None = None
    group_size: int = BLOCK // GROUPS  # 1 if `squares` and `sample` hold only the sum of each group

    def encode_group_means(self, blocks: NDArray[np.int32]) -> SquareMeans | None:
        """Encode the square root of each group's mean on a logarithmic scale. Return None before the first step."""
        model_mean, _ = self._mean_and_max()
        if model_mean == 0.0:
            return None
        means = _group_means(self._groups()[blocks]) / model_mean
        with np.errstate(divide="ignore", invalid="ignore"):
            codes = np.nan_to_num(np.rint(CODE_OF_ONE + CODES_PER_OCTAVE / 2 * np.log2(means)))
        return SquareMeans(codes.clip(0, RANGE_CODE_MAX).astype(np.uint8))

    def mix(self, blocks: NDArray[np.int32], peer_moments: SquareMeans) -> int:
        """Average these blocks' second moments with a peer's, and return the number of blocks averaged.

        The results are capped at our largest second moment. Otherwise a peer could stall our training by sending huge
        values.
        """
        model_mean, ceiling = self._mean_and_max()
        if model_mean == 0.0:
            return 0
        groups = self._groups()[blocks]
        peer_means = model_mean * np.square(RANGES[peer_moments.codes])
        own_means = _group_means(groups)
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
        return self.squares.reshape(-1, GROUPS, self.group_size)

    def apply_lower_bound(self, span: slice) -> None:
        """Raise the second moments in `span` to their lower bound, if the first moments are available."""
        if self.means is not None:
            np.maximum(self.squares[span], self.lower_bound_factor * self.means[span] ** 2, out=self.squares[span])

    def _mean_and_max(self) -> tuple[float, float]:
        """Estimate the mean and the maximum of the second moments. Return zeros if they are unset or not finite."""
        rows = self.squares.reshape(-1, GROUPS * self.group_size)
        sample = rows[:: 1 + len(rows) // SAMPLED_BLOCKS_MAX] if self.sample is None else self.sample
        model_mean = float(sample.mean(dtype=np.float64))
        largest = sample.max() if self.sample is None else max(sample.max(), rows.max())
        return (model_mean, float(largest)) if 1e-37 < model_mean < 1e37 else (0.0, 0.0)


def _group_means(groups: Vector) -> NDArray[np.float64]:
    """Return the mean over the last of three axes. `einsum` is several times faster at this than `mean`."""
    sums: Vector = np.einsum("ijk->ij", groups)
    return sums.astype(np.float64) / groups.shape[2]


def lower_bound_factor(betas: tuple[Any, Any], steps: Any) -> Any:
    """Return the factor c for which v >= c m^2 limits each step m' / sqrt(v') to STEP_MAX learning rates.

    m' = m / (1 - beta1^steps) and v' = v / (1 - beta2^steps) are Adam's bias-corrected moments. `steps` is at least 1.
    The arguments may be tensors.
    """
    return (1 - betas[1] ** steps) / (STEP_MAX * (1 - betas[0] ** steps)) ** 2
