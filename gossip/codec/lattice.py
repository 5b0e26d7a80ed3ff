"""The default codec, which rounds each value to a lattice and sends only the lowest bits of the lattice index.

The receiver restores the high bits by choosing the matching lattice point that is nearest to its own value.

The arithmetic is in kernels/exchange.py, and the wire formats are in offer.py and answer.py.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.answer import Answer, decode_answer, encode_answer
from gossip.codec.body import Encoded
from gossip.codec.interface import Applied, Blocks, Codec, Coder, Mask, Vector
from gossip.codec.momentum import BlockMoments
from gossip.codec.offer import Offer, OfferRecord, decode_offer, encode_offer, offer_blocks_max
from gossip.codec.unreadable_blocks import COPY_REQUEST_CODE, UnreadableBlocks
from gossip.kernels import exchange, syndromes
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import DRIFT_MULTIPLE, INITIAL_RANGE, RANGE_MAX, RANGES, range_codes
from gossip.swarm.protocol.interface.messages import COMPACT_BITS, DEFAULT_CODEC

# A compact offer (offer.py) that sends 3 bits per value is decodable only if the nodes' values differ by less than
# about 0.7 times the range. Its ranges are multiplied by this factor to compensate.
COMPACT_RANGE_FACTOR = np.float32(2**0.5)
# The rms difference, as a share of the range, at which a block's largest difference exceeds the range.
FAILURE_RANGE_FRACTION = 0.25
MEDIAN_SAMPLE_BLOCKS = 1 << 14  # the median range is taken over at most this many evenly spaced blocks


@dataclass(frozen=True)
class Lattice(Codec):
    """The default codec. Offers take 3, 4 or 8 bits per parameter, as configured, and answers take fewer."""

    name = DEFAULT_CODEC

    def coder(self, ref: Vector, seed: int) -> LatticeCoder:
        return LatticeCoder(ref)


LATTICE = Lattice()


class LatticeCoder(Coder):
    """One node's state of the lattice codec.

    Attributes:
        ranges: float32[blocks], 0 for a block that has never moved.
        median: The median of the non-zero ranges, or 0 while it is unknown.
    """

    def __init__(self, ref: Vector, blocks: int = 0, rows_of: Callable[[Blocks], Blocks] = np.asarray) -> None:
        """Create the coder. `ref` holds each parameter's value after its last exchange.

        If x and ref hold only part of the model, pass the model's number of `blocks`, and a function `rows_of` that
        maps block indices to their row indices in x.
        """
        self._ref = ref
        self._rows_of = rows_of
        self.ranges = np.zeros(blocks or ref.size // BLOCK, np.float32)
        self.median = 0.0
        self._unreadable = UnreadableBlocks(self.ranges.size)

    blocks_max = staticmethod(offer_blocks_max)
    encode_answer = staticmethod(encode_answer)
    decode_answer = staticmethod(decode_answer)

    def encode_offer(self, offer: Offer) -> Encoded:
        return encode_offer(offer, self.ranges.size)

    def decode_offer(self, body: bytes, closed: Mask | None = None) -> Offer:
        """Decode a peer's offer. `closed` marks the frozen blocks, which must not be offered."""
        return decode_offer(body, self.ranges.size, closed)

    def measure(self, x: Vector, drift: Vector, blocks: Blocks) -> None:
        exchange.measure(x, self._ref, self._rows_of(blocks), self.ranges, drift, blocks)

    def on_surveyed(self) -> None:
        """Update the median range, after `measure` has covered every block."""
        sampled_ranges = self.ranges[:: -(-self.ranges.size // MEDIAN_SAMPLE_BLOCKS)]
        nonzero_ranges = sampled_ranges[sampled_ranges > 0.0]
        middle = nonzero_ranges.size // 2
        nonzero_ranges.partition(middle)
        self.median = float(nonzero_ranges[middle]) if nonzero_ranges.size else INITIAL_RANGE
        self.needs_survey = False

    def lost_blocks(self) -> NDArray[np.int64]:
        return self._unreadable.blocks()

    def offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> Offer:
        return self._offer(x, blocks, self.ranges[blocks], bits, momentum)

    def compact_offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> Offer:
        if bits not in COMPACT_BITS:
            return self.offer(x, blocks, bits, momentum)
        # COMPACT_BITS[0] is the lowest width, 4 bits, of which a compact offer sends 3.
        ranges = self.ranges[blocks] * COMPACT_RANGE_FACTOR if bits == COMPACT_BITS[0] else self.ranges[blocks]
        return replace(self._offer(x, blocks, ranges, bits, momentum), is_compact=True)

    def _offer(self, x: Vector, blocks: Blocks, ranges: Vector, bits: int, momentum: BlockMoments | None) -> Offer:
        codes = np.empty(blocks.size, np.uint8)
        checks = np.empty(blocks.size, np.uint16)
        symbols = np.empty(blocks.size * BLOCK, np.uint8)
        positions = np.arange(blocks.size, dtype=np.int32)
        exchange.encode(x, self._rows_of(blocks), ranges, bits, positions, codes, checks, symbols)
        if (lost := self.lost_blocks()).size:
            codes[np.isin(blocks, lost)] = COPY_REQUEST_CODE
        return Offer(blocks, codes, checks, symbols, momentum, bits)

    def respond(self, x: Vector, offer: Offer, unmoved: Mask) -> Applied:
        n = offer.blocks.size
        ranges_before = self.ranges.take(offer.blocks)
        levels = np.empty(n * BLOCK, np.int8)
        codes = np.empty(n, np.uint8)
        failed = np.empty(n, np.bool_)
        rows = self._rows_of(offer.blocks)
        checks = offer.checks
        symbols = offer.symbols
        if offer.syndromes is not None:
            checks = checks.copy()
            symbols = symbols.copy()
            syndromes.restore(x, rows, offer.bits, offer.range_codes, offer.syndromes, checks, symbols)
        sums = exchange.answer(
            x, self._ref, rows, self.ranges, self.median, offer.bits,
            offer.blocks, offer.range_codes, checks, symbols, unmoved, levels, codes, failed, offer.is_compact,
        )  # fmt: skip
        scales = displacement(offer.range_codes, offer.bits, 1)
        return Applied(levels.reshape(n, BLOCK), scales, failed, (ranges_before, codes), *sums)._replace(
            failure_levels=FAILURE_RANGE_FRACTION * 2**offer.bits
        )

    def answer(self, x: Vector, offer: Offer, applied: Applied, momentum: BlockMoments | None, peer: bytes) -> Answer:
        self._unreadable.on_decoded_by(offer.blocks[~applied.failed] if applied.failures else offer.blocks, peer)
        _, codes = applied.context
        copies = self._unreadable.copies(x, self._rows_of(offer.blocks), offer)
        return Answer(codes, applied.failed, applied.levels.ravel(), momentum, copies, offer.bits, offer.is_compact)

    def apply(self, x: Vector, offered: OfferRecord, answer: Answer) -> Applied:
        ranges_before = self.ranges.take(offered.blocks)
        levels = answer.levels.copy()
        sums = exchange.apply(
            x, self._ref, self._rows_of(offered.blocks), self.ranges, self.median or INITIAL_RANGE, offered.bits,
            offered.blocks, offered.range_codes, levels, answer.range_codes, answer.failed,
        )  # fmt: skip
        scales = displacement(offered.range_codes, offered.bits, -1)
        return Applied(levels.reshape(-1, BLOCK), scales, answer.failed, (ranges_before, None), *sums)._replace(
            failure_levels=FAILURE_RANGE_FRACTION * 2**offered.bits
        )

    def on_followed(self, blocks: Blocks, applied: Applied, share: float) -> None:
        """Record that the caller has accepted the fraction `share` of an update."""
        ranges_before, _ = applied.context
        if share < 1.0:  # scale back the ranges' growth too, since wider ranges let the peer send larger updates
            self.ranges[blocks] = ranges_before + np.float32(share) * (self.ranges[blocks] - ranges_before)

    def finish(self, x: Vector, offered: OfferRecord, answer: Answer, peer: bytes, is_trusted: bool) -> tuple[int, ...]:
        # Fast path if no block has failed. A block whose replacement we requested counts as failed, so there is nothing
        # to replace either.
        if not np.count_nonzero(answer.failed):
            self._unreadable.on_failed(offered.blocks[:0], peer)  # registers a new peer
            self._unreadable.on_decoded_by(offered.blocks, peer)
            return ()
        blocks = offered.blocks
        is_requested = offered.range_codes == COPY_REQUEST_CODE
        failed = answer.failed
        replaced_blocks = []
        if answer.copies is not None and is_trusted:
            rows = self._rows_of(blocks)
            positions = self._unreadable.take(x, self._ref, rows, blocks, answer, np.flatnonzero(is_requested))
            self.ranges[blocks[positions]] = RANGES[answer.range_codes[positions]]
            replaced_blocks = blocks[positions].tolist()
            failed = failed.copy()
            failed[positions] = False
        self._unreadable.on_failed(blocks[failed & ~is_requested], peer)
        self._unreadable.on_decoded_by(blocks[~failed], peer)
        # A block that was requested but not replaced is offered normally again.
        self._unreadable.reset_failures(blocks[is_requested])
        return tuple(replaced_blocks)

    def allow(self, blocks: Blocks, distances: Vector) -> None:
        """Widen the blocks' ranges, so that they cover peers whose values differ by `distances` (rms)."""
        self.ranges[blocks] = np.fmax(self.ranges[blocks], np.minimum(DRIFT_MULTIPLE * distances, RANGE_MAX))

    def range_codes(self, blocks: slice) -> NDArray[np.uint8]:
        codes = super().range_codes(blocks)
        range_codes(self.ranges[blocks], codes)
        return codes

    def on_loaded(self, blocks: slice, range_codes: NDArray[np.uint8]) -> None:
        self.ranges[blocks] = np.where(range_codes > 0, RANGES[range_codes], 0.0)
        self._unreadable.reset_failures(blocks)
        self.median = 0.0
        self.needs_survey = True

    def arrays(self) -> dict[str, NDArray[Any]]:
        return {"ranges": self.ranges}

    def counters(self) -> dict[str, float]:
        return {"range_median": self.median}

    def restore_counters(self, counters: Mapping[str, float]) -> None:
        self.median = counters["range_median"]
        self.needs_survey = self.median == 0.0


def displacement(codes: NDArray[np.uint8], bits: int, sign: int) -> Vector:
    """Return the value of one level in each block, float32[n].

    `codes` are the offer's range codes. `sign` is 1 for the responder, and -1 for the offerer.
    """
    return (RANGES.take(codes) * (sign / 2.0**bits)).astype(np.float32)
