"""Dot products and norms of a peer's model update, which mixing/trust.py uses to detect malicious peers.

An update is quantised, and adds levels[n] * scales[n] to block blocks[n]. The kernels receive `blocks` as int32[n],
`levels` as int8[n, BLOCK], and `scales` as float32[n].
"""

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel

TRACKED_STRIDE = 8  # a peer's mean update is tracked on every eighth coordinate of a block


@kernel(fastmath={"reassoc"})
def products(vector, blocks, levels, scales):
    """Return (v . u, |v|^2 |u|^2), from which the cosine similarity of an update u and `vector` follows.

    `vector` is float32[all blocks, BLOCK], and v consists of those of its blocks that the update changes.
    """
    dot = vector_squares = update_squares = 0.0
    for n in range(blocks.size):
        block = blocks[n]
        block_dot = block_squares = level_squares = np.float32(0.0)
        for c in range(BLOCK):
            level = np.float32(levels[n, c])
            block_dot += vector[block, c] * level
            block_squares += vector[block, c] * vector[block, c]
            level_squares += level * level
        scale = np.float64(scales[n])
        dot += scale * block_dot
        vector_squares += block_squares
        update_squares += scale * scale * level_squares
    return dot, vector_squares * update_squares


@kernel(fastmath={"reassoc"})
def follow_direction(direction, stride, weight, blocks, levels, scales):
    """Return (v . u, |v|^2 |u|^2) for an update u and the peer's mean update v, and then move v towards u.

    `direction` holds v, a moving average. It is float32[ceil(all blocks / stride), BLOCK / TRACKED_STRIDE], and covers
    every `stride`-th block. It moves towards the update by the fraction `weight`, in place.
    """
    dot = vector_squares = update_squares = 0.0
    for n in range(blocks.size):
        if blocks[n] % stride == 0:
            row = blocks[n] // stride
            for c in range(BLOCK // TRACKED_STRIDE):
                mean = np.float64(direction[row, c])
                update = np.float64(scales[n]) * levels[n, c * TRACKED_STRIDE]
                dot += mean * update
                vector_squares += mean * mean
                update_squares += update * update
                direction[row, c] = mean + weight * (update - mean)
    return dot, vector_squares * update_squares


@kernel
def update_products(gradient, direction, stride, weight, blocks, levels, scales):
    """Return the results of `products` with `gradient` and of `follow_direction`, in one call to save overhead."""
    return products(gradient, blocks, levels, scales) + follow_direction(
        direction, stride, weight, blocks, levels, scales
    )


@kernel
def update_moving_average(mean, vector, scale, weight):
    """Update a moving average in place: mean += weight * (scale * vector - mean). Both arrays are float32[dim]."""
    scale, weight = np.float32(scale), np.float32(weight)
    for i in range(mean.size):
        mean[i] += weight * (scale * vector[i] - mean[i])
