"""Finds blocks of the model that no peer can decode any more, and replaces them with a peer's values.

While a node trains alone, a block can move further from the peers' values than the widest range that they accept. Every
exchange of the block then fails, and a single such block can ruin the node's accuracy. A block counts as *lost* once
LOST_AFTER_FAILURES different peers in a row have failed to decode it. The next offer then requests the peer's values,
and the answer contains them in 8 bits.

A successful exchange resets the block's count of failures, but the same peer cannot reset it twice in a row. Otherwise
two nodes with the same diverged values would keep resetting each other's count.

Failures count only in exchanges that this node started, because it chose those peers itself. Each peer counts once, so
a single malicious peer cannot make a block lost. In a swarm of two, no block is ever lost; the two nodes instead widen
their ranges until decoding succeeds.

One answer can at most double the magnitude that a block may take. A larger copy is refused, but the next copy may be
twice as large again. A slow node needs this: its weights lag behind while the swarm's grow, so every honest copy is too
large at first. A liar gains nothing, since it could have doubled the block itself with the same answer.
"""

import numpy as np
from numpy.typing import NDArray

from gossip.codec.answer import Answer, Copies
from gossip.codec.fragment import quantised
from gossip.codec.offer import REQUESTED_COPIES_MAX, Offer
from gossip.kernels import absmax
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX

LOST_AFTER_FAILURES = 3
COPY_REQUEST_CODE = 0  # in an offer, this range code requests the peer's values of the block
# A copy's largest magnitude may be this multiple of our block's, times the same factor for each copy that was refused
# as too large since the block was last mixed. The limit bounds the harm that a malicious peer can do.
GROWTH_MAX = 2.0
_PEER_BITS = 16  # one bit per peer; the 17th peer shares the first one's bit, and so on


class UnreadableBlocks:
    """Tracks which peers could not decode each block since it was last mixed, with one bit per peer."""

    def __init__(self, n_blocks: int) -> None:
        self._failed_by = np.zeros(n_blocks, np.uint16)
        self._refused_copies = np.zeros(n_blocks, np.uint8)  # the number of copies that were too large
        self._cleared_by = np.full(n_blocks, -1, np.int32)  # key prefix of the peer that last cleared the failures
        self._may_have_lost_blocks = False  # saves a search of the whole model
        self._peers: dict[bytes, int] = {}  # peer's key -> index that selects its bit, in order of first use

    def on_decoded_by(self, blocks: NDArray[np.int32], peer: bytes) -> None:
        """Record that these blocks were mixed successfully with `peer`."""
        failed_blocks = blocks.compress(self._failed_by.take(blocks) | self._refused_copies.take(blocks))
        if failed_blocks.size:
            peer_prefix = int.from_bytes(peer[:3])
            cleared_blocks = failed_blocks[self._cleared_by[failed_blocks] != peer_prefix]
            self.reset_failures(cleared_blocks)
            self._refused_copies[cleared_blocks] = 0
            self._cleared_by[failed_blocks] = peer_prefix

    def reset_failures(self, blocks: NDArray[np.int32] | slice) -> None:
        """Mark these blocks as readable again, for example after another node's values have replaced them."""
        self._failed_by[blocks] = 0

    def on_failed(self, blocks: NDArray[np.int32], peer: bytes) -> None:
        """Record that `peer` could not read these blocks, in an exchange that we started."""
        peer_index = self._peers.setdefault(peer, len(self._peers))
        self._failed_by[blocks] |= np.uint16(1 << peer_index % _PEER_BITS)
        self._may_have_lost_blocks |= bool(blocks.size and self._is_lost(blocks).any())

    def _is_lost(self, blocks: NDArray[np.int32] | slice) -> NDArray[np.bool_]:
        return np.bitwise_count(self._failed_by[blocks]) >= LOST_AFTER_FAILURES

    def blocks(self) -> NDArray[np.int64]:
        """Return the lost blocks to ask for in the next offer: int64[at most REQUESTED_COPIES_MAX], ascending."""
        lost = self._is_lost(slice(None if self._may_have_lost_blocks else 0)).nonzero()[0]
        self._may_have_lost_blocks = bool(lost.size)
        return lost[:REQUESTED_COPIES_MAX]

    def copies(self, x: NDArray[np.float32], rows: NDArray[np.int32], offer: Offer) -> Copies | None:
        """Return our values of the blocks that a peer's offer asks for; None if it asks for none.

        A block's peak (largest magnitude) is 0 if our values are unusable: the block is lost here too, or not finite.
        `rows` holds the row indices in x of the offer's blocks.
        """
        if COPY_REQUEST_CODE not in offer.range_codes.tobytes():
            return None
        requested = offer.range_codes == COPY_REQUEST_CODE
        peaks, levels = quantised(x.reshape(-1, BLOCK)[rows[requested]].ravel())
        is_usable = (peaks <= MAGNITUDE_MAX) & ~self._is_lost(offer.blocks[requested])
        return Copies(np.where(is_usable, peaks, np.float32(0)), levels * np.repeat(is_usable, BLOCK))

    def take(
        self,
        x: NDArray[np.float32],
        ref: NDArray[np.float32],
        rows: NDArray[np.int32],
        blocks: NDArray[np.int32],
        answer: Answer,
        requested: NDArray[np.int64],
    ) -> NDArray[np.int64]:
        """Replace lost blocks by the values in the peer's answer, in place.

        A block is left unchanged if it is no longer lost, or if the peer sent no values or too large ones.

        Args:
            x: The parameters.
            ref: The parameters as of their last exchange.
            rows: The row indices in x of the offered blocks.
            blocks: The offered blocks.
            answer: The peer's answer.
            requested: The positions in `blocks` of the blocks that we requested.

        Returns:
            The positions in `blocks` of the replaced blocks.
        """
        copies = answer.copies
        assert copies is not None
        own_peaks, _ = quantised(x.reshape(-1, BLOCK)[rows[requested]].ravel())
        wanted = blocks[requested]
        is_usable = (copies.peaks > 0) & self._is_lost(wanted)
        peaks_max = own_peaks * GROWTH_MAX ** (1.0 + self._refused_copies[wanted])
        is_accepted = is_usable & (copies.peaks <= peaks_max)
        self._refused_copies[wanted[is_usable]] += 1
        self._refused_copies[wanted[is_accepted]] = 0
        positions = requested[is_accepted]
        values = np.empty(copies.levels.size, np.float32)
        absmax.dequantise(copies.peaks, copies.levels, values)
        for vector in (x, ref):
            vector.reshape(-1, BLOCK)[rows[positions]] = values.reshape(-1, BLOCK)[is_accepted]
        return positions
