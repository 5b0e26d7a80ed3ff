"""Kernels for residual connections, and for a ReLU that cannot be fused into another layer.

He et al., "Deep Residual Learning for Image Recognition" (CVPR 2016, arXiv 1512.03385). If the shortcut tensor is
larger than the output, only every `stride`-th row and column is added. If it has fewer channels, it is padded with
zeros (the paper's option A, which has no parameters). Images are float32[row][column][channel][16], where the last axis
holds 16 samples. `layer_row` points to a record with the layer's sizes (table.py). Its `height`, `width` and `channels`
describe the shortcut tensor, and its `padding` is the first output channel to which the shortcut is added.

`start` selects what a result is added to: ZEROS, BIASES, or the existing contents of the output (ADD). `finish` selects
how the result is stored: unchanged (PLAIN), after a ReLU (RELU), or zeroed where the forward activation is not positive
(MASKED, the backward pass of a ReLU).
"""

from gossip.builtin.kernels.lanes import POINTER, add, load, maximum, store, where_positive, zeros
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, MASKED, RELU, SIZE
from gossip.kernels.compiling import shared_function


@shared_function(LAYER, SIZE, *(POINTER,) * 3)
def sum_forward(layer_row, finish, inputs, shortcut, outputs):
    """Compute outputs = inputs + shortcut. `finish` is PLAIN or RELU."""
    layer = fields(layer_row)
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            out_index = (y * layer.out_width + x) * layer.out_channels
            shortcut_index = (y * layer.width + x) * layer.stride * layer.channels
            for c in range(layer.out_channels):
                value = load(inputs, out_index + c)
                shortcut_channel = c - layer.padding
                if 0 <= shortcut_channel < layer.channels:
                    value = add(value, load(shortcut, shortcut_index + shortcut_channel))
                if finish == RELU:
                    value = maximum(value, zeros())
                store(outputs, out_index + c, value)


@shared_function(*(SIZE,) * 3, *(POINTER,) * 3)
def propagate_grads(count, start, finish, values, output_grads, input_grads):
    """Copy or add the gradients of `count` features to `input_grads`. MASKED zeroes them where `values` are 0."""
    for i in range(count):
        grad = load(output_grads, i)
        if start == ADD:
            grad = add(grad, load(input_grads, i))
        if finish == MASKED:
            grad = where_positive(load(values, i), grad)
        store(input_grads, i, grad)


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 3)
def shortcut_backward(layer_row, start, finish, shortcut, output_grads, shortcut_grads):
    """Propagate the output gradients to the shortcut tensor, taking its stride and channel offset into account."""
    layer = fields(layer_row)
    if start != ADD:
        for i in range(layer.height * layer.width * layer.channels):
            store(shortcut_grads, i, zeros())
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            out_index = (y * layer.out_width + x) * layer.out_channels + layer.padding
            shortcut_index = (y * layer.width + x) * layer.stride * layer.channels
            for c in range(min(layer.channels, layer.out_channels - layer.padding)):
                grad = add(load(output_grads, out_index + c), load(shortcut_grads, shortcut_index + c))
                if finish == MASKED:
                    grad = where_positive(load(shortcut, shortcut_index + c), grad)
                store(shortcut_grads, shortcut_index + c, grad)


@shared_function(SIZE, *(POINTER,) * 2)
def relu_forward(count, inputs, outputs):
    """Compute outputs = max(inputs, 0), propagating NaN."""
    for i in range(count):
        store(outputs, i, maximum(load(inputs, i), zeros()))


@shared_function(*(SIZE,) * 2, *(POINTER,) * 3)
def relu_backward(count, start, outputs, output_grads, input_grads):
    """Copy or add `output_grads` to `input_grads`, with 0 where the ReLU's output is 0."""
    for i in range(count):
        grad = where_positive(load(outputs, i), load(output_grads, i))
        if start == ADD:
            grad = add(grad, load(input_grads, i))
        store(input_grads, i, grad)
