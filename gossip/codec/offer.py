"""Encodes an offer, the first half of an exchange: blocks of a node's parameters, to be averaged with a peer's.

Each value is sent as a *symbol*, the lowest bits of its quantised value (lattice.py). The partner, called the
*responder*, replies with an answer (answer.py).

A block takes 131 bytes at 4 bits per parameter, and up to 65 more with momentum. A bitmap with one bit for each block
of the model says which blocks are offered. The decoder infers the bits per parameter from the length of the symbols.

A *compact* offer omits the highest bit of each symbol. Instead it sends 32 parity bits for each block, called a
*syndrome* (kernels/syndromes.py), and its answer is Huffman-coded. That saves a fifth of the bytes, but takes more CPU
time. A zero-length field after the checksums tells the decoder that the offer is compact.

An offer is a single message body of at most 1 MiB. To average more of a large model, a node starts several independent
exchanges. So nothing has to be reassembled, and a lost message affects only its own blocks.
"""

from dataclasses import dataclass

import numpy as np

from gossip.codec.bits import (
    bytes_for_bits,
    pack_bits,
    pack_symbols,
    take_array,
    take_bits,
    take_range_codes,
    take_symbols,
)
from gossip.codec.body import Encoded, Part, Reader, join, malformed
from gossip.codec.momentum import MOMENTUM_BLOCK_BYTES, BlockMoments, momentum_parts, take_momentum
from gossip.kernels import syndromes
from gossip.kernels.blocks import BLOCK
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, COMPACT_BITS

# The largest model whose offers have a bitmap of all blocks: 268 million parameters, for which the bitmap takes 128
# KiB.
MODEL_BLOCKS_MAX = 1 << 20
# In a larger model, an offer holds its first block's index and a bitmap of this many blocks from there.
SLICE_BLOCKS = 1 << 15
# 64 bytes are reserved for the parts' lengths and the momentum's random seed.
BYTES_FOR_BLOCKS = BODY_BYTES_MAX - bytes_for_bits(MODEL_BLOCKS_MAX) - 64
# Maximum number of undecodable blocks (unreadable_blocks.py) for which one offer may request the peer's values. They
# take 16 kB of the answer.
REQUESTED_COPIES_MAX = 64
BITS = (3, 4, 8)  # the supported numbers of bits per parameter


def offer_blocks_max(bits: int, with_momentum: bool) -> int:
    """Return how many blocks fit into one offer and its answer: 7,003 at 4 bits, or 4,680 with momentum."""
    # Besides its symbols, each block takes 3 bytes: a range code and a checksum.
    return BYTES_FOR_BLOCKS // (BLOCK * bits // 8 + 3 + (MOMENTUM_BLOCK_BYTES if with_momentum else 0))


@dataclass(frozen=True, slots=True)
class OfferRecord:
    """The record that a node keeps of its offer until the answer arrives."""

    blocks: np.ndarray  # int32[n]
    range_codes: np.ndarray  # uint8[n]
    bits: int
    with_momentum: bool
    is_compact: bool = False

    @property
    def requested_copies(self) -> int:
        """The number of blocks for which the offer requests the peer's values."""
        return self.range_codes.tobytes().count(0)  # range code 0 marks a request


@dataclass(frozen=True, slots=True)
class Offer:
    """The offerer's blocks as lattice symbols, which the responder decodes relative to its own values."""

    blocks: np.ndarray  # int32[n], strictly ascending, 1 <= n <= offer_blocks_max
    range_codes: np.ndarray  # uint8[n], 0..RANGE_CODE_MAX; 0 requests the responder's values, see `Copies`
    checks: np.ndarray  # uint16[n], a checksum for each block
    symbols: np.ndarray  # uint8[n * BLOCK], below 2^bits
    momentum: BlockMoments | None = None  # the offerer's optimizer moments; sending them asks for the responder's
    bits: int = 4  # per parameter, one of BITS or of COMPACT_BITS
    is_compact: bool = False
    # uint32[n]. Only a decoded compact offer has syndromes, and its symbols lack their highest bit.
    syndromes: np.ndarray | None = None

    @property
    def offered(self) -> OfferRecord:
        return OfferRecord(self.blocks, self.range_codes, self.bits, self.momentum is not None, self.is_compact)


def blocks_part(blocks: np.ndarray, n_blocks: int) -> Part:
    """Encode the indices of the offered blocks as a bitmap. All codecs use it."""
    if n_blocks > MODEL_BLOCKS_MAX:
        first = int(blocks[0])
        return Part("block_bitmap", first.to_bytes(4, "little") + blocks_part(blocks - first, SLICE_BLOCKS).raw)
    bitmap = np.zeros(n_blocks, np.bool_)
    bitmap[blocks] = True
    return Part("block_bitmap", pack_bits(bitmap))


