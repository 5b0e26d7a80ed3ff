"""Prepares copied blocks of a streamed model for an exchange, and extracts its changes (mixing/device_store.py).

Further kernels read and update tensors in CPU memory. Each kernel makes one pass. They share these arguments:

    values: float32[n, BLOCK], the copied blocks.
    blocks: int32[n], their indices in the model.
    sketches: float32[all blocks, groups], each block's count sketch at its last exchange.
    signs: float32[BLOCK], the sign of each value in its group's sum. A group's first sign is positive.
    x, ref: float32[at least n * BLOCK], on which the exchange works.
"""

import math

import numpy as np

from gossip.kernels.blocks import BLOCK, in_blocks, squared_distance, squared_norm
from gossip.kernels.compiling import kernel

GROUP = 32  # consecutive values in one sum of a sketch


@kernel(fastmath={"reassoc"})
def sketch_block(values, n, signs, sums):
    """Write the count sketch of block `n` to `sums`, float32[groups]."""
    for group in range(BLOCK // GROUP):
        total = np.float32(0.0)
        for c in range(GROUP):
            total += values[n, group * GROUP + c] * signs[group * GROUP + c]
        sums[group] = total


@kernel
def open_blocks(values, blocks, sketches, signs, x, ref, rms):
    """Copy `values` to x, and write a `ref` that has the stored sketches, so that |x - ref| estimates the drift.

    `rms`, float32[n], receives each block's root mean square, or 0 if that is not finite. Returns the number of such
    blocks.
    """
    x, ref = in_blocks(x), in_blocks(ref)
    sums = np.empty(BLOCK // GROUP, np.float32)
    invalid_count = 0
    for n in range(blocks.size):
        for c in range(BLOCK):
            x[n, c] = ref[n, c] = values[n, c]
        sketch_block(x, n, signs, sums)
        for group in range(sums.size):
            ref[n, group * GROUP] -= sums[group] - sketches[blocks[n], group]
        squares = squared_norm(x, n)
        rms[n] = math.sqrt(squares / BLOCK) if math.isfinite(squares) else 0.0
        invalid_count += not math.isfinite(squares)
    return invalid_count


@kernel
def close_blocks(values, blocks, sketches, signs, x, ref, changed):
    """Store the sketches of `ref`, and overwrite the first rows of `values` with x - values.

    Only blocks whose change is finite and not 0 get such a row. `changed`, int32[n], receives their indices in the
    model, and their number is returned.
    """
    x, ref = in_blocks(x), in_blocks(ref)
    sums = np.empty(BLOCK // GROUP, np.float32)
    change = np.empty(BLOCK, np.float32)
    count = 0
    for n in range(blocks.size):
        sketch_block(ref, n, signs, sums)
        for group in range(sums.size):
            if math.isfinite(sums[group]):
                sketches[blocks[n], group] = sums[group]
        if 0.0 < squared_distance(x, values, n) < math.inf:
            for c in range(BLOCK):  # two loops, because the compiler does not vectorise a loop within one array
                change[c] = x[n, c] - values[n, c]
            for c in range(BLOCK):
                values[count, c] = change[c]
            changed[count] = blocks[n]
            count += 1
    return count


@kernel
def read_tensor(tensor, start, blocks, out):
    """Copy the values that `blocks` have in a flat float32 `tensor`, which begins at `start`, to out[n, BLOCK]."""
    for n in range(blocks.size):
        offset = np.int64(blocks[n]) * BLOCK - start
        source, target = tensor[max(0, offset) : offset + BLOCK], out[n, max(0, -offset) :]
        for c in range(source.size):
            target[c] = source[c]


@kernel
def add_to_tensor(tensor, start, blocks, change):
    """Add change[n, BLOCK] to the values that `blocks` have in a flat float32 `tensor`, which begins at `start`."""
    for n in range(blocks.size):
        offset = np.int64(blocks[n]) * BLOCK - start
        target, source = tensor[max(0, offset) : offset + BLOCK], change[n, max(0, -offset) :]
        for c in range(target.size):
            target[c] += source[c]


@kernel
def scale_squares(squares, firsts, start, blocks, factors, offsets, bound_factor):
    """Do what `DeviceModel.scale_squares` does to a flat float32 tensor of second moments, which begins at `start`."""
    factor, summand = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    for n in range(blocks.size):
        for group in range(BLOCK // GROUP):
            for c in range(GROUP):
                factor[group * GROUP + c] = factors[n, group]
                summand[group * GROUP + c] = offsets[n, group]
        offset = np.int64(blocks[n]) * BLOCK - start
        target, means = squares[max(0, offset) : offset + BLOCK], firsts[max(0, offset) : offset + BLOCK]
        own_factor, own_summand = factor[max(0, -offset) :], summand[max(0, -offset) :]
        for c in range(target.size):
            target[c] = max(target[c] * own_factor[c] + own_summand[c], bound_factor * means[c] * means[c])


@kernel
def sketch_blocks(values, signs, out):
    """Write the count sketches of `values` to `out`, float32[n, groups]."""
    for n in range(len(out)):
        sketch_block(values, n, signs, out[n])
