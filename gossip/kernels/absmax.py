"""Absmax quantisation to 8 bits: each block stores its largest magnitude, and one signed byte per coordinate."""

import numpy as np

from gossip.kernels.compiling import kernel


@kernel
def quantise(x, peaks, levels):
    """Quantise `x`: levels = round(127 x / peak), where peak = max |x| over the block.

    The maximum is computed on the floats' bit patterns as integers. Without the sign bit, these sort in the same order
    as the magnitudes, and an integer maximum is 9 times as fast. A block with a NaN or an infinity gets a non-finite
    peak, and levels of 0.

    Args:
        x: float32[blocks * width].
        peaks: Output, float32[blocks].
        levels: Output, int8[blocks * width], from -127 to 127.
    """
    width = x.size // peaks.size
    bits = x.view(np.int32)
    peak_bits = peaks.view(np.int32)
    for block in range(peaks.size):
        largest = np.int32(0)
        for c in range(block * width, (block + 1) * width):
            largest = max(largest, bits[c] & np.int32(0x7FFFFFFF))
        peak_bits[block] = largest
        inverse_scale = np.float32(127.0 / peaks[block]) if 1e-30 < peaks[block] < np.inf else np.float32(0.0)
        for c in range(block * width, (block + 1) * width):
            levels[c] = int(np.rint(x[c] * inverse_scale)) if inverse_scale > 0.0 else 0


@kernel
def dequantise(peaks, levels, x):
    """Overwrite `x` with levels * peak / 127. The shapes are those of `quantise`."""
    width = x.size // peaks.size
    for block in range(peaks.size):
        level_size = np.float32(peaks[block] / np.float32(127.0))
        for c in range(block * width, (block + 1) * width):
            x[c] = levels[c] * level_size
