"""Syncs a user's tensor in CPU memory with its copy, in one pass (loop/model/mirror.py)."""

import numpy as np

from gossip.kernels.compiling import kernel


@kernel(fastmath={"reassoc"})
def sync(values, copy, synced):
    """Add `copy - synced` to `values`, and store the sums in all three. Return their squared norm.

    All are float32[n], C-contiguous.
    """
    squares = np.float32(0.0)
    for c in range(values.size):
        total = _add_change(values[c], copy[c], synced[c])
        values[c] = copy[c] = synced[c] = total
        squares += total * total
    return squares


@kernel
def _add_change(value, copy, synced):
    """A function of its own, so that reassociation cannot reorder it: an unchanged copy must leave `value` exact."""
    return value + (copy - synced)
