"""Encodes part of a model as its difference from initial weights that sender and receiver share, or from 0.

Each block of 256 values is rounded to 2^bits evenly spaced levels; with one bit, only the signs remain. The spacing is
then scaled so that the rounding error is orthogonal to the difference (EDEN, Vargaftik et al. 2022, arXiv 2108.08842).
The least-squares scale would shrink a one-bit difference by a third, and so undo a third of the training. An orthogonal
error of the same size hardly changes the loss.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from gossip.codec.bits import pack_bits, take_array, take_bits
from gossip.codec.body import Encoded, Part, Reader, join, malformed, name_parts
from gossip.codec.interface import Vector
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


def bits_for(values: Vector, noise: float) -> int:
    """Return the fewest bits that keep the rms rounding error of finite `values`, [n, BLOCK], below about `noise`."""
    # Levels that span +-peak are 2 * peak / 2^bits apart, which gives an rms error of peak / (sqrt(3) * 2^bits).
    peak = math.sqrt(np.square(np.abs(values).max(1)).mean())
    return min(BITS_MAX, math.ceil(math.log2(max(2.0, peak / math.sqrt(3) / max(noise, 1e-30)))))


def encode_difference(values: Vector, bits: int, is_relative_to_initial: bool) -> Encoded:
    """Encode finite values, float32[n, BLOCK]. A block takes 4 + 32 * bits bytes, or almost none if it is all 0."""
    # The part "form" holds the bit width, and whether the values are relative to the initial weights.
    header = *name_parts(NAME), Part("form", bytes([bits, is_relative_to_initial]), is_incompressible=True)
    if bits == FLOAT32_BITS:
        return join(*header, Part("difference", values.astype("<f4").tobytes()))
    half_level_count = 2 ** (bits - 1)
    peaks = np.abs(values).max(1)
    scaled = values * (half_level_count / np.maximum(peaks, np.float32(1e-30)))[:, None]
    levels = np.floor(scaled).clip(-half_level_count, half_level_count - 1) + np.float32(0.5)
    # Multiplying the spacing by <scaled, scaled> / <scaled, levels> makes the error orthogonal to the values.
    squares, products = (np.einsum("ij,ij->i", scaled, other) for other in (scaled, levels))
    spacing = peaks / half_level_count * squares / np.maximum(products, np.float32(1e-30))
    symbols = (levels + half_level_count).astype(np.uint16).ravel()
    return join(
        *header,
        Part("spacing", spacing.astype("<f4").tobytes()),
        *(Part("difference", pack_bits(symbols & (1 << bit) != 0)) for bit in range(bits)),
    )


def is_difference(body: bytes) -> bool:
    """Return whether a body has this format rather than that of fragment.py, the only one in version 0.4.0."""
    return body.startswith(_PREFIX)


def decode_difference(body: bytes, blocks: int) -> Difference:
    """Decode a difference of `blocks` blocks. Raises PeerError("DECODE_FAILED") if it is malformed."""
    reader = Reader(body).expect_codec(NAME)
    bits, is_relative_to_initial = reader.take("form", 2)
    if bits == FLOAT32_BITS:
        exact = take_array(reader, "difference", blocks * BLOCK, "<f4").reshape(blocks, BLOCK)
        reader.end()
        if not np.isfinite(exact).all():
            raise malformed("difference: a value that is not finite")
        return Difference(exact, np.zeros(blocks, np.float32), bool(is_relative_to_initial))
    if not 0 < bits <= BITS_MAX:
        raise malformed(f"a difference of {bits} bits, expected 1 to {BITS_MAX}")
    spacing = take_array(reader, "spacing", blocks, "<f4")
    if not np.all((spacing >= 0) & (spacing <= 4 * MAGNITUDE_MAX / 2**bits)):
        raise malformed(f"spacing: a value beyond {MAGNITUDE_MAX:.0f}, negative or not finite")
    symbols = np.zeros(blocks * BLOCK, np.uint16)
    for bit in range(bits):
        symbols |= take_bits(reader, "difference", symbols.size).astype(np.uint16) << bit
    reader.end()
    values = symbols.reshape(blocks, BLOCK).astype(np.float32) - np.float32(2 ** (bits - 1) - 0.5)
    values *= spacing[:, None]
    return Difference(values, spacing / np.float32(math.sqrt(12)), bool(is_relative_to_initial))
