"""What averaging a block with a peer is worth, for each unit of its drift.

A difference d between two models raises the loss by about d^2 times the curvature, which is in proportion to the
gradient's mean square v. At a given number of exchanges the sum of these losses is least if each block is averaged as
often as the root of its v says. Drift alone does not show that: Adam divides each step by that root, and SGD soon stops
moving in steep directions. Running statistics drift most of all, but hardly affect the steps.

It is worth most with the peer that is next in the cycle of our partners (protocol/exchanging/partners.py). That peer
has probably waited as long as we have, and it has not yet got what our last exchange of the block brought.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.protocol.interface.events import Turn
from gossip.rule.layout import Floats

# Two members that averaged a block last with each other differ only by their drift since then. Others differ by about
# three times as much: by their drift, and by what their last exchanges have left.
SAME_PEER = 0.3
OUT_OF_TURN_MIN = 0.03  # so that a block whose next partner is slow takes another one in the end
STATISTICS_WEIGHT = 0.01
WEIGHT_MIN = 0.03  # as a share of the mean, so that every block has its turn


def tag_of(peer: bytes) -> int:
    """An int32 that stands for a peer's key."""
    return zlib.crc32(peer) >> 1


class Candidates(NamedTuple):
    """The n blocks from which an offer is chosen."""

    squares: Floats  # float32[n], the sum of Adam's second moments, or of the squared momentum; 0 without either
    is_same_peer: NDArray[np.bool_]  # last averaged with the peer that will get the offer
    is_turn: NDArray[np.bool_]  # that peer is the block's next partner, and we are the side that offers it
    out_of_turn: float = 1.0  # the weight of the other blocks
    has_statistics: NDArray[np.bool_] | np.bool_ = np.False_  # of a batch normalisation

    @classmethod
    def of(
        cls,
        span: slice,
        squares: Floats,
        last_partners: NDArray[np.int32],
        share: float,
        peer: bytes,
        turn: Turn | None,
    ) -> Candidates:
        """Describe some blocks of the model, for an offer.

        Args:
            among: Which blocks.
            squares: As in this class.
            last: int32[n], the tag of each one's last partner.
            share: Of the model, that the offer will hold.
            peer: The key of the one that will get it.
            turn: That peer's place in the cycle of partners; None if there is no cycle.
        """
        is_same_peer = last_partners == tag_of(peer)
        if turn is None:
            return cls(squares, is_same_peer, np.ones(last_partners.size, np.bool_))
        pair, side = np.divmod(np.arange(span.start, span.stop, dtype=np.int32), 2)
        next_positions = pair % len(turn.cycle)  # for blocks whose last partner is not in the cycle
        for position, key in enumerate(turn.cycle):
            next_positions[last_partners == tag_of(key)] = (position + 1) % len(turn.cycle)
        # Each side offers every second block. Otherwise both would often send the same one at the same time.
        is_turn = (next_positions == turn.place) & (side == turn.is_first)
        # An offer that takes most of the blocks whose turn it is could not choose among them by drift.
        share_of_due_blocks = share * 2 * len(turn.cycle)
        return cls(squares, is_same_peer, is_turn, min(1.0, max(OUT_OF_TURN_MIN, share_of_due_blocks**2 / 2)))

    def weights(self) -> Floats:
        """float32[n], above 0."""
        weights = np.where(self.is_turn, np.float32(1), np.float32(self.out_of_turn))
        weights[self.is_same_peer] *= SAME_PEER
        weights[self.has_statistics] *= STATISTICS_WEIGHT
        if (has_gradient := (self.squares > 0) & (self.squares < np.inf) & ~self.has_statistics).any():
            gradient_norms = np.sqrt(self.squares[has_gradient])
            weights[has_gradient] *= np.maximum(gradient_norms / gradient_norms.mean(), WEIGHT_MIN)
        return weights
