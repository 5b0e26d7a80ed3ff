"""Convolution with any kernel size and stride, and its two gradients, as tiles over pixels of the image.

An image is float32[row][column][channel][16] for each group of 16 samples, and groups are `group_stride` floats apart.
Weights are float32[filter][row][column][channel]. The weights of one kernel row are contiguous, and so are the inputs
under it. The micro-kernel (tile.py) therefore covers kernel columns and channels in its inner loop, and kernel rows in
its outer loop. At the image's border only the part of the kernel inside the image is computed, so no padded copy is
made.

`layer` is a record with the layer's sizes (table.py), and `layer_row` points to that record. `layer.biases_at` is
negative if the layer has no biases. Names that end in `grads` hold gradients of the loss with respect to activations. A
tap is one position in the convolution kernel.

Samples are processed in groups of 16, with one sample in each lane of a SIMD vector. `start` selects what a result is
added to: ZEROS, BIASES, or the existing contents of the output (ADD). `finish` selects how the result is stored:
unchanged (PLAIN), after a ReLU (RELU), or zeroed where the forward activation is not positive (MASKED, the backward
pass of a ReLU).
"""

from gossip.builtin.kernels.dense import add_gradient, balanced_tile_rows
from gossip.builtin.kernels.lanes import (
    LANES,
    POINTER,
    add,
    load,
    ptr_add,
    store,
    sum_lanes,
    transpose,
    where_positive,
    zeros,
)
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, BIASES, PLAIN, SIZE, VECTORS, ZEROS, multiply
from gossip.kernels.compiling import kernel, shared_function


@kernel
def clip_to_image(start, count, size):
    """Return (first, end), the indices i in range(count) for which start + i lies in range(size)."""
    return max(0, -start), min(count, size - start)


@shared_function(LAYER, POINTER, POINTER)
def flip_weights(layer_row, weights, flipped):
    """Flip and transpose the weights: flipped[c, row, column, o] = weights[o, -1 - row, -1 - column, c].

    With stride 1, the backward pass is a convolution of the output gradients with the flipped weights.
    """
    layer = fields(layer_row)
    taps = layer.kernel * layer.kernel
    for o in range(layer.out_channels):
        for tap in range(taps):
            for c in range(layer.channels):
                flipped[(c * taps + taps - 1 - tap) * layer.out_channels + o] = weights[
                    (o * taps + tap) * layer.channels + c
                ]


@kernel
def convolve(
    height, width, channels, kernel_size, stride, padding, out_height, out_width, out_channels,
    start, finish, groups, group_stride, weights, biases, inputs, mask, outputs,
):  # fmt: skip
    """Compute a direct convolution: outputs[y, x, o] = sum over k of weights[o, k] * inputs[patch of (y, x), k].

    `start` and `finish` select how the outputs are initialised and stored (see tile.py).
    """
    filter_size = kernel_size * kernel_size * channels
    tile_height = balanced_tile_rows(out_channels)
    for group in range(0, groups, VECTORS):
        vectors = min(VECTORS, groups - group)
        for y in range(out_height):
            top = y * stride - padding
            row_first, row_end = clip_to_image(top, kernel_size, height)
            for x in range(out_width):
                left = x * stride - padding
                column_first, column_end = clip_to_image(left, kernel_size, width)
                corner = ((top + row_first) * width + left + column_first) * channels
                patch = ptr_add(inputs, group * group_stride + corner * LANES)
                tap = (row_first * kernel_size + column_first) * channels
                for first in range(0, out_channels, tile_height):
                    pixel = group * group_stride + ((y * out_width + x) * out_channels + first) * LANES
                    multiply(
                        min(tile_height, out_channels - first), vectors, start, finish,
                        ptr_add(outputs, pixel), LANES, group_stride, ptr_add(biases, first), ptr_add(mask, pixel),
                        ptr_add(weights, first * filter_size + tap), filter_size, 1, kernel_size * channels,
                        patch, group_stride, LANES, width * channels * LANES,
                        row_end - row_first, (column_end - column_first) * channels,
                    )  # fmt: skip


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 4)
def conv_forward(layer_row, finish, groups, group_stride, weights, biases, inputs, outputs):
    """Compute the forward pass of a convolution. `finish` is PLAIN or RELU."""
    layer = fields(layer_row)
    # The forward pass uses no mask, so `inputs` is passed again as a placeholder.
    convolve(
        layer.height, layer.width, layer.channels, layer.kernel, layer.stride, layer.padding,
        layer.out_height, layer.out_width, layer.out_channels,
        BIASES if layer.biases_at >= 0 else ZEROS, finish, groups, group_stride,
        weights, biases, inputs, inputs, outputs,
    )  # fmt: skip


@kernel
def _finish_pixel(rows, vectors, group_stride, init_mode, finish, target, mask):
    """Zero a pixel's gradients if no kernel tap covered it, and otherwise apply the ReLU mask if requested."""
    for vector in range(vectors):
        for row in range(rows):
            grads = ptr_add(target, vector * group_stride)
            if init_mode == ZEROS:
                store(grads, row, zeros())
            elif finish != PLAIN:
                store(grads, row, where_positive(load(ptr_add(mask, vector * group_stride), row), load(grads, row)))


