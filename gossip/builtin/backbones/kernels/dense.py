"""Dense layers and 1x1 convolutions: a matrix product fused with its bias, activation and residual connection.

The product is blocked for the CPU's caches. A panel holds the weights of PANEL consecutive outputs. A tile is ROWS rows
by PANEL columns of the result, and is computed in SIMD registers. A band is a group of BAND input rows.
"""

import numpy as np

from gossip.builtin.backbones.kernels.activations import LINEAR, activate
from gossip.builtin.backbones.kernels.arrays import aligned_zeros, with_padded_channels
from gossip.builtin.backbones.kernels.layers import Floats, Layer
from gossip.builtin.kernels.lanes import LANES, add, at, load, prefetch, ptr_add, store
from gossip.builtin.kernels.tile import ADD, PLAIN, ROWS, VECTORS, ZEROS, multiply
from gossip.kernels.compiling import kernel

PANEL = VECTORS * LANES  # the number of output columns in a tile
# Rows processed together, which stay in the L2 cache across all panels. It is a multiple of ROWS, and covers DINOv2's
# 257 tokens.
BAND = 264
PREFETCHES_MAX = 64  # cache lines of the next panel that one tile prefetches
WEIGHT_MIN = 1e-15  # smaller weights become 0, because their products could be denormals, which are slow


class Dense:
    """A layer whose weights are packed in the order in which they are read: float32[panels, inputs, PANEL]."""

    def __init__(self, layer: Layer, activation: int = LINEAR) -> None:
        """Pack a layer's weights, float32[outputs, ...]. All axes but the first are flattened into inputs."""
        weight = layer.weight.reshape(len(layer.bias), -1)
        self._panels = aligned_zeros(-(-len(weight) // PANEL), weight.shape[1], PANEL)
        for number, panel in enumerate(self._panels):
            part = weight[number * PANEL : (number + 1) * PANEL]
            panel[:, : len(part)] = flush_tiny_weights(part).T
        self._bias = with_padded_channels(layer.bias)
        self._activation = activation
        self.outputs = len(self._bias)  # with padding

    def __call__(self, x: Floats, out: Floats, *, residual: bool = False) -> Floats:
        """Apply the layer to x, and return `out`.

        Args:
            x: float32[rows, inputs or more].
            out: float32[rows, outputs], which receives the result.
            residual: Add the result to `out` instead. Only for a layer without an activation.
        """
        _dense(x, self._panels, self._bias, self._activation, ADD if residual else ZEROS, out)
        return out


def flush_tiny_weights(weight: Floats) -> Floats:
    """Return the weights, with 0 for those below WEIGHT_MIN."""
    return np.where(np.abs(weight) < WEIGHT_MIN, np.float32(0), weight)


@kernel
def _dense(x, panels, bias, activation, start, out):
    """out = activation(x @ weights + bias). `start` is ZEROS to overwrite `out`, or ADD to accumulate into it."""
    (rows, outputs) = out.shape
    x_row_stride = x.shape[1]
    inputs = panels.shape[1]
    lines = inputs * VECTORS  # the number of cache lines in a panel
    for band in range(0, rows, BAND):
        for first in range(0, outputs, PANEL):
            vectors = min(VECTORS, (outputs - first) // LANES)
            panel, biases = at(panels, first * inputs), at(bias, first)
            prefetched_lines = 0 if band == 0 else lines
            for row in range(band, min(band + BAND, rows), ROWS):
                # Prefetch a part of the next panel. Otherwise its first tile would wait for main memory.
                count = min(PREFETCHES_MAX, lines - prefetched_lines)
                for line in range(count):
                    prefetch(panel, lines + prefetched_lines + line)
                prefetched_lines += count
                height = min(ROWS, rows - row)
                tile = at(out, row * outputs + first)
                # The argument lines are: tile size and mode, output, left operand, right operand, and loop counts.
                multiply(
                    height, vectors, start, np.intp(PLAIN),
                    tile, outputs, np.intp(LANES), tile, tile,
                    at(x, row * x_row_stride), x_row_stride, np.intp(1), np.intp(0),
                    panel, np.intp(LANES), np.intp(PANEL), np.intp(0),
                    np.intp(1), inputs,
                )  # fmt: skip
                for vector in range(vectors):
                    bias_vector = load(biases, vector)
                    for r in range(height):
                        cells = ptr_add(tile, r * outputs)
                        store(cells, vector, activate(activation, add(load(cells, vector), bias_vector)))
