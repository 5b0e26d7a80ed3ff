"""Max and mean pooling, for one group of 16 samples.

Images are float32[row][column][channel][16]. The last axis holds the 16 samples, one per SIMD lane. `layer_row` points
to a record with the layer's sizes (table.py), in which `kernel` is the side of the square window.

In the backward passes, `start == ADD` accumulates into `input_grads` instead of overwriting it. `finish == MASKED` also
applies the backward pass of a preceding ReLU, by zeroing the gradient where the input is not positive.
"""

import numpy as np

from gossip.builtin.kernels.lanes import (
    POINTER,
    add,
    load,
    maximum,
    multiply,
    splat,
    store,
    where_equal,
    where_positive,
    zeros,
)
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, MASKED, SIZE
from gossip.kernels.compiling import shared_function


@shared_function(LAYER, *(POINTER,) * 2)
def maxpool_forward(layer_row, inputs, outputs):
    """Compute max pooling.

    outputs[y, x, c] = the largest of inputs[y * kernel + row, x * kernel + column, c]; NaN if any input is NaN.
    """
    layer = fields(layer_row)
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            for c in range(layer.channels):
                corner = (y * layer.kernel * layer.width + x * layer.kernel) * layer.channels + c
                largest = load(inputs, corner)
                for row in range(layer.kernel):
                    for column in range(layer.kernel):
                        i = corner + (row * layer.width + column) * layer.channels
                        largest = maximum(largest, load(inputs, i))
                store(outputs, (y * layer.out_width + x) * layer.channels + c, largest)


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 4)
def maxpool_backward(layer_row, start, finish, inputs, outputs, output_grads, input_grads):
    """Route each output's gradient to the first maximum of its window. The other inputs get 0."""
    layer = fields(layer_row)
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            for c in range(layer.channels):
                corner = (y * layer.kernel * layer.width + x * layer.kernel) * layer.channels + c
                o = (y * layer.out_width + x) * layer.channels + c
                largest = load(outputs, o)
                unassigned_grad = load(output_grads, o)
                if finish == MASKED:
                    unassigned_grad = where_positive(largest, unassigned_grad)
                for row in range(layer.kernel):
                    for column in range(layer.kernel):
                        i = corner + (row * layer.width + column) * layer.channels
                        value = load(inputs, i)
                        grad = where_equal(value, largest, unassigned_grad, zeros())
                        unassigned_grad = where_equal(value, largest, zeros(), unassigned_grad)
                        if start == ADD:
                            grad = add(grad, load(input_grads, i))
                        store(input_grads, i, grad)


@shared_function(LAYER, *(POINTER,) * 2)
def meanpool_forward(layer_row, inputs, outputs):
    """Compute average pooling.

    outputs[y, x, c] = the mean of inputs[y * kernel + row, x * kernel + column, c].
    """
    layer = fields(layer_row)
    inverse_area = splat(np.float32(1.0 / (layer.kernel * layer.kernel)))
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            for c in range(layer.channels):
                corner = (y * layer.kernel * layer.width + x * layer.kernel) * layer.channels + c
                total = zeros()
                for row in range(layer.kernel):
                    for column in range(layer.kernel):
                        total = add(total, load(inputs, corner + (row * layer.width + column) * layer.channels))
                store(outputs, (y * layer.out_width + x) * layer.channels + c, multiply(total, inverse_area))


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 3)
def meanpool_backward(layer_row, start, finish, inputs, output_grads, input_grads):
    """Distribute each output's gradient equally over its window."""
    layer = fields(layer_row)
    inverse_area = splat(np.float32(1.0 / (layer.kernel * layer.kernel)))
    for y in range(layer.out_height):
        for x in range(layer.out_width):
            for c in range(layer.channels):
                corner = (y * layer.kernel * layer.width + x * layer.kernel) * layer.channels + c
                window_grad = multiply(load(output_grads, (y * layer.out_width + x) * layer.channels + c), inverse_area)
                for row in range(layer.kernel):
                    for column in range(layer.kernel):
                        i = corner + (row * layer.width + column) * layer.channels
                        grad = where_positive(load(inputs, i), window_grad) if finish == MASKED else window_grad
                        if start == ADD:
                            grad = add(grad, load(input_grads, i))
                        store(input_grads, i, grad)
