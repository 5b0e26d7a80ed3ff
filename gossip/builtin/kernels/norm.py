"""Batch and group normalisation, optionally fused with a residual addition and a ReLU.

See Ioffe & Szegedy (arXiv 1502.03167) and Wu & He (arXiv 1803.08494). Images are float32[pixel][channel][16] for each
group of 16 samples, and groups are `group_stride` floats apart. `lane_mask`, float32[groups][16], is 1 for a sample and
0 for an unused SIMD lane, which is excluded from the statistics and gets no gradient. `grads` are d loss / d value.

Batch normalisation needs the whole batch. In its `cache`, float32[CACHE_ROWS][channels], row 0 holds the batch's mean,
row 1 holds 1 / sqrt(variance + epsilon), rows 2 to 4 hold temporary factors, and rows R and D hold r and d (see below).

The running statistics are in the parameter vector. Their "gradient" is their difference from this batch's statistics,
and the optimizer moves them by a fixed fraction of it. A forward and backward pass therefore writes only to the
gradient, even with several threads, and nodes average the statistics with their peers like any other parameter.

A normalised value is multiplied by r, and d is added. They are 1 and 0, except in batch renormalisation (Ioffe 2017,
arXiv 1702.03275): there, r and d correct the value as if it had been normalised with the running statistics. No
gradient flows through r and d.

Group normalisation is computed for each sample alone, so its `cache` has one value per lane.

`layer_row` points to a record with the layer's sizes (table.py). `start` selects what a result is added to: ZEROS,
BIASES, or the existing contents of the output (ADD). `finish` selects how the result is stored: unchanged (PLAIN),
after a ReLU (RELU), or zeroed where the forward activation is not positive (MASKED, the backward pass of a ReLU).
"""

import math

import numpy as np
from numba import types

from gossip.builtin.kernels.lanes import (
    LANES,
    POINTER,
    add,
    add_product,
    load,
    maximum,
    multiply,
    ptr_add,
    splat,
    store,
    subtract,
    sum_lanes,
    where_positive,
    zeros,
)
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, MASKED, RELU, SIZE
from gossip.kernels.compiling import shared_function
from gossip.kernels.renormalisation import D_MAX, R_MAX

EPSILON = 1e-5
CACHE_ROWS = 7  # the number of rows in `cache`
R = 5  # the row of `cache` that holds r
D = 6  # the row of `cache` that holds d
FLOAT64_POINTER = types.CPointer(types.float64)


@shared_function(LAYER, SIZE, SIZE, POINTER, POINTER, FLOAT64_POINTER)
def batch_statistics(layer_row, groups, group_stride, lane_mask, inputs, sums):
    """Write to sums, float64[2][channels], the sum of every channel's values and that of their squares.

    Values are added in float32 along a row of the image, and in float64 from there on. A mean far from 0 reduces
    precision: the error of the gradients is 2e-6 if the mean is 10 standard deviations from 0, and 7e-6 at 30 standard
    deviations.
    """
    layer = fields(layer_row)
    channels, width = layer.channels, layer.width
    for i in range(2 * channels):
        sums[i] = 0
    for group in range(groups):
        mask = load(lane_mask, group)
        for y in range(layer.height):
            image_row = ptr_add(inputs, group * group_stride + y * width * channels * LANES)
            for c in range(channels):
                total = squares = zeros()
                for x in range(width):
                    value = multiply(load(image_row, x * channels + c), mask)
                    total = add(total, value)
                    squares = add_product(squares, value, value)
                sums[c] += sum_lanes(total)
                sums[channels + c] += sum_lanes(squares)


@shared_function(LAYER, SIZE, FLOAT64_POINTER, *(POINTER,) * 3)
def batchnorm_store_statistics(layer_row, samples, sums, statistics, statistics_gradient, cache):
    """Compute the batch's statistics from `sums`, store them in `cache`, and set the running statistics' gradient.

    statistics: float32[2][channels], running mean and variance (the unbiased estimate, as is usual).
    """
    layer = fields(layer_row)
    channels = layer.channels
    count = samples * layer.height * layer.width
    for c in range(channels):
        mean = sums[c] / count
        variance = max(0.0, sums[channels + c] / count - mean * mean)
        cache[c] = mean
        cache[layer.channels + c] = 1 / math.sqrt(variance + EPSILON)
        statistics_gradient[c] = statistics[c] - mean
        statistics_gradient[layer.channels + c] = statistics[layer.channels + c] - variance * count / max(1, count - 1)
        r, d = 1.0, 0.0
        if layer.renormalises:
            inverse_std = 1 / math.sqrt(max(np.float32(0), statistics[channels + c]) + EPSILON)
            r = min(max(math.sqrt(variance + EPSILON) * inverse_std, 1 / R_MAX), R_MAX)
            d = min(max((mean - statistics[c]) * inverse_std, -D_MAX), D_MAX)
            strength = layer.renormalises / 100  # `renormalises` is a percentage
            r, d = 1 + strength * (r - 1), strength * d
        cache[R * channels + c], cache[D * channels + c] = r, d


