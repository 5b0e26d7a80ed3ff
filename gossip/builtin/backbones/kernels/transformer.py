"""Numba kernels for layer normalisation and attention.

A vector is a SIMD vector of LANES floats, and a lane is one of its elements. A panel is a matrix with PANEL columns.
"""

import math

import numpy as np

from gossip.builtin.backbones.kernels.activations import fast_maximum, power_of_two
from gossip.builtin.backbones.kernels.dense import PANEL
from gossip.builtin.kernels import lanes
from gossip.builtin.kernels.lanes import (
    LANES,
    add,
    add_product,
    at,
    load,
    ptr_add,
    splat,
    store,
    subtract,
    sum_lanes,
    zeros,
)
from gossip.builtin.kernels.tile import PLAIN, ROWS, VECTORS, ZEROS, multiply
from gossip.kernels.compiling import kernel

LOG2_E = math.log2(math.e)


@kernel
def layer_norm(x, weight, bias, epsilon, out):
    """out = (x - mean) / sqrt(variance + epsilon) * weight + bias, row by row; the channels have no padding."""
    rows, channels = x.shape
    for row in range(rows):
        values = at(x, row * channels)
        total = zeros()
        squares = zeros()
        for vector in range(channels // LANES):
            total = add(total, load(values, vector))
        mean = splat(sum_lanes(total) / channels)
        for vector in range(channels // LANES):
            centred = subtract(load(values, vector), mean)
            squares = add_product(squares, centred, centred)
        factor = splat(1 / math.sqrt(sum_lanes(squares) / channels + epsilon))
        for vector in range(channels // LANES):
            scaled = lanes.multiply(subtract(load(values, vector), mean), factor)
            result = add_product(load(at(bias, 0), vector), scaled, load(at(weight, 0), vector))
            store(at(out, row * channels), vector, result)


@kernel
def attend(queries, keys, values, heads, scratch, out):
    """out = softmax(queries @ keys.T / sqrt(size)) @ values, for the `size` channels of each head.

    queries, out: float32[n, heads * size]. keys, values: float32[tokens, heads * size]. scratch: float32[tokens + size
    + 1, PANEL]. Queries are transposed into a panel, PANEL at a time. Each lane then belongs to one query, so the
    softmax needs no sum across lanes.
    """
    tokens, channels = keys.shape
    size = channels // heads
    scale = np.float32(LOG2_E / math.sqrt(size))
    # `panel` holds the transposed queries, and then the unnormalised outputs. `totals` are the softmax's denominators.
    panel, totals, scores = at(scratch, 0), at(scratch, size * PANEL), at(scratch, (size + 1) * PANEL)
    for head_start in range(0, channels, size):
        for first in range(0, len(queries), PANEL):
            count = min(PANEL, len(queries) - first)
            vectors = (count + LANES - 1) // LANES
            for query in range(vectors * LANES):
                source = at(queries, (first + min(query, count - 1)) * channels + head_start)
                for channel in range(size):
                    panel[channel * PANEL + query] = source[channel] * scale
            _product(at(keys, head_start), channels, np.intp(1), tokens, size, panel, vectors, scores)
            for vector in range(vectors):
                store(totals, vector, _exponentiate(ptr_add(scores, vector * LANES), tokens))
            _product(at(values, head_start), np.intp(1), channels, size, tokens, scores, vectors, panel)
            for query in range(count):
                target = at(out, (first + query) * channels + head_start)
                factor = np.float32(1) / totals[query]
                for channel in range(size):
                    target[channel] = panel[channel * PANEL + query] * factor


@kernel
def _exponentiate(scores, rows):
    """Replace the first vector v of each row of a panel by 2 ** (v - maximum over rows), and return their sum."""
    largest = load(scores, 0)
    total = zeros()
    for row in range(rows):
        largest = fast_maximum(largest, load(scores, row * VECTORS))
    for row in range(rows):
        power = power_of_two(subtract(load(scores, row * VECTORS), largest))
        store(scores, row * VECTORS, power)
        total = add(total, power)
    return total


@kernel
def _product(left, left_row_stride, left_column_stride, rows, inner_size, right, vectors, out):
    """out = left @ right. `left` is [rows, inner_size] with the given strides, and `right` and `out` are panels."""
    for row in range(0, rows, ROWS):
        tile = ptr_add(out, row * PANEL)
        # The argument lines are: tile size and mode, output, left operand, right operand, and loop counts.
        multiply(
            min(ROWS, rows - row), vectors, np.intp(ZEROS), np.intp(PLAIN),
            tile, np.intp(PANEL), np.intp(LANES), tile, tile,
            ptr_add(left, row * left_row_stride), left_row_stride, left_column_stride, np.intp(0),
            right, np.intp(LANES), np.intp(PANEL), np.intp(0),
            np.intp(1), inner_size,
        )  # fmt: skip
