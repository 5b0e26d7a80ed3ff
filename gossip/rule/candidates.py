"""What averaging a block with a peer is worth, for each unit of its drift.

A difference d between two models raises the loss by about d^2 times the curvature, which is in proportion to the
gradient's mean square v. At a given number of exchanges the sum of these losses is least if each block is averaged as
often as the root of its v says. SGD's drift grows with v, and so does that by itself. Adam's does not, since it
divides each step by that root.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.rule.layout import Floats

# Two members that averaged a block last with each other differ only by their drift since then. Others differ by about
# three times as much: by their drift, and by what their last exchanges have left.
SAME_PEER = 0.3
WEIGHT_MIN = 0.03  # as a share of the mean, so that every block has its turn


class Candidates(NamedTuple):
    """The n blocks from which an offer is chosen."""

    squares: Floats  # float32[n], the sum of Adam's second moments; 0 with other optimizers, and for running statistics
    is_same_peer: NDArray[np.bool_]  # last averaged with the peer that will get the offer

    def weights(self) -> Floats:
        """float32[n], above 0."""
        weights = np.where(self.is_same_peer, np.float32(SAME_PEER), np.float32(1))
        if (is_known := (self.squares > 0) & (self.squares < np.inf)).any():
            sizes = np.sqrt(self.squares[is_known])
            weights[is_known] *= np.maximum(sizes / sizes.mean(), WEIGHT_MIN)
        return weights
