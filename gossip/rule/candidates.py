"""Weights the blocks of a model by how useful it is to average them with a given peer.

A node multiplies each block's drift by its weight, and sends the highest-scoring blocks to the peer in an offer.

A difference d between two models raises the loss by about d^2 times the curvature, which is proportional to the
gradient's mean square v. For a fixed amount of communication, the total loss is lowest if each block is averaged with a
frequency proportional to sqrt(v). Drift alone does not reflect v: Adam divides each step by sqrt(v), and SGD soon stops
moving in steep directions. Running statistics have the largest drift, but hardly affect training.

Each block is averaged with this node's partners in a fixed cyclic order (protocol/exchanging/partners.py). The next
partner in the cycle is the most useful: its copy of the block has probably drifted for as long as our copy, and does
not yet include the result of our last averaging.
"""

import zlib
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.rule.layout import Floats
from gossip.swarm.protocol.interface.events import Turn

# Lowest weight of a block whose next partner is a different peer. It is above 0, so that the block does not wait
# forever for a slow partner.
OUT_OF_TURN_WEIGHT_MIN = 0.03
STATISTICS_WEIGHT = 0.01  # weight of blocks with running statistics
GRADIENT_WEIGHT_MIN = 0.03  # lower bound on sqrt(v) / mean(sqrt(v)), so that every block is offered eventually


def peer_tag(peer: bytes) -> int:
    """Return a non-negative int32 hash of a peer's key."""
    return zlib.crc32(peer) >> 1


class Candidates(NamedTuple):
    """The n blocks from which an offer is chosen."""

    squares: Floats  # float32[n], the sum of Adam's second moments, or of the squared momentum; 0 without either
    is_same_peer: NDArray[np.bool_]  # the block was last averaged with the peer that will get the offer
    is_turn: NDArray[np.bool_]  # that peer is the block's next partner, and we are the side that offers it
    out_of_turn_weight: float = 1.0  # the weight of the blocks for which `is_turn` is false
    has_statistics: NDArray[np.bool_] | np.bool_ = np.False_  # the block holds running statistics

    @classmethod
    def of(
        cls,
        span: slice,
        squares: Floats,
        last_partners: NDArray[np.int32],
        share: float,
        peer: bytes,
        turn: Turn | None,
        run: int = 1,
    ) -> Candidates:
        """Describe the blocks from which an offer is chosen.

        Args:
            span: The range of block indices.
            squares: float32[n], each block's sum of second moments or of squared momentum.
            last_partners: int32[n], the tag of each block's last partner.
            share: The share of the model that the offer will hold.
            peer: The partner's key.
            turn: The partner's position in the cycle of partners; None if there is no cycle.
            run: How many consecutive blocks have the same turn.
        """
        is_same_peer = last_partners == peer_tag(peer)
        if turn is None:
            return cls(squares, is_same_peer, np.ones(last_partners.size, np.bool_))
        pair_index, parity = np.divmod(np.arange(span.start, span.stop, dtype=np.int32) // run, 2)
        next_positions = pair_index % len(turn.cycle)  # for blocks whose last partner is not in the cycle
        for position, key in enumerate(turn.cycle):
            next_positions[last_partners == peer_tag(key)] = (position + 1) % len(turn.cycle)
        # Each side offers every second run. Otherwise both would often send the same block at the same time.
        is_turn = (next_positions == turn.peer_index) & (parity == turn.is_first)
        # A large offer would take nearly all blocks for which `is_turn` is true, whatever their drift. So the larger
        # the offer, the higher the weight of the other blocks, which lets those with a large drift be chosen instead.
        share_of_due_blocks = share * 2 * len(turn.cycle)
        return cls(squares, is_same_peer, is_turn, min(1.0, max(OUT_OF_TURN_WEIGHT_MIN, share_of_due_blocks**2 / 2)))

    def weights(self) -> Floats:
        """Return each block's weight: float32[n], all positive."""
        weights = np.where(self.is_turn, np.float32(1), np.float32(self.out_of_turn_weight))
        weights[self.has_statistics] *= STATISTICS_WEIGHT
        has_gradient = (self.squares > 0) & (self.squares < np.inf) & ~self.has_statistics
        if has_gradient.any():
            gradient_norms = np.sqrt(self.squares[has_gradient])
            weights[has_gradient] *= np.maximum(gradient_norms / gradient_norms.mean(), GRADIENT_WEIGHT_MIN)
        return weights