@shared_function(LAYER, POINTER, POINTER)
def batchnorm_use_running(layer_row, statistics, cache):
    """Copy the running statistics to `cache` for evaluation.

    Quantised averaging with peers can make a variance slightly negative, so variances are clamped to 0.
    """
    layer = fields(layer_row)
    for c in range(layer.channels):
        cache[c] = statistics[c]
        variance = max(np.float32(0), statistics[layer.channels + c])
        cache[layer.channels + c] = 1 / math.sqrt(variance + EPSILON)
        cache[R * layer.channels + c], cache[D * layer.channels + c] = 1, 0


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 6)
def batchnorm_forward(layer_row, finish, groups, group_stride, scales, biases, cache, inputs, shortcut, outputs):
    """Compute the forward pass of a batch normalisation. `finish` is PLAIN or RELU.

    outputs = scales * (r * normalised inputs + d) + biases. If `layer.adds` is set, the residual `shortcut` is added.
    """
    layer = fields(layer_row)
    channels = layer.channels
    factors, constants = ptr_add(cache, 2 * channels), ptr_add(cache, 3 * channels)
    for c in range(channels):
        factors[c] = scales[c] * cache[R * channels + c] * cache[channels + c]
        constants[c] = biases[c] + scales[c] * cache[D * channels + c] - cache[c] * factors[c]
    for group in range(groups):
        for pixel in range(layer.height * layer.width):
            pixel_offset = group * group_stride + pixel * channels * LANES
            for c in range(channels):
                value = add_product(splat(constants[c]), load(ptr_add(inputs, pixel_offset), c), splat(factors[c]))
                if layer.adds:
                    value = add(value, load(ptr_add(shortcut, pixel_offset), c))
                if finish == RELU:
                    value = maximum(value, zeros())
                store(ptr_add(outputs, pixel_offset), c, value)


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 3, FLOAT64_POINTER)
def batchnorm_grad_sums(layer_row, groups, group_stride, cache, inputs, output_grads, sums):
    """Write the sums of output_grads and of output_grads * normalised inputs to `sums`, float64[2][channels]."""
    layer = fields(layer_row)
    channels, width = layer.channels, layer.width
    for i in range(2 * channels):
        sums[i] = 0
    for group in range(groups):
        for y in range(layer.height):
            row_offset = group * group_stride + y * width * channels * LANES
            for c in range(channels):
                total = products = zeros()
                mean = splat(cache[c])
                for x in range(width):
                    grad = load(ptr_add(output_grads, row_offset), x * channels + c)
                    total = add(total, grad)
                    deviation = subtract(load(ptr_add(inputs, row_offset), x * channels + c), mean)
                    products = add_product(products, grad, deviation)
                sums[c] += sum_lanes(total)
                sums[channels + c] += sum_lanes(products) * np.float64(cache[channels + c])


@shared_function(LAYER, *(SIZE,) * 5, *(POINTER,) * 3, FLOAT64_POINTER, *(POINTER,) * 3)
def batchnorm_backward(
    layer_row,
    start,
    finish,
    groups,
    group_stride,
    samples,
    lane_mask,
    scales,
    cache,
    sums,
    inputs,
    output_grads,
    input_grads,
):
    """Compute the input gradients of a batch normalisation.

    With g = output_grads and normalised inputs z: input_grads = r * scales / std * (g - mean(g) - z * mean(g * z)).
    """
    layer = fields(layer_row)
    channels = layer.channels
    count = samples * layer.height * layer.width
    grad_factors = ptr_add(cache, 2 * channels)
    value_factors = ptr_add(cache, 3 * channels)
    constants = ptr_add(cache, 4 * channels)
    for c in range(channels):
        inverse_std = np.float64(cache[channels + c])
        factor = scales[c] * cache[R * channels + c] * inverse_std
        value_factor = -factor * inverse_std * sums[channels + c] / count
        grad_factors[c], value_factors[c] = factor, value_factor
        constants[c] = -factor * sums[c] / count - value_factor * cache[c]
    for group in range(groups):
        mask = load(lane_mask, group)
        for pixel in range(layer.height * layer.width):
            pixel_offset = group * group_stride + pixel * channels * LANES
            for c in range(channels):
                value = load(ptr_add(inputs, pixel_offset), c)
                grad = add_product(
                    splat(constants[c]), load(ptr_add(output_grads, pixel_offset), c), splat(grad_factors[c])
                )
                grad = multiply(add_product(grad, value, splat(value_factors[c])), mask)
                if start == ADD:
                    grad = add(grad, load(ptr_add(input_grads, pixel_offset), c))
                if finish == MASKED:
                    grad = where_positive(value, grad)
                store(ptr_add(input_grads, pixel_offset), c, grad)


