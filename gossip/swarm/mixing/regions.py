"""Chooses the region of a large model that a node averages with a peer next.

Scoring all blocks for each offer would take too long, and an offer can address only SLICE_BLOCKS consecutive blocks.
Visiting the regions in turn would be wasteful, because some gain little from averaging: most rows of an embedding
hardly move. So a region is drawn with a probability proportional to its total drift, weighted as in rule/candidates.py.

A region whose drift grows at rate g, and which is drawn with frequency f, has a drift of about g / f. Drawing in
proportion to drift therefore makes f proportional to sqrt(g), which minimises the total drift of the model.
"""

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
        self._has_squares = np.zeros(count, np.bool_)
        self._last_region = 0
        self._rng = np.random.default_rng(seed)

    def update(self, span: slice, drift: Vector, squares: Vector) -> None:
        """Add up the regions in which the drift of the blocks in `span` has changed.

        Args:
            span: The blocks whose drift has just been measured.
            drift: float32[blocks], the squared distance that each block has moved since it was last averaged; -1 if the
                block is not finite.
            squares: float32[blocks], the sum of Adam's second moments in each block; 0 where that is unknown.
        """
        for region in range(self._region_of(span.start), self._region_of(span.stop - 1) + 1):
            blocks = self._span(region)
            region_drift = np.maximum(drift[blocks], 0.0, dtype=np.float64)
            norms = np.sqrt(np.fmin(np.fmax(squares[blocks], 0.0), np.finfo(np.float32).max))
            self._drift[region] = region_drift.sum()
            self._weighted_drift[region] = (region_drift * norms).sum()
            self._has_squares[region] = norms.any()

    def draw(self, default_block: int, drift: Vector, squares: Vector) -> slice:
        """Return the span of the region for the next offer; that of `default_block` if none has drifted."""
        self.update(self._span(self._last_region), drift, squares)  # its blocks may have been averaged
        # Add some unweighted drift, so that tensors without known second moments are chosen too.
        plain_weights = np.where(self._has_squares, GRADIENT_WEIGHT_MIN, 1.0) * _normalised(self._drift)
        weights = _normalised(self._weighted_drift) + plain_weights
        if weights.any():
            self._last_region = self._rng.choice(weights.size, p=_normalised(weights))
        else:
            self._last_region = self._region_of(default_block)
        return self._span(self._last_region)

    def _region_of(self, block: int) -> int:
        return int(self._edges.searchsorted(block, side="right")) - 1

    def _span(self, region: int) -> slice:
        return slice(int(self._edges[region]), int(self._edges[region + 1]))


def _normalised(values: np.ndarray) -> np.ndarray:
    """Scale non-negative values to a sum of 1, unless all are 0."""
    return values / (float(values.sum()) or 1.0)
