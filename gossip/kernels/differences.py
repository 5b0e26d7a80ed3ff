"""Rounds blocks to evenly spaced levels for a model's download, and restores them (codec/difference.py).

A block has 2^bits levels, which lie half a spacing off the multiples of the spacing. Its *symbols* number them from 0.
They are kept as uint8[2, n, BLOCK], the low bytes and then the high ones, which are quick to split into bit planes.
"""

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel
from gossip.kernels.momentum import largest_magnitude


@kernel
def find_peaks(values, peaks):
    """Write the largest magnitude in each block of `values`, float32[n, BLOCK], to `peaks`, float32[n]."""
    for n in range(peaks.size):
        peaks[n] = largest_magnitude(values[n])


@kernel(fastmath={"reassoc"})
def round_to_symbols(values, peaks, bits, symbols, spacings):
    """Write the symbols and the spacings, float32[n], of finite `values` with these `peaks`."""
    half_count = np.float32(2 ** (bits - 1))
    for n in range(peaks.size):
        scale = half_count / max(peaks[n], np.float32(1e-30))
        squares = products = np.float32(0.0)
        for c in range(BLOCK):
            scaled = values[n, c] * scale
            below = min(max(np.floor(scaled), -half_count), half_count - np.float32(1.0))
            symbol = np.int32(below + half_count)
            symbols[0, n, c] = symbol
            symbols[1, n, c] = symbol >> 8
            squares += scaled * scaled
            products += scaled * (below + np.float32(0.5))
        # Multiplying the spacing by <scaled, scaled> / <scaled, levels> makes the error orthogonal to the values.
        spacings[n] = peaks[n] / half_count * squares / max(products, np.float32(1e-30))


@kernel
def add_levels(symbols, spacings, bits, values):
    """Add what `symbols` stand for to `values`, float32[n, BLOCK]."""
    middle = np.float32(2 ** (bits - 1) - 0.5)
    for n in range(spacings.size):
        for c in range(BLOCK):
            symbol = np.float32(symbols[0, n, c]) + np.float32(256) * np.float32(symbols[1, n, c])
            values[n, c] += (symbol - middle) * spacings[n]
