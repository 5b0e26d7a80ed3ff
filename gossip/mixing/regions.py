"""Chooses the region of a large model that a node averages with a peer next.

Scoring all blocks for each offer would take too long, and an offer can address only SLICE_BLOCKS consecutive blocks.
Visiting the regions in turn would be wasteful, because some gain little from averaging: most rows of an embedding
hardly move. So a region is drawn with a probability proportional to its total drift, weighted as in rule/candidates.py.

A region whose drift grows at rate g, and which is drawn with frequency f, has a drift of about g / f. Drawing in
proportion to drift therefore makes f proportional to sqrt(g), which minimises the total drift of the model.
"""

from __future__ import annotations

import numpy as np

from gossip.codec.interface import Vector
from gossip.codec.offer import SLICE_BLOCKS
from gossip.rule.candidates import GRADIENT_WEIGHT_MIN


class Regions:
    """Divides a model's blocks into consecutive regions of equal size, each small enough for one offer to address."""

    def __init__(self, blocks: int, seed: int) -> None:
        count = -(-blocks // SLICE_BLOCKS)
        self._edges = np.arange(count + 1) * blocks // count
        self._drift = np.zeros(count)  # for each region, the sum of its blocks' drift
        self._weighted_drift = np.zeros(count)  # the same sum, weighted by the root of each block's second moments
        self._last_region = 0
        self._rng = np.random.default_rng(seed)

    def draw(self, surveyed: slice, drift: Vector, squares: Vector) -> slice:
        """Draw the region for the next offer.

        Args:
            surveyed: The blocks whose drift has just been measured.
            drift: float32[blocks], the squared distance that each block has moved since it was last averaged; -1 if the
                block is not finite.
            squares: float32[blocks], the sum of Adam's second moments in each block; 0 if there are none.

        Returns:
            The span of the region's blocks. If no region has drifted, the first region in `surveyed` is chosen.
        """
        first, last = self._edges.searchsorted([surveyed.start, surveyed.stop - 1], side="right") - 1
        # Update the sums of the surveyed regions, and of the last drawn region, whose blocks may have been averaged.
        for region in {self._last_region, *range(first, last + 1)}:
            span = self._span(region)
            region_drift = np.maximum(drift[span], 0.0, dtype=np.float64)
            self._drift[region] = region_drift.sum()
            self._weighted_drift[region] = (region_drift * np.sqrt(np.nan_to_num(squares[span]).clip(0))).sum()
        # Add a little unweighted drift, so that tensors without second moments are chosen too.
        weights = _normalised(self._weighted_drift) + GRADIENT_WEIGHT_MIN * _normalised(self._drift)
        self._last_region = self._rng.choice(weights.size, p=_normalised(weights)) if weights.any() else first
        return self._span(self._last_region)

    def _span(self, region: int) -> slice:
        return slice(int(self._edges[region]), int(self._edges[region + 1]))


def _normalised(values: np.ndarray) -> np.ndarray:
    """Scale non-negative values to a sum of 1, unless all are 0."""
    return values / (float(values.sum()) or 1.0)
