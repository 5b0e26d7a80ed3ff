"""Encodes a slice of a model for a mean, so that every receiver decodes exactly the same values.

Each block is rounded to whole multiples of its own *spacing*. As in an offer (offer.py), only the lowest bits of these
multiples travel, and the receiver infers the others from its own model. A checksum shows where that has failed. The
receiver then asks for those blocks again with more bits, at last with FULL_BITS, which need no model of its own.

    models     uint16                    the number of models that the values are the mean of
    spacings   bfloat16[n]               0 for a block that is sent unrounded
    checksums  uint32[rounded blocks]    of the bits that are left out
    planes     bits[bits, rounded blocks, BLOCK]
    unrounded  float32[other blocks, BLOCK]
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import malformed
from gossip.codec.interface import Mask, Vector
from gossip.kernels.blocks import BLOCK
from gossip.swarm.protocol.interface.messages import FULL_BITS

LEVEL_MAX = 2 ** (FULL_BITS - 2)  # float32 holds every multiple up to this one exactly
SPACING_MIN, SPACING_MAX = 2.0**-60, 2.0**60  # no level times such a spacing is denormal or infinite
_MULTIPLIERS = np.array([pow(0x9E3779B1, n + 1, 2**32 - 5) | 1 for n in range(BLOCK)], np.uint32)

Levels = NDArray[np.int32]


class Rounded(NamedTuple):
    """n rounded blocks. Where a spacing is 0, the levels are the bits of the unrounded values."""

    levels: Levels  # [n, BLOCK]
    spacings: Vector  # [n]
    models: int = 1

    @property
    def values(self) -> Vector:
        """float32[n, BLOCK], with the same bits on every machine."""
        values: Vector = self.levels.astype(np.float32) * self.spacings[:, None]
        is_unrounded = self.spacings == 0
        values[is_unrounded] = self.levels[is_unrounded].view(np.float32)
        return values

    def only(self, is_kept: Mask) -> Rounded:
        return Rounded(self.levels[is_kept], self.spacings[is_kept], self.models)


def round_blocks(values: Vector, spacings: Vector, models: int = 1) -> Rounded:
    """Round finite values, float32[n, BLOCK], with about these spacings, float32[n]. A spacing of 0 does not round."""
    wanted = np.maximum(np.maximum(spacings, np.abs(values).max(1) / np.float32(LEVEL_MAX // 2)), SPACING_MIN)
    is_rounded = (spacings > 0) & (wanted < SPACING_MAX)
    spacings = _from_bfloat16(_to_bfloat16(np.where(is_rounded, wanted, 0)))
    levels = values.view(np.int32).copy()
    levels[is_rounded] = np.rint(values[is_rounded] / spacings[is_rounded, None])
    return Rounded(levels, spacings, models)


def encode_slice(rounded: Rounded, bits: int) -> bytes:
    """Encode the lowest `bits`, 1 to FULL_BITS, of each level."""
    is_rounded = rounded.spacings > 0
    levels = rounded.levels[is_rounded]
    parts: list[NDArray[Any]] = [
        np.array([min(rounded.models, 2**16 - 1)], "<u2"),
        _to_bfloat16(rounded.spacings),
        _checksums(levels, bits).astype("<u4"),
    ]
    for low in range(0, bits, 8):
        byte = (levels >> low).astype(np.uint8)
        parts += [np.packbits(byte & np.uint8(1 << bit)) for bit in range(min(8, bits - low))]
    parts.append(rounded.levels[~is_rounded].astype("<i4"))
    return b"".join(part.tobytes() for part in parts)


def decode_slice(body: bytes, bits: int, own: Vector) -> tuple[Rounded, Mask]:
    """Decode a body with the help of our own values of its blocks, float32[n, BLOCK].

    Returns:
        The blocks, and bool[n] that marks those which could not be decoded.

    Raises:
        PeerError: If the body is malformed.
    """
    count = len(own)
    if len(body) < 2 + 2 * count:
        raise malformed(f"a slice of {len(body)} bytes for {count} blocks")
    data = np.frombuffer(body, np.uint8)
    models = int(data[:2].view("<u2")[0])
    spacings = _from_bfloat16(data[2 : 2 + 2 * count].view("<u2"))
    is_rounded = spacings != 0
    rounded_count = int(np.count_nonzero(is_rounded))
    ends = np.cumsum([2 + 2 * count, 4 * rounded_count, bits * rounded_count * BLOCK // 8])
    are_spacings_valid = np.all((spacings[is_rounded] >= SPACING_MIN) & (spacings[is_rounded] <= SPACING_MAX))
    if not (models and are_spacings_valid and data.size == ends[-1] + 4 * BLOCK * (count - rounded_count)):
        raise malformed(f"a slice of {data.size} bytes has an invalid size or spacing for {count} blocks")
    _, checksums, planes, unrounded = np.split(data, ends)
    levels = np.empty((count, BLOCK), np.int32)
    levels[~is_rounded] = unrounded.view("<i4").reshape(-1, BLOCK)
    nearest = _nearest_levels(_unpack(planes, bits), bits, own[is_rounded], spacings[is_rounded])
    levels[is_rounded] = nearest
    has_failed = np.zeros(count, np.bool_)
    is_too_large = np.abs(nearest).max(1, initial=0) > LEVEL_MAX
    has_failed[is_rounded] = (_checksums(nearest, bits) != checksums.view("<u4")) | is_too_large
    if not np.isfinite(levels[~is_rounded].view(np.float32)).all():
        raise malformed("a slice holds a number that is not finite")
    return Rounded(levels, spacings, models), has_failed


def _unpack(planes: NDArray[np.uint8], bits: int) -> Levels:
    rows = planes.reshape(bits, planes.size // bits)
    remainders = np.zeros(8 * rows.shape[1], np.int32)
    for low in range(0, bits, 8):
        byte = np.zeros(remainders.size, np.uint8)
        for bit, plane in enumerate(rows[low : low + 8]):
            byte |= np.unpackbits(plane) * np.uint8(1 << bit)
        remainders |= byte.astype(np.int32) << low
    return remainders.reshape(-1, BLOCK)


def _nearest_levels(remainders: Levels, bits: int, own: Vector, spacings: Vector) -> Levels:
    """Return the levels with these lowest bits that are nearest to our own values."""
    with np.errstate(over="ignore", invalid="ignore"):
        guess = np.rint(np.fmin(np.fmax(own / spacings[:, None], -LEVEL_MAX), LEVEL_MAX)).astype(np.int32)
    lowest = (0 if bits >= FULL_BITS else guess) - np.int32(1 << bits - 1)
    levels: Levels = lowest + ((remainders - lowest) & np.int32((1 << bits) - 1))
    return levels


def _checksums(levels: Levels, bits: int) -> NDArray[np.uint32]:
    checksums: NDArray[np.uint32] = ((levels >> bits).view(np.uint32) * _MULTIPLIERS).sum(1, dtype=np.uint32)
    return checksums


def _to_bfloat16(values: Vector) -> NDArray[np.uint16]:
    return (values.astype(np.float32).view(np.uint32) >> 16).astype("<u2")


def _from_bfloat16(words: NDArray[np.uint16]) -> Vector:
    return (words.astype(np.uint32) << 16).view(np.float32)
