"""Blocks, the units of an exchange: BLOCK consecutive coordinates of a flat float32 vector, padded with zeros.

Selecting individual parameters instead of blocks gives no better models for the same number of bytes.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.compiling import kernel

BLOCK = 256  # coordinates
MAGNITUDE_MAX = 2.0**20  # a block with a larger coordinate, or a NaN, is unreadable: never offered, never mixed

_MAGNITUDE_BITS = int(np.float32(MAGNITUDE_MAX).view(np.int32))


@kernel
def in_blocks(values):
    """Return a view with one row per block. Slicing each block would cost as much as several loops over it."""
    return values.reshape((values.size // BLOCK, BLOCK))


@kernel
def is_readable(bits, n):
    """Return whether block `n` is finite and within MAGNITUDE_MAX. `bits` views the floats as int32[blocks, BLOCK].

    The maximum is taken on the integer bits: they order like the magnitudes, put infinity and NaN on top, and
    the loop vectorises.
    """
    largest = np.int32(0)
    for c in range(BLOCK):
        largest = np.int32(max(largest, np.int32(bits[n, c] & np.int32(0x7FFFFFFF))))
    return largest <= _MAGNITUDE_BITS


@kernel(fastmath={"reassoc"})
def squared_norm(x, n):
    """Return the squared norm of block `n` of `x`, float32[blocks, BLOCK]. Reassociation lets the sum vectorise."""
    total = np.float32(0.0)
    for c in range(BLOCK):
        total += x[n, c] * x[n, c]
    return total


@kernel(fastmath={"reassoc"})
def squared_distance(x, ref, n):
    """Return the squared distance between `x` and `ref`, both float32[blocks, BLOCK], in block `n`."""
    total = np.float32(0.0)
    for c in range(BLOCK):
        change = x[n, c] - ref[n, c]
        total += change * change
    return total
