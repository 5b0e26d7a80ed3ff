"""Chooses the region of a large model from which an offer takes its blocks.

Scoring all blocks for each offer would take too long, and an offer can address only SLICE_BLOCKS consecutive blocks.
Yet the parts of a model differ widely in how much they gain from averaging: most rows of an embedding hardly move. So a
region is drawn in proportion to the sum of its blocks' drift, weighted as in rule/candidates.py. Drift grows while a
region waits, so its frequency is proportional to the square root of that growth rate, which minimises the total drift.
"""

from __future__ import annotations

import numpy as np

from gossip.codec.interface import Vector
from gossip.codec.offer import SLICE_BLOCKS
from gossip.rule.candidates import WEIGHT_MIN


class Regions:
    """Divides a model's blocks into consecutive regions of equal size, each small enough for one offer to address."""

    def __init__(self, blocks: int, seed: int) -> None:
        count = -(-blocks // SLICE_BLOCKS)
        self._edges = np.arange(count + 1) * blocks // count
        self._drift = np.zeros(count)  # the sum over each region's blocks
        self._weighted_drift = np.zeros(count)
        self._last_region = 0
        self._rng = np.random.default_rng(seed)

    def draw(self, surveyed: slice, drift: Vector, squares: Vector) -> slice:
        """Draw the region for the next offer.

        Args:
            surveyed: The blocks whose drift has just been measured.
            drift: float32[blocks], the squared distance that each has moved since its last exchange; -1 if not finite.
            squares: float32[blocks], the sum of each one's second moments; 0 without any.

        Returns:
            The blocks of a region that has drifted, or else of one that was surveyed.
        """
        first, last = self._edges.searchsorted([surveyed.start, surveyed.stop - 1], side="right") - 1
        for region in {self._last_region, *range(first, last + 1)}:
            span = self._span(region)
            region_drift = np.maximum(drift[span], 0.0, dtype=np.float64)
            self._drift[region] = region_drift.sum()
            self._weighted_drift[region] = (region_drift * np.sqrt(np.nan_to_num(squares[span]).clip(0))).sum()
        # Plain drift counts a little, for tensors that Adam does not train.
        weights = _normalised(self._weighted_drift) + WEIGHT_MIN * _normalised(self._drift)
        self._last_region = self._rng.choice(weights.size, p=_normalised(weights)) if weights.any() else first
        return self._span(self._last_region)

    def _span(self, region: int) -> slice:
        return slice(int(self._edges[region]), int(self._edges[region + 1]))


def _normalised(values: np.ndarray) -> np.ndarray:
    """Scale non-negative values to a sum of 1, unless all are 0."""
    return values / (float(values.sum()) or 1.0)
