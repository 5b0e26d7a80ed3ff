"""Kernels that store the reference values (anchors) for outer momentum (rule/outer_momentum.py).

Outer momentum acts on the change of the parameters between two averaging steps. To measure that change, each block
keeps an anchor: a copy of its earlier values, stored as integers with one scale per block. All kernels share these
arguments:

    levels: int16[all blocks, BLOCK], the quantised anchors.
    scales: float32[all blocks], 0 for a block without an anchor.
    max_level: The largest integer that is stored.
"""

import numpy as np

from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX, squared_norm
from gossip.kernels.compiling import kernel
from gossip.kernels.momentum import largest_magnitude


@kernel
def put(levels, scales, max_level, block, values, peak):
    """Quantise `values`, float32[BLOCK], and store them as the block's anchor. `peak` is their largest magnitude."""
    scales[block] = np.float32(peak / max_level) + np.float32(1e-30)
    inverse_scale = np.float32(1.0) / scales[block]
    for c in range(BLOCK):
        levels[block, c] = np.int32(np.rint(values[c] * inverse_scale))


@kernel
def step(levels, scales, max_level, blocks, values, momentum, change):
    """Move the anchors of `blocks` to `values`, and write `momentum` times their movement to `change`.

    `values` and `change` are float32[n, BLOCK]. The change is 0 for a block that had no anchor, or that has moved
    further than its own norm. A block with non-finite values loses its anchor.
    """
    for n in range(blocks.size):
        block = blocks[n]
        peak = largest_magnitude(values[n])
        old_scale = scales[block]
        if not peak <= MAGNITUDE_MAX:  # also true for NaN
            scales[block] = 0.0
            change[n] = 0.0
            continue
        for c in range(BLOCK):
            change[n, c] = np.float32(levels[block, c]) * old_scale  # temporarily holds the old anchor
        put(levels, scales, max_level, block, values[n], peak)
        new_scale = scales[block]
        factor = np.float32(momentum if old_scale > 0 else 0.0)
        for c in range(BLOCK):
            change[n, c] = factor * (np.float32(levels[block, c]) * new_scale - change[n, c])
        if squared_norm(change, n) > momentum**2 * squared_norm(values, n):
            change[n] = 0.0


@kernel
def add(levels, scales, max_level, blocks, update, update_scales):
    """Add update[n, BLOCK] times `update_scales`, float32[n], to the anchors of `blocks`.

    Blocks without an anchor are skipped.
    """
    values = np.empty(BLOCK, np.float32)
    for n in range(blocks.size):
        block, scale = blocks[n], scales[blocks[n]]
        if scale > 0:
            for c in range(BLOCK):
                values[c] = np.float32(levels[block, c]) * scale + np.float32(update[n, c]) * update_scales[n]
            put(levels, scales, max_level, block, values, largest_magnitude(values))
