"""Dot products and norms with which the defence (mixing/trust.py) assesses a peer's update, in one pass.

An update adds levels[n] * scales[n] to block blocks[n]. `blocks` is int32[n], `levels` int8[n, BLOCK], and `scales`
float32[n].
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel

WATCHED_EVERY = 8  # a peer's mean update is tracked on every eighth coordinate of a block


@kernel(fastmath={"reassoc"})
def products(vector, blocks, levels, by):
    """Return (v . u, |v|^2 |u|^2) for an update u and the same blocks v of `vector`, float32[all blocks, BLOCK]."""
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
        both += size * with_levels
        first += own
        second += size * size * of_levels
    return both, first * second


@kernel(fastmath={"reassoc"})
def follow_direction(direction, stride, weight, blocks, levels, by):
    """Return `products` of an update with the peer's mean update `direction`, and then update that moving average.

    `direction` is float32[ceil(all blocks / stride), BLOCK / WATCHED_EVERY], and covers every `stride`-th block. It
    moves towards the update by the fraction `weight`, in place.
    """
    both = first = second = 0.0
    for n in range(blocks.size):
        if blocks[n] % stride == 0:
            row = blocks[n] // stride
            for c in range(BLOCK // WATCHED_EVERY):
                usual, now = np.float64(direction[row, c]), np.float64(by[n]) * levels[n, c * WATCHED_EVERY]
                both += usual * now
                first += usual * usual
                second += now * now
                direction[row, c] = usual + weight * (now - usual)
    return both, first * second


@kernel
def judge(gradient, direction, stride, weight, blocks, levels, by):
    """Return the results of `products` with `gradient` and of `follow_direction`, in one call to save overhead."""
    return products(gradient, blocks, levels, by) + follow_direction(direction, stride, weight, blocks, levels, by)


@kernel
def approach(mean, vector, scale, weight):
    """Update a moving average in place: mean += weight * (scale * vector - mean). Both arrays are float32[dim]."""
    scale, weight = np.float32(scale), np.float32(weight)
    for i in range(mean.size):
        mean[i] += weight * (scale * vector[i] - mean[i])
