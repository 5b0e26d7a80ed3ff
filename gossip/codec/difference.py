"""Encodes part of a model as its difference from initial weights that sender and receiver share, or from 0.

Each block of 256 values is rounded to 2^bits evenly spaced levels; with one bit, only the signs remain. The spacing is
then scaled so that the rounding error is orthogonal to the difference (EDEN, Vargaftik et al. 2022, arXiv 2108.08842).
The least-squares scale would shrink a one-bit difference by a third, and so undo a third of the training. An orthogonal
error of the same size hardly changes the loss.
"""

import math
from typing import NamedTuple

import numpy as np

from gossip.codec.bits import take_array
from gossip.codec.body import Encoded, Part, Reader, join, malformed, name_parts
from gossip.codec.interface import Vector
from gossip.kernels import bit_packing, differences
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX

NAME = "difference"
BITS_MAX = 16
FLOAT32_BITS = 32  # this bit width means plain float32, with no limit on the magnitude
_PREFIX = join(*name_parts(NAME)).body


class Difference(NamedTuple):
    """A decoded fragment: `values`, float32[n, BLOCK], and each block's estimated rms error `noise`, float32[n]."""

    values: Vector
    noise: Vector
    is_relative_to_initial: bool  # whether the values are relative to the initial weights, rather than absolute


class Rounded(NamedTuple):
    """A fragment that has been checked, but not yet unpacked."""

    bits: int
    is_relative_to_initial: bool
    spacings: Vector  # float32[n]; 0 with FLOAT32_BITS
    parts: list[bytearray]  # the symbols' bit planes, or with FLOAT32_BITS the values

    @property
    def noise(self) -> Vector:
        return self.spacings / np.float32(math.sqrt(12))

    def add_to(self, values: Vector) -> Vector:
        """Add the fragment to float32[n, BLOCK], and return that."""
        if self.bits == FLOAT32_BITS:
            values += np.frombuffer(self.parts[0], "<f4").reshape(values.shape)
            return values
        planes = np.array([np.frombuffer(part, np.uint8) for part in self.parts])
        symbols = np.empty((2, *values.shape), np.uint8)
        for byte, its_planes in zip(symbols, np.split(planes, [8]), strict=True):
            bit_packing.merge_planes(its_planes, byte.ravel())
        differences.add_levels(symbols, self.spacings, self.bits, values)
        return values


def peaks_of(values: Vector) -> Vector:
    """Return the largest magnitude in each block of float32[n, BLOCK]. It is not finite if a value is not."""
    peaks = np.empty(len(values), np.float32)
    differences.find_peaks(values, peaks)
    return peaks


def bits_for(values: Vector, noise: float) -> int:
    """Return the fewest bits that keep the rms rounding error of finite `values`, [n, BLOCK], below about `noise`."""
    # Levels that span +-peak are 2 * peak / 2^bits apart, which gives an rms error of peak / (sqrt(3) * 2^bits).
    peak = float(np.linalg.norm(peaks_of(values))) / math.sqrt(len(values))
    return min(BITS_MAX, math.ceil(math.log2(max(2.0, peak / math.sqrt(3) / max(noise, 1e-30)))))


def encode_difference(values: Vector, bits: int, is_relative_to_initial: bool) -> Encoded:
    """Encode finite values, float32[n, BLOCK]. A block takes 4 + 32 * bits bytes, or almost none if it is all 0."""
    # The part "form" holds the bit width, and whether the values are relative to the initial weights.
    header = *name_parts(NAME), Part("form", bytes([bits, is_relative_to_initial]), is_incompressible=True)
    if bits == FLOAT32_BITS:
        return join(*header, Part("difference", values.astype("<f4").tobytes()))
    symbols, spacings = np.empty((2, *values.shape), np.uint8), np.empty(len(values), np.float32)
    differences.round_to_symbols(values, peaks_of(values), bits, symbols, spacings)
    planes = np.empty((bits, values.size // 8), np.uint8)
    for byte, its_planes in zip(symbols, np.split(planes, [8]), strict=True):
        bit_packing.split(byte.ravel(), its_planes)
    return join(
        *header,
        Part("spacing", spacings.astype("<f4").tobytes()),
        *(Part("difference", plane.tobytes()) for plane in planes),
    )


def is_difference(body: bytes) -> bool:
    """Return whether a body has this format rather than that of fragment.py."""
    return body.startswith(_PREFIX)


def read_difference(body: bytes, blocks: int) -> Rounded:
    """Check a difference of `blocks` blocks. Raises PeerError("DECODE_FAILED") if it is malformed."""
    reader = Reader(body).expect_codec(NAME)
    bits, is_relative_to_initial = reader.take("form", 2)
    if bits == FLOAT32_BITS:
        spacings = np.zeros(blocks, np.float32)
        parts = [reader.take("difference", 4 * blocks * BLOCK)]
        if not np.isfinite(np.frombuffer(parts[0], "<f4")).all():
            raise malformed("difference: a value that is not finite")
    elif 0 < bits <= BITS_MAX:
        spacings = take_array(reader, "spacing", blocks, "<f4")
        if not np.all((spacings >= 0) & (spacings <= 4 * MAGNITUDE_MAX / 2**bits)):
            raise malformed(f"spacing: a value beyond {MAGNITUDE_MAX:.0f}, negative or not finite")
        parts = [reader.take("difference", blocks * BLOCK // 8) for _ in range(bits)]
    else:
        raise malformed(f"a difference of {bits} bits, expected 1 to {BITS_MAX}")
    reader.end()
    return Rounded(bits, bool(is_relative_to_initial), spacings, parts)


def decode_difference(body: bytes, blocks: int) -> Difference:
    """Decode a difference of `blocks` blocks. Raises PeerError("DECODE_FAILED") if it is malformed."""
    rounded = read_difference(body, blocks)
    values = rounded.add_to(np.zeros((blocks, BLOCK), np.float32))
    return Difference(values, rounded.noise, rounded.is_relative_to_initial)