@kernel
def _strided_backward(layer, start, finish, groups, group_stride, flipped, output_grads, inputs, input_grads):
    """Compute the input gradients for any stride, by summing over the kernel taps that cover each pixel."""
    taps = layer.kernel * layer.kernel
    tile_height = balanced_tile_rows(layer.channels)
    for group in range(0, groups, VECTORS):
        vectors = min(VECTORS, groups - group)
        for y in range(layer.height):
            for x in range(layer.width):
                for first in range(0, layer.channels, tile_height):
                    pixel = group * group_stride + ((y * layer.width + x) * layer.channels + first) * LANES
                    target = ptr_add(input_grads, pixel)
                    rows = min(tile_height, layer.channels - first)
                    init_mode = start
                    for tap in range(taps):
                        offset_y = y + layer.padding - tap // layer.kernel
                        offset_x = x + layer.padding - tap % layer.kernel
                        if offset_y % layer.stride or offset_x % layer.stride or offset_y < 0 or offset_x < 0:
                            continue
                        out_y, out_x = offset_y // layer.stride, offset_x // layer.stride
                        if out_y >= layer.out_height or out_x >= layer.out_width:
                            continue
                        multiply(
                            rows, vectors, init_mode, PLAIN,
                            target, LANES, group_stride, flipped, target,
                            ptr_add(flipped, (first * taps + taps - 1 - tap) * layer.out_channels),
                            taps * layer.out_channels, 1, 0,
                            ptr_add(output_grads, group * group_stride + (out_y * layer.out_width + out_x)
                                  * layer.out_channels * LANES), group_stride, LANES, 0,
                            1, layer.out_channels,
                        )  # fmt: skip
                        init_mode = ADD
                    _finish_pixel(rows, vectors, group_stride, init_mode, finish, target, ptr_add(inputs, pixel))


@shared_function(LAYER, *(SIZE,) * 4, *(POINTER,) * 4)
def conv_backward(layer_row, start, finish, groups, group_stride, flipped, output_grads, inputs, input_grads):
    """Compute the input gradients, with weights from `flip_weights`. `finish` is PLAIN, or MASKED by the inputs."""
    layer = fields(layer_row)
    if layer.stride == 1:  # the backward pass uses no biases, so `flipped` is passed again as a placeholder
        convolve(
            layer.out_height, layer.out_width, layer.out_channels, layer.kernel, 1, layer.kernel - 1 - layer.padding,
            layer.height, layer.width, layer.channels,
            start, finish, groups, group_stride, flipped, flipped, output_grads, inputs, input_grads,
        )  # fmt: skip
    else:
        _strided_backward(layer, start, finish, groups, group_stride, flipped, output_grads, inputs, input_grads)


@kernel
def transpose_row(row_size, overhang, padded_row_size, inputs, transposed):
    """Transpose one image row: transposed[sample][overhang + i] = inputs[i][sample], with zeros at both ends.

    `overhang` is the number of floats of zero padding before the row.
    """
    for first in range(0, row_size, LANES):
        transpose(ptr_add(inputs, first * LANES), LANES, ptr_add(transposed, overhang + first), padded_row_size)
    for sample in range(LANES):
        for i in range(overhang):
            transposed[sample * padded_row_size + i] = 0
        for i in range(overhang + row_size, padded_row_size):
            transposed[sample * padded_row_size + i] = 0


@kernel
def add_bias_gradient(layer, output_grads, bias_gradient):
    """Add the sum of `output_grads` over pixels and samples to `bias_gradient`, one cache-sized row at a time."""
    for y in range(layer.out_height):
        for o in range(layer.out_channels):
            total = zeros()
            for x in range(layer.out_width):
                total = add(total, load(output_grads, (y * layer.out_width + x) * layer.out_channels + o))
            bias_gradient[o] += sum_lanes(total)


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 5)
def conv_gradient(layer_row, groups, group_stride, inputs, output_grads, weight_gradient, bias_gradient, scratch):
    """Accumulate the gradients of a convolution's weights and biases.

    weight_gradient[o, k] += sum over pixels and samples of output_grads[o] * inputs[k]; biases likewise.

    The sum is over samples and pixels. So each row of an image is transposed once, to scratch[sample][column, channel],
    with zeros at both ends for the kernel's overhang, and multiplied with every row of the output that it touched.
    """
    layer = fields(layer_row)
    kernel_row_size = layer.kernel * layer.channels
    overhang = layer.padding * layer.channels
    row_size = layer.width * layer.channels
    padded_row_size = 2 * overhang + -(-row_size // LANES) * LANES  # rounded up to whole vectors
    edge_buffer = ptr_add(scratch, padded_row_size * LANES)
    tile_height = balanced_tile_rows(layer.out_channels)
    out_row_stride = layer.out_width * layer.out_channels * LANES
    for group in range(groups):
        for y in range(layer.height):
            transpose_row(
                row_size,
                overhang,
                padded_row_size,
                ptr_add(inputs, group * group_stride + y * row_size * LANES),
                scratch,
            )
            for row in range(layer.kernel):
                offset_y = y + layer.padding - row
                out_y = offset_y // layer.stride
                if offset_y < 0 or offset_y % layer.stride or out_y >= layer.out_height:
                    continue
                for first in range(0, layer.out_channels, tile_height):
                    grads = ptr_add(output_grads, group * group_stride + out_y * out_row_stride + first * LANES)
                    for column in range(0, kernel_row_size, VECTORS * LANES):
                        add_gradient(
                            min(tile_height, layer.out_channels - first),
                            min(VECTORS * LANES, kernel_row_size - column), ADD,
                            ptr_add(weight_gradient, (first * layer.kernel + row) * kernel_row_size + column),
                            layer.kernel * kernel_row_size, edge_buffer,
                            grads, LANES, 1, layer.out_channels * LANES,
                            ptr_add(scratch, column), padded_row_size, layer.stride * layer.channels,
                            layer.out_width, LANES,
                        )  # fmt: skip
        if layer.biases_at >= 0:
            add_bias_gradient(layer, ptr_add(output_grads, group * group_stride), bias_gradient)
