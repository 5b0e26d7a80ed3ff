"""Dense layers: forward pass, backward pass and weight gradient, each a product of matrices computed in tiles.

inputs, outputs and their gradients (d loss / d value) are float32[feature][16] per group of samples; groups are
`group_stride` floats apart. Weights are float32[outputs][inputs], read in place from the parameter vector. `layer` is
a record with the layer's sizes (table.py), and `row` points to that record. `layer.channels` is the number of inputs,
and `layer.out_channels` is the number of outputs.

Samples are processed in groups of 16, with one sample in each lane of a SIMD vector. `start` selects what a result is
added to: ZEROS, BIASES, or the existing contents of the output (ADD). `finish` selects how the result is stored:
unchanged (PLAIN), after a ReLU (RELU), or zeroed where the forward activation is not positive (MASKED, the backward
pass of a ReLU). Where a call of `multiply` needs no biases or no mask, another pointer is passed as a placeholder.
"""

from gossip.builtin.kernels.lanes import LANES, POINTER, add, load, ptr_add, sum_lanes, transpose, zeros
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, BIASES, PLAIN, ROWS, SIZE, VECTORS, ZEROS, multiply
from gossip.kernels.compiling import kernel, shared_function


@kernel
def balanced_tile_rows(count):
    """Return a tile height that splits `count` rows evenly: 10 rows become 5 and 5, not 8 and 2."""
    tiles = -(-count // ROWS)
    return -(-count // tiles)


@kernel
def add_gradient(
    rows, columns, start, out, out_row, edge_buffer,
    left, left_row, left_step, left_run, right, right_step, right_run, runs, steps,
):  # fmt: skip
    """Compute a tile of a weight gradient: at most VECTORS vectors, each 16 columns wide. `start` is ZEROS or ADD.

    If the last vector would reach beyond the row, the tile is computed in `edge_buffer`, ROWS * VECTORS * 16 numbers of
    scratch, and then copied.

    `out`, `left` and `right` and their strides have the same meaning as in `tile.multiply`.
    """
    vectors = -(-columns // LANES)
    if columns == vectors * LANES:
        multiply(
            rows, vectors, start, PLAIN, out, out_row, LANES, out, out,
            left, left_row, left_step, left_run, right, LANES, right_step, right_run, runs, steps,
        )  # fmt: skip
        return
    if start == ADD:
        copy(rows, columns, out, out_row, edge_buffer, vectors * LANES)
    multiply(
        rows, vectors, start, PLAIN, edge_buffer, vectors * LANES, LANES, out, out,
        left, left_row, left_step, left_run, right, LANES, right_step, right_run, runs, steps,
    )  # fmt: skip
    copy(rows, columns, edge_buffer, vectors * LANES, out, out_row)


@kernel
def copy(rows, columns, source, source_row, target, target_row):
    """Copy a matrix of `rows` by `columns` floats. `source_row` and `target_row` are the row strides."""
    for row in range(rows):
        for column in range(columns):
            target[row * target_row + column] = source[row * source_row + column]


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 4)
def dense_forward(row, finish, groups, group_stride, weights, biases, inputs, outputs):
    """Compute the forward pass of a dense layer.

    outputs[o] = biases[o] + sum over k of weights[o, k] * inputs[k]; finish: PLAIN or RELU.
    """
    layer = fields(row)
    tile_height = balanced_tile_rows(layer.out_channels)
    for first in range(0, layer.out_channels, tile_height):
        rows = min(tile_height, layer.out_channels - first)
        for group in range(0, groups, VECTORS):
            multiply(
                rows, min(VECTORS, groups - group), BIASES, finish,
                ptr_add(outputs, group * group_stride + first * LANES), LANES, group_stride,
                ptr_add(biases, first), biases,
                ptr_add(weights, first * layer.channels), layer.channels, 1, 0,
                ptr_add(inputs, group * group_stride), group_stride, LANES, 0,
                1, layer.channels,
            )  # fmt: skip


@shared_function(LAYER, *(SIZE,) * 4, *(POINTER,) * 4)
def dense_backward(row, start, finish, groups, group_stride, weights, output_grads, inputs, input_grads):
    """Compute the gradients of a dense layer's inputs.

    input_grads[k] = sum over o of weights[o, k] * output_grads[o]; finish: PLAIN, or MASKED by the inputs.
    """
    layer = fields(row)
    tile_height = balanced_tile_rows(layer.channels)
    for first in range(0, layer.channels, tile_height):
        rows = min(tile_height, layer.channels - first)
        for group in range(0, groups, VECTORS):
            offset = group * group_stride + first * LANES
            multiply(
                rows, min(VECTORS, groups - group), start, finish,
                ptr_add(input_grads, offset), LANES, group_stride, weights, ptr_add(inputs, offset),
                ptr_add(weights, first), 1, layer.channels, 0,
                ptr_add(output_grads, group * group_stride), group_stride, LANES, 0,
                1, layer.out_channels,
            )  # fmt: skip


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 5)
def dense_gradient(
    row, is_first_micro_batch, groups, group_stride, inputs, output_grads, weight_gradient, bias_gradient, scratch
):
    """Compute the gradients of a dense layer's weights and biases. Overwrite them in the first micro-batch, else add.

    weight_gradient[o, k] is the sum over samples of output_grads[o] * inputs[k], so the inputs are first transposed to
    scratch[sample][k]. models/execution_plan.py computes the size of `scratch`.
    """
    layer = fields(row)
    width = -(-layer.channels // LANES) * LANES  # the number of inputs, rounded up to whole vectors
    for group in range(groups):
        for first in range(0, layer.channels, LANES):
            source = ptr_add(inputs, group * group_stride + first * LANES)
            transpose(source, LANES, ptr_add(scratch, group * LANES * width + first), width)
    edge_buffer = ptr_add(scratch, groups * LANES * width)
    start = ZEROS if is_first_micro_batch else ADD
    tile_height = balanced_tile_rows(layer.out_channels)
    for first in range(0, layer.out_channels, tile_height):
        rows = min(tile_height, layer.out_channels - first)
        grads = ptr_add(output_grads, first * LANES)
        for column in range(0, layer.channels, VECTORS * LANES):
            add_gradient(
                rows, min(VECTORS * LANES, layer.channels - column), start,
                ptr_add(weight_gradient, first * layer.channels + column), layer.channels, edge_buffer,
                grads, LANES, 1, group_stride,
                ptr_add(scratch, column), width, LANES * width,
                groups, LANES,
            )  # fmt: skip
    for o in range(layer.out_channels):
        total = zeros()
        for group in range(groups):
            total = add(total, load(ptr_add(output_grads, group * group_stride), o))
        if is_first_micro_batch:
            bias_gradient[o] = 0
        bias_gradient[o] += sum_lanes(total)