def take_blocks(reader: Reader, n_blocks: int, blocks_max: int, frozen: np.ndarray | None) -> np.ndarray:
    """Read the indices of 1 to `blocks_max` offered blocks. Raises PeerError, also if one is `frozen`."""
    if n_blocks > MODEL_BLOCKS_MAX:
        bits = take_bits(reader, "block_bitmap", 32 + SLICE_BLOCKS)  # the first 32 bits are the first block's index
        blocks = bits[32:].nonzero()[0] + int.from_bytes(pack_bits(bits[:32]), "little")
        if blocks.max(initial=0) >= n_blocks:
            raise malformed(f"block {blocks[-1]} offered, of {n_blocks}")
    else:
        blocks = take_bits(reader, "block_bitmap", n_blocks).nonzero()[0]
    if not 0 < blocks.size <= blocks_max:
        raise malformed(f"{blocks.size} blocks offered, expected 1 to {blocks_max}")
    if frozen is not None and np.count_nonzero(frozen[blocks]):
        raise malformed(f"block {blocks[frozen[blocks]][0]} offered, which is frozen")
    return blocks.astype(np.int32)


def encode_offer(offer: Offer, n_blocks: int) -> Encoded:
    """Encode an offer as a message body, for a model of `n_blocks` blocks."""
    return join(
        blocks_part(offer.blocks, n_blocks),
        Part("ranges", offer.range_codes.tobytes()),
        *_symbol_parts(offer),
        *momentum_parts(offer.momentum),
    )


def _symbol_parts(offer: Offer) -> tuple[Part, ...]:
    """Encode the checksums, the syndromes of a compact offer, and the symbols."""
    checks = offer.checks.copy()
    symbols = offer.symbols
    wire_bits = offer.bits
    syndrome_parts: list[Part] = []
    if offer.is_compact:
        parities = np.empty(offer.blocks.size, np.uint32)
        syndromes.compute(symbols, offer.bits, parities, checks)
        syndrome_parts = [
            Part("syndromes", raw, is_incompressible=True) for raw in (b"", parities.astype("<u4").tobytes())
        ]
        wire_bits -= 1
        symbols = symbols & np.uint8(2**wire_bits - 1)
    return (
        Part("checks", checks.astype("<u2").tobytes(), is_incompressible=True),
        *syndrome_parts,
        Part("symbols", pack_symbols(symbols, wire_bits), is_incompressible=True),
    )


def decode_offer(body: bytes, n_blocks: int, frozen: np.ndarray | None = None) -> Offer:
    """Decode a peer's offer.

    Args:
        body: The message body.
        n_blocks: The number of blocks in the model.
        frozen: bool[n_blocks], marks the frozen blocks, which must not be offered.

    Raises:
        PeerError: With the code "DECODE_FAILED", if the offer is malformed.
    """
    reader = Reader(body).expect_codec()
    blocks = take_blocks(reader, n_blocks, offer_blocks_max(BITS[0], False), frozen)
    range_codes = take_range_codes(reader, blocks.size, code_min=0)
    if (requested_copies := range_codes.tobytes().count(0)) > REQUESTED_COPIES_MAX:
        raise malformed(f"{requested_copies} block copies requested, expected at most {REQUESTED_COPIES_MAX}")
    checks = take_array(reader, "checks", blocks.size, "<u2")
    received_syndromes = None
    is_compact = reader.has_more and reader.next_part_bytes == 0
    if is_compact:
        reader.take("syndromes", 0)
        received_syndromes = take_array(reader, "syndromes", blocks.size, "<u4")
    expected = tuple(bits - 1 for bits in COMPACT_BITS) if is_compact else BITS
    wire_bits, remainder = divmod(8 * reader.next_part_bytes, blocks.size * BLOCK)
    if wire_bits not in expected or remainder:
        raise malformed(
            f"symbols: {reader.next_part_bytes} bytes for {blocks.size} blocks, expected {expected} bits each"
        )
    symbols = take_symbols(reader, "symbols", blocks.size * BLOCK, wire_bits)
    bits = wire_bits + 1 if is_compact else wire_bits
    momentum = take_momentum(reader, blocks.size)
    reader.end()
    if blocks.size > offer_blocks_max(bits, momentum is not None):
        raise malformed(f"{blocks.size} blocks offered: their answer would not fit into a body")
    return Offer(blocks, range_codes, checks, symbols, momentum, bits, is_compact, received_syndromes)
