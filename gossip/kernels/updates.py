"""The sums by which a peer's update is judged (mixing/trust.py), in one pass over it.

An update adds levels[n] * by[n] to block blocks[n]. blocks: int32[n]. levels: int8[n, BLOCK]. by: float32[n].
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel

WATCHED_EVERY = 8  # of a block's coordinates, one in so many is kept of a peer's mean update


@kernel(fastmath={"reassoc"})
def products(vector, blocks, levels, by):
    """(v . c, |v|^2 |c|^2) of an update c and of v, the same blocks of a vector. vector: float32[all blocks, BLOCK]."""
    both = first = second = 0.0
    for n in range(blocks.size):
        block = blocks[n]
        with_levels = own = of_levels = np.float32(0.0)
        for c in range(BLOCK):
            level = np.float32(levels[n, c])
            with_levels += vector[block, c] * level
            own += vector[block, c] * vector[block, c]
            of_levels += level * level
        size = np.float64(by[n])
        both, first, second = both + size * with_levels, first + own, second + size * size * of_levels
    return both, first * second


@kernel(fastmath={"reassoc"})
def follow_direction(direction, stride, weight, blocks, levels, by):
    """As `products`, with a peer's mean update; then direction += weight * (update - direction), in place.

    direction: float32[ceil(all blocks / stride), BLOCK / WATCHED_EVERY], of every `stride`-th block.
    """
    both = first = second = 0.0
    for n in range(blocks.size):
        if blocks[n] % stride == 0:
            row = blocks[n] // stride
            for c in range(BLOCK // WATCHED_EVERY):
                usual, now = np.float64(direction[row, c]), np.float64(by[n]) * levels[n, c * WATCHED_EVERY]
                both, first, second = both + usual * now, first + usual * usual, second + now * now
                direction[row, c] = usual + weight * (now - usual)
    return both, first * second


@kernel
def judge(gradient, direction, stride, weight, blocks, levels, by):
    """`products` with `gradient`, then `follow_direction`, in one call: for a small update, calls dominate."""
    return products(gradient, blocks, levels, by) + follow_direction(direction, stride, weight, blocks, levels, by)


@kernel
def approach(mean, vector, scale, weight):
    """mean += weight * (scale * vector - mean), in place. Both are float32[dim]."""
    scale, weight = np.float32(scale), np.float32(weight)
    for i in range(mean.size):
        mean[i] += weight * (scale * vector[i] - mean[i])
