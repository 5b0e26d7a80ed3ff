"""Basic operations on blocks, the units in which nodes send and average their models.

The last block is padded with zeros. Sending individually selected parameters instead of blocks does not improve the
model for the same number of bytes.
"""

import numpy as np

from gossip.kernels.compiling import kernel

BLOCK = 256  # the number of parameters in a block
# A block that contains a NaN or a larger magnitude is invalid. It is never sent to peers or averaged.
MAGNITUDE_MAX = 2.0**20

_MAGNITUDE_BITS = int(np.float32(MAGNITUDE_MAX).view(np.int32))  # MAGNITUDE_MAX as a float32 bit pattern


@kernel
def in_blocks(values):
    """Return a view with one row per block.

    Indexing rows is faster than slicing, since creating a slice costs as much as several passes over a block.
    """
    return values.reshape((values.size // BLOCK, BLOCK))


@kernel
def is_valid_block(bits, n):
    """Return whether block `n` is finite and within MAGNITUDE_MAX. `bits` views the floats as int32[blocks, BLOCK].

    Without the sign bit, the bit patterns sort in the same order as the magnitudes, and infinity and NaN sort highest.
    Comparing them as integers lets the loop vectorise.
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


@kernel
def add_to_rows(x, rows, change):
    """Add `change`, float32[n, BLOCK], to the blocks `rows`, int32[n], of the flat vector `x`."""
    x = in_blocks(x)
    for n in range(rows.size):
        row = rows[n]
        for c in range(BLOCK):
            x[row, c] += change[n, c]
