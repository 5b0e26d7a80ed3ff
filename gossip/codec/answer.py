"""Encodes and decodes an answer, the second message of an exchange. It takes about 90 bytes per block at 4 bits.

The update is quantised to small integers, called *levels*. Their magnitudes are sent as bit planes, followed by one
sign bit for each non-zero level. The high planes are mostly 0, so lz4 compresses them well. If the offer used the
compact format (offer.py), the levels are Huffman-coded instead. Blocks that the responder could not decode have no
levels.
"""

import zlib
from dataclasses import dataclass

import numpy as np

from gossip.codec.bits import bytes_for_bits, pack_bits, take_bits, take_packed_bits, take_quantised, take_range_codes
from gossip.codec.body import Encoded, Part, Reader, join, malformed
from gossip.codec.momentum import BlockMoments, momentum_parts, take_momentum
from gossip.codec.offer import OfferRecord
from gossip.kernels import bit_packing
from gossip.kernels.blocks import BLOCK
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Copies:
    """The responder's values of blocks that the offerer asks to replace (unreadable_blocks.py).

    They are quantised to 8 bits: each value is level * peak / 127, where peak is its block's largest magnitude.
    """

    peaks: np.ndarray  # float32[n], finite; 0 if the responder has no usable copy
    levels: np.ndarray  # int8[n * BLOCK], -127..127


@dataclass(frozen=True, slots=True)
class Answer:
    """The update that the responder added to its own values, for the blocks of one offer, in the offer's order."""

    range_codes: np.ndarray  # uint8[n], 1..RANGE_CODE_MAX: the responder's own ranges
    failed: np.ndarray  # bool[n]: the blocks that were refused or undecodable; both sides leave them unchanged
    levels: np.ndarray  # int8[n * BLOCK], in half lattice steps, |level| < 2^(bits - 1); 0 on failed blocks
    # If requested: the responder's moments before mixing, for the blocks that did not fail.
    momentum: BlockMoments | None = None
    copies: Copies | None = None  # values of the blocks that the offer asks for, if any; they are marked failed
    bits: int = 4  # as in the offer
    is_compact: bool = False  # as in the offer


def encode_answer(answer: Answer) -> Encoded:
    """Encode an answer as a message body."""
    levels = answer.levels.reshape(-1, BLOCK).compress(~answer.failed, axis=0).ravel()
    return join(
        Part("failed_bitmap", pack_bits(answer.failed)),
        Part("ranges", answer.range_codes.tobytes()),
        *(_huffman_parts(levels) if answer.is_compact else _plane_parts(levels, answer.bits)),
        *_copy_parts(answer.copies),
        *momentum_parts(answer.momentum),
    )


def _plane_parts(levels: np.ndarray, bits: int) -> tuple[Part, ...]:
    magnitudes = np.empty((bits - 1, levels.size // 8), np.uint8)
    signs = np.empty(levels.size // 8, np.uint8)
    signs_bytes = bytes_for_bits(bit_packing.pack(levels, magnitudes, signs))
    planes = (Part(f"plane_{bit}", plane.tobytes()) for bit, plane in enumerate(magnitudes))
    return *planes, Part("signs", signs[:signs_bytes].tobytes(), is_incompressible=True)


def _take_planes(reader: Reader, count: int, bits: int) -> np.ndarray:
    planes = [reader.take(f"plane_{bit}", count // 8) for bit in range(bits - 1)]
    magnitudes = np.frombuffer(bytearray().join(planes), np.uint8).reshape(len(planes), count // 8)
    signs = np.frombuffer(take_packed_bits(reader, "signs", bit_packing.count_nonzero(magnitudes)), np.uint8)
    levels = np.empty(count, np.int8)
    bit_packing.unpack(magnitudes, signs, levels)
    return levels


def _huffman_parts(levels: np.ndarray) -> tuple[Part, ...]:
    """Encode levels with raw deflate (RFC 1951), Huffman only: random levels have no repeated strings."""
    compressor = zlib.compressobj(wbits=-zlib.MAX_WBITS, memLevel=9, strategy=zlib.Z_HUFFMAN_ONLY)
    return (Part("levels", compressor.compress(levels.tobytes()) + compressor.flush(), is_incompressible=True),)


def _take_huffman(reader: Reader, count: int, bits: int) -> np.ndarray:
    coded = reader.take("levels", min(reader.next_part_bytes, BODY_BYTES_MAX))
    decompressor = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        levels = np.frombuffer(bytearray(decompressor.decompress(coded, count + 1)), np.int8)
    except zlib.error as error:
        raise malformed(f"levels: not deflate ({error})") from error
    if levels.size != count or not decompressor.eof or decompressor.unused_data:
        raise malformed(f"levels: expected exactly {count}")
    level_max = 2 ** (bits - 1) - 1
    if not -level_max <= levels.min(initial=0) <= levels.max(initial=0) <= level_max:
        raise malformed(f"levels: expected -{level_max} to {level_max}")
    return levels


def _copy_parts(copies: Copies | None) -> tuple[Part, ...]:
    if copies is None:
        return ()
    return Part("copied_peaks", copies.peaks.astype("<f4").tobytes()), Part("copied_levels", copies.levels.tobytes())


def decode_answer(body: bytes, offered: OfferRecord) -> Answer:
    """Decode a peer's answer to our offer. Raises PeerError("DECODE_FAILED") if it is malformed.

    The answer may omit the optimizer's moments, but may contain them only if our offer did.
    """
    reader = Reader(body).expect_codec()
    blocks_offered = offered.blocks.size
    failed = take_bits(reader, "failed_bitmap", blocks_offered)
    range_codes = take_range_codes(reader, blocks_offered, code_min=1)
    copy_count = offered.requested_copies
    if copy_count and not failed[offered.range_codes == 0].all():  # range code 0 requests a copy of the block
        raise malformed("failed_bitmap: a block whose copy was requested must be marked as failed")
    coordinates = (blocks_offered - int(np.count_nonzero(failed))) * BLOCK
    take_levels = _take_huffman if offered.is_compact else _take_planes
    levels = take_levels(reader, coordinates, offered.bits)
    copies = Copies(*take_quantised(reader, "copied", copy_count)) if copy_count else None
    momentum = take_momentum(reader, coordinates // BLOCK) if offered.with_momentum else None
    reader.end()
    if coordinates < blocks_offered * BLOCK:
        mixed_levels = levels
        levels = np.zeros(blocks_offered * BLOCK, np.int8)
        levels.reshape(-1, BLOCK)[~failed] = mixed_levels.reshape(-1, BLOCK)
    return Answer(range_codes, failed, levels, momentum, copies, offered.bits, offered.is_compact)