# -- Group normalisation ---------------------------------------------------------------------------------


@shared_function(LAYER, SIZE, *(POINTER,) * 6)
def groupnorm_forward(layer_row, finish, scales, biases, cache, inputs, shortcut, outputs):
    """Apply group normalisation to 16 samples. `layer.parts` is the number of channel groups.

    `cache`, float32[2][layer.parts][16], receives the mean and 1 / std of each channel group and sample.
    """
    layer = fields(layer_row)
    channels_per_group = layer.channels // layer.parts
    pixels = layer.height * layer.width
    mean_factor = splat(np.float32(1 / (channels_per_group * pixels)))
    for channel_group in range(layer.parts):
        total = zeros()
        for pixel in range(pixels):
            for c in range(channel_group * channels_per_group, (channel_group + 1) * channels_per_group):
                total = add(total, load(inputs, pixel * layer.channels + c))
        mean = multiply(total, mean_factor)
        squares = zeros()
        for pixel in range(pixels):
            for c in range(channel_group * channels_per_group, (channel_group + 1) * channels_per_group):
                deviation = subtract(load(inputs, pixel * layer.channels + c), mean)
                squares = add_product(squares, deviation, deviation)
        store(cache, channel_group, mean)
        inverse_stds = ptr_add(cache, (layer.parts + channel_group) * LANES)
        store(inverse_stds, 0, multiply(squares, mean_factor))
        for lane in range(LANES):
            inverse_stds[lane] = 1 / math.sqrt(inverse_stds[lane] + EPSILON)
        inverse_std = load(inverse_stds, 0)
        for pixel in range(pixels):
            for c in range(channel_group * channels_per_group, (channel_group + 1) * channels_per_group):
                i = pixel * layer.channels + c
                normalised = multiply(subtract(load(inputs, i), mean), inverse_std)
                value = add_product(splat(biases[c]), normalised, splat(scales[c]))
                if layer.adds:
                    value = add(value, load(shortcut, i))
                if finish == RELU:
                    value = maximum(value, zeros())
                store(outputs, i, value)


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 7)
def groupnorm_backward(
    layer_row,
    start,
    finish,
    needs_input_grads,
    scales,
    cache,
    inputs,
    output_grads,
    input_grads,
    scale_gradient,
    bias_gradient,
):
    """Compute the input gradients for 16 samples, and add to the gradients of the scales and biases."""
    layer = fields(layer_row)
    channels_per_group = layer.channels // layer.parts
    pixels = layer.height * layer.width
    mean_factor = splat(np.float32(-1 / (channels_per_group * pixels)))
    for channel_group in range(layer.parts):
        mean, inverse_std = load(cache, channel_group), load(cache, layer.parts + channel_group)
        grads = products = zeros()
        for c in range(channel_group * channels_per_group, (channel_group + 1) * channels_per_group):
            total = weighted_total = zeros()
            for pixel in range(pixels):
                i = pixel * layer.channels + c
                grad = load(output_grads, i)
                total = add(total, grad)
                weighted_total = add_product(
                    weighted_total, grad, multiply(subtract(load(inputs, i), mean), inverse_std)
                )
            scale_gradient[c] += sum_lanes(weighted_total)
            bias_gradient[c] += sum_lanes(total)
            grads = add_product(grads, total, splat(scales[c]))
            products = add_product(products, weighted_total, splat(scales[c]))
        if not needs_input_grads:
            continue
        constant, normalised_factor = multiply(grads, mean_factor), multiply(products, mean_factor)
        for pixel in range(pixels):
            for c in range(channel_group * channels_per_group, (channel_group + 1) * channels_per_group):
                i = pixel * layer.channels + c
                value = load(inputs, i)
                grad = add_product(constant, load(output_grads, i), splat(scales[c]))
                grad = add_product(grad, multiply(subtract(value, mean), inverse_std), normalised_factor)
                grad = multiply(grad, inverse_std)
                if start == ADD:
                    grad = add(grad, load(input_grads, i))
                if finish == MASKED:
                    grad = where_positive(value, grad)
                store(input_grads, i, grad)
