"""Blocks, the units of an exchange: BLOCK consecutive coordinates of a flat float32 vector, padded with zeros.

At equal bytes, exchanging the single parameters that moved most gives no better models.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.compiling import kernel

BLOCK = 256  # coordinates
MAGNITUDE_MAX = 2.0**20  # a block with a larger coordinate, or a NaN, is unreadable: never offered, never mixed

_MAGNITUDE_BITS = int(np.float32(MAGNITUDE_MAX).view(np.int32))


@kernel
def in_blocks(values):
    """The same array with a row per block. Making a slice for each block would take as long as some loops over it."""
    return values.reshape((values.size // BLOCK, BLOCK))


@kernel
def is_readable(bits, n):
    """Whether block n of some x holds only numbers within MAGNITUDE_MAX. bits: x as int32[blocks, BLOCK].

    The maximum is taken on the integer bits: they order like the magnitudes, put infinity and NaN on top, and
    the loop vectorises.
    """
    largest = np.int32(0)
    for c in range(BLOCK):
        largest = np.int32(max(largest, np.int32(bits[n, c] & np.int32(0x7FFFFFFF))))
    return largest <= _MAGNITUDE_BITS


@kernel(fastmath={"reassoc"})
def squared_norm(x, n):
    """|x|^2 of block n of x, float32[blocks, BLOCK]. Reassociation lets the sum vectorise."""
    total = np.float32(0.0)
    for c in range(BLOCK):
        total += x[n, c] * x[n, c]
    return total


@kernel(fastmath={"reassoc"})
def squared_distance(x, ref, n):
    """|x - ref|^2 of block n, float32[blocks, BLOCK] both."""
    total = np.float32(0.0)
    for c in range(BLOCK):
        change = x[n, c] - ref[n, c]
        total += change * change
    return total
