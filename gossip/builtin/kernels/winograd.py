"""Convolution with fewer products: Winograd's F(m x m, 3 x 3) for m = 2 and 4, and F(2 x 2, 5 x 5).

See Lavin & Gray, "Fast Algorithms for Convolutional Neural Networks" (CVPR 2016, arXiv 1509.09308). An image is split
into patches of m + 2 by m + 2 pixels that overlap by 2. Patch and kernel are transformed, multiplied element-wise (each
of the (m + 2)^2 elements is a matrix product over channels), and transformed back to m by m pixels:

    outputs = A^T [ (G weights G^T) * (B^T patch B) ] A

That takes 36 products instead of 144 (m = 4), or 16 instead of 36 (m = 2). The backward pass to the inputs is the same
with flipped weights, and the weights' gradient is G^T [ (A gradients A^T) * (B^T patch B) ] G, summed over patches
and samples. `grads` are d loss / d value.

`kernel_side` is 3 or 5. Kernels of 5 x 5 use the same 6 by 6 patches as m = 4, which then overlap by 4 and give 2 by 2
pixels: 36 products instead of 100.

Every one of these transforms is M X M^T for a small constant matrix M (winograd_transforms.py). The digit in a
transform's name, as in `weights4`, is m, except that 5 denotes the transform for 5 x 5 kernels. The numbers of channels
and filters must be multiples of 16, because weights are transformed 16 channels at a time.

m = 4 loses precision, because its matrices hold numbers up to 8. Relative to direct convolution, gradients are off by

    channels and filters     16        64       128
    m = 2                4.3e-7    9.9e-7    1.3e-6
    m = 4                7.8e-7    1.8e-6    2.1e-6
    5 x 5                1.3e-6    2.2e-6    3.2e-6

models/winograd_accuracy.py measures this error before any m is used. tests/builtin/kernels/test_winograd.py has the
command that prints the table.

In the functions that call `fields(row)`, `row` points to a record with the layer's sizes (table.py).

Samples are processed in groups of 16, with one sample in each lane of a SIMD vector. `start` selects what a result is
added to: ZEROS, BIASES, or the existing contents of the output (ADD). `finish` selects how the result is stored:
unchanged (PLAIN), after a ReLU (RELU), or zeroed where the forward activation is not positive (MASKED, the backward
pass of a ReLU).
"""

from gossip.builtin.kernels import winograd_transforms
from gossip.builtin.kernels.conv import add_bias_gradient, clip_to_image
from gossip.builtin.kernels.dense import add_gradient, balanced_tile_rows
from gossip.builtin.kernels.lanes import (
    LANES,
    POINTER,
    add,
    load,
    maximum,
    prefetch,
    ptr_add,
    splat,
    store,
    transpose,
    where_positive,
    zeros,
)
from gossip.builtin.kernels.table import LAYER, fields
from gossip.builtin.kernels.tile import ADD, BIASES, MASKED, PLAIN, RELU, SIZE, VECTORS, ZEROS, multiply
from gossip.kernels.compiling import kernel, shared_function

# The number of patches that are accumulated into the weight gradient together. With two, the partial sums are loaded
# from memory half as often.
PATCHES_PER_PASS = 2


@kernel
def transform_patches(
    patch_side,
    channels,
    source,
    row_stride,
    column_stride,
    row_first,
    row_end,
    column_first,
    column_end,
    target,
    channel_stride,
    element_stride,
):
    """Write B^T patch B to `target` for every channel.

    `row_stride` and `column_stride` apply to `source`, and `channel_stride` and `element_stride` to `target`. All
    strides are in floats. The ranges from `*_first` to `*_end` are the part of the patch that lies inside the image.
    """
    if patch_side == 6:
        for c in range(channels):
            winograd_transforms.patch4(
                ptr_add(source, c * LANES), row_stride, column_stride, row_first, row_end, column_first, column_end,
                ptr_add(target, c * channel_stride), 6 * element_stride, element_stride,
            )  # fmt: skip
    else:
        for c in range(channels):
            winograd_transforms.patch2(
                ptr_add(source, c * LANES), row_stride, column_stride, row_first, row_end, column_first, column_end,
                ptr_add(target, c * channel_stride), 4 * element_stride, element_stride,
            )  # fmt: skip


@kernel
def transform_grads(
    m,
    kernel_side,
    channels,
    source,
    row_stride,
    column_stride,
    row_end,
    column_end,
    target,
    channel_stride,
    element_stride,
):
    """Write A gradients A^T to `target` for every channel, with the strides of `transform_patches`."""
    if m == 4:
        for c in range(channels):
            winograd_transforms.grads4(
                ptr_add(source, c * LANES), row_stride, column_stride, 0, row_end, 0, column_end,
                ptr_add(target, c * channel_stride), 6 * element_stride, element_stride,
            )  # fmt: skip
    elif kernel_side == 5:
        for c in range(channels):
            winograd_transforms.grads5(
                ptr_add(source, c * LANES), row_stride, column_stride, 0, row_end, 0, column_end,
                ptr_add(target, c * channel_stride), 6 * element_stride, element_stride,
            )  # fmt: skip
    else:
        for c in range(channels):
            winograd_transforms.grads2(
                ptr_add(source, c * LANES), row_stride, column_stride, 0, row_end, 0, column_end,
                ptr_add(target, c * channel_stride), 4 * element_stride, element_stride,
            )  # fmt: skip


@shared_function(*(SIZE,) * 4, POINTER, POINTER)
def transform_weights(m, kernel_side, filters, channels, weights, transformed):
    """Transform the weights: transformed[:, o, c] = G weights[o, :, :, c] G^T."""
    stride = filters * channels
    for o in range(filters):
        for c in range(0, channels, LANES):
            source, target = (
                ptr_add(weights, o * kernel_side * kernel_side * channels + c),
                ptr_add(transformed, o * channels + c),
            )
            if m == 4:
                winograd_transforms.weights4(source, 3 * channels, channels, 0, 3, 0, 3, target, 6 * stride, stride)
            elif kernel_side == 5:
                winograd_transforms.weights5(source, 5 * channels, channels, 0, 5, 0, 5, target, 6 * stride, stride)
            else:
                winograd_transforms.weights2(source, 3 * channels, channels, 0, 3, 0, 3, target, 4 * stride, stride)


@shared_function(*(SIZE,) * 4, POINTER)
def prefetch_pixel(element, m, width, channels, corner):
    """Prefetch the pixel with index `element` in the m by m square that starts at `corner`, if there is such a pixel.

    A tensor for 16 samples does not fit into a core's cache. So each element-wise product of a patch is overlapped with
    loading one pixel of the next patch. That patch's first rows and columns have already been read by earlier patches.
    """
    if element < m * m:
        pixel = (element // m * width + element % m) * channels
        for c in range(channels):
            prefetch(corner, pixel + c)


# -- Forward pass, and backward pass to the inputs ---------------------------------------------------


def scratch_size(m: int, channels: int, filters: int, kernel_side: int = 3) -> int:
    """Return the size of the scratch memory that `winograd` and `winograd_gradient` need, in floats."""
    patches_and_pixels = LANES * max(VECTORS, PATCHES_PER_PASS) * (channels + filters) + 2 * LANES
    gradient_sums_and_staging = channels * filters + LANES * LANES
    return (m + kernel_side - 1) ** 2 * (patches_and_pixels + gradient_sums_and_staging) + 16 * LANES * VECTORS


@kernel
def store_pixels(
    m,
    kernel_side,
    rows,
    columns,
    filters,
    out_width,
    start,
    finish,
    products,
    channel_stride,
    element_stride,
    biases,
    mask,
    outputs,
    buffer,
):
    """Apply the output transform A^T products A for every filter. See tile.py for `start` and `finish`."""
    for o in range(filters):
        if m == 4:
            winograd_transforms.pixels4(
                ptr_add(products, o * channel_stride),
                6 * element_stride,
                element_stride,
                0,
                6,
                0,
                6,
                buffer,
                4 * LANES,
                LANES,
            )
        elif kernel_side == 5:
            winograd_transforms.pixels5(
                ptr_add(products, o * channel_stride),
                6 * element_stride,
                element_stride,
                0,
                6,
                0,
                6,
                buffer,
                2 * LANES,
                LANES,
            )
        else:
            winograd_transforms.pixels2(
                ptr_add(products, o * channel_stride),
                4 * element_stride,
                element_stride,
                0,
                4,
                0,
                4,
                buffer,
                2 * LANES,
                LANES,
            )
        bias = splat(biases[o]) if start == BIASES else zeros()
        for row in range(rows):
            for column in range(columns):
                pixel = (row * out_width + column) * filters + o
                value = add(load(buffer, row * m + column), bias)
                if start == ADD:
                    value = add(value, load(outputs, pixel))
                if finish == RELU:
                    value = maximum(value, zeros())
                if finish == MASKED:
                    value = where_positive(load(mask, pixel), value)
                store(outputs, pixel, value)


@kernel
def winograd(
    m, kernel_side, height, width, channels, padding, out_height, out_width, filters,
    start, finish, groups, group_stride, transformed, biases, inputs, mask, outputs, scratch,
):  # fmt: skip
    """Compute the same as `conv.convolve` with stride 1, using weights from `transform_weights`."""
    patch_side = m + kernel_side - 1
    elements = patch_side * patch_side
    tile_height = balanced_tile_rows(filters)
    for group in range(groups):
        for y in range(0, out_height, m):
            for x in range(0, out_width, m * VECTORS):
                patch_count = min(VECTORS, -(-(out_width - x) // m))
                # Pad the strides to an odd number of cache lines, to avoid cache set conflicts.
                patch_stride = channels * patch_count * LANES + LANES
                pixel_stride = filters * patch_count * LANES + LANES
                patches = scratch
                pixels = ptr_add(scratch, elements * patch_stride)
                buffer = ptr_add(pixels, elements * pixel_stride)
                row_first, row_end = clip_to_image(y - padding, patch_side, height)
                for n in range(patch_count):
                    left = x + n * m - padding
                    column_first, column_end = clip_to_image(left, patch_side, width)
                    source = group * group_stride + ((y - padding) * width + left) * channels * LANES
                    transform_patches(
                        patch_side, channels, ptr_add(inputs, source), width * channels * LANES, channels * LANES,
                        row_first, row_end, column_first, column_end,
                        ptr_add(patches, n * LANES), patch_count * LANES, patch_stride,
                    )  # fmt: skip
                for element in range(elements):
                    for n in range(patch_count):
                        column = x + n * m
                        pixel = (y - padding + kernel_side - 1) * width + column + m * VECTORS + kernel_side - 3
                        source = group * group_stride + pixel * channels * LANES
                        target = group * group_stride + (y * out_width + column) * filters * LANES
                        prefetch_pixel(element, m, width, channels, ptr_add(inputs, source))
                        prefetch_pixel(element, m, out_width, filters, ptr_add(outputs, target))
                        if finish == MASKED:
                            prefetch_pixel(element, m, out_width, filters, ptr_add(mask, target))
                    for first_filter in range(0, filters, tile_height):
                        multiply(
                            min(tile_height, filters - first_filter), patch_count, ZEROS, PLAIN,
                            ptr_add(pixels, element * pixel_stride + first_filter * patch_count * LANES),
                            patch_count * LANES, LANES, biases, mask,
                            ptr_add(transformed, (element * filters + first_filter) * channels), channels, 1, 0,
                            ptr_add(patches, element * patch_stride), LANES, patch_count * LANES, 0,
                            1, channels,
                        )  # fmt: skip
                for n in range(patch_count):
                    column = x + n * m
                    target = group * group_stride + (y * out_width + column) * filters * LANES
                    store_pixels(
                        m, kernel_side, min(m, out_height - y), min(m, out_width - column),
                        filters, out_width, start, finish,
                        ptr_add(pixels, n * LANES), patch_count * LANES, pixel_stride, biases, ptr_add(mask, target),
                        ptr_add(outputs, target), buffer,
                    )  # fmt: skip


@shared_function(LAYER, *(SIZE,) * 3, *(POINTER,) * 5)
def winograd_forward(row, finish, groups, group_stride, transformed, biases, inputs, outputs, scratch):
    """Compute the forward pass of a Winograd convolution. `finish` is PLAIN or RELU."""
    layer = fields(row)
    winograd(
        layer.winograd, layer.kernel, layer.height, layer.width, layer.channels, layer.padding,
        layer.out_height, layer.out_width, layer.out_channels, BIASES if layer.biases_at >= 0 else ZEROS, finish,
        groups, group_stride, transformed, biases, inputs, inputs, outputs, scratch,
    )  # fmt: skip


@shared_function(LAYER, *(SIZE,) * 4, *(POINTER,) * 5)
def winograd_backward(
    row, start, finish, groups, group_stride, transformed, output_grads, inputs, input_grads, scratch
):
    """Compute the input gradients from the transformed flipped weights. `finish` is PLAIN, or MASKED by inputs."""
    layer = fields(row)
    winograd(
        layer.winograd, layer.kernel, layer.out_height, layer.out_width, layer.out_channels,
        layer.kernel - 1 - layer.padding, layer.height, layer.width, layer.channels, start, finish,
        groups, group_stride, transformed, transformed, output_grads, inputs, input_grads, scratch,
    )  # fmt: skip


# -- The gradient of the weights -----------------------------------------------------------------------


@shared_function(LAYER, *(SIZE,) * 2, *(POINTER,) * 5)
def winograd_gradient(row, groups, group_stride, inputs, output_grads, weight_gradient, bias_gradient, scratch):
    """Add to the weight and bias gradients, as `conv.conv_gradient` does, for stride 1.

    The sum is over samples, so the patches are transposed to [element][sample][channel].
    """
    layer = fields(row)
    m, kernel_side = layer.winograd, layer.kernel
    patch_side = m + kernel_side - 1
    elements = patch_side * patch_side
    channels, filters = layer.channels, layer.out_channels
    tile_height = balanced_tile_rows(filters)
    total = ptr_add(scratch, 0)
    for i in range(elements * channels * filters):
        total[i] = 0
    staging = ptr_add(scratch, elements * channels * filters)  # one patch of 16 channels, before it is transposed
    patches = ptr_add(staging, elements * LANES * LANES)
    for group in range(groups):
        group_grads = ptr_add(output_grads, group * group_stride)
        for y in range(0, layer.out_height, m):
            for x in range(0, layer.out_width, m * PATCHES_PER_PASS):
                patch_count = min(PATCHES_PER_PASS, -(-(layer.out_width - x) // m))
                patch_stride = patch_count * LANES * channels + LANES
                grad_stride = patch_count * LANES * filters + LANES
                grads = ptr_add(patches, elements * patch_stride)
                edge_buffer = ptr_add(grads, elements * grad_stride)
                row_first, row_end = clip_to_image(y - layer.padding, patch_side, layer.height)
                for n in range(patch_count):
                    left = x + n * m - layer.padding
                    column_first, column_end = clip_to_image(left, patch_side, layer.width)
                    source = group * group_stride + ((y - layer.padding) * layer.width + left) * channels * LANES
                    for c in range(0, channels, LANES):
                        transform_patches(
                            patch_side, LANES, ptr_add(inputs, source + c * LANES), layer.width * channels * LANES,
                            channels * LANES, row_first, row_end, column_first, column_end,
                            staging, LANES, LANES * LANES,
                        )  # fmt: skip
                        for element in range(elements):
                            transpose(
                                ptr_add(staging, element * LANES * LANES), LANES,
                                ptr_add(patches, element * patch_stride + n * LANES * channels + c), channels,
                            )  # fmt: skip
                    column = x + n * m
                    transform_grads(
                        m, kernel_side, filters, ptr_add(group_grads, (y * layer.out_width + column) * filters * LANES),
                        layer.out_width * filters * LANES, filters * LANES,
                        min(m, layer.out_height - y), min(m, layer.out_width - column),
                        ptr_add(grads, n * LANES), patch_count * LANES, grad_stride,
                    )  # fmt: skip
                for element in range(elements):
                    for n in range(patch_count):
                        column = x + (n + PATCHES_PER_PASS) * m
                        pixel = (y - layer.padding + kernel_side - 1) * layer.width + column + kernel_side - 3
                        source = group * group_stride + pixel * channels * LANES
                        prefetch_pixel(element, m, layer.width, channels, ptr_add(inputs, source))
                        source = (y * layer.out_width + column) * filters * LANES
                        prefetch_pixel(element, m, layer.out_width, filters, ptr_add(group_grads, source))
                    for first_filter in range(0, filters, tile_height):
                        for c in range(0, channels, VECTORS * LANES):
                            add_gradient(
                                min(tile_height, filters - first_filter), min(VECTORS * LANES, channels - c), ADD,
                                ptr_add(total, (element * filters + first_filter) * channels + c),
                                channels, edge_buffer,
                                ptr_add(grads, element * grad_stride + first_filter * patch_count * LANES),
                                patch_count * LANES, 1, 0,
                                ptr_add(patches, element * patch_stride + c), channels, 0,
                                1, patch_count * LANES,
                            )  # fmt: skip
        if layer.biases_at >= 0:
            add_bias_gradient(layer, group_grads, bias_gradient)
    stride = filters * channels
    for o in range(filters):
        for c in range(0, channels, LANES):
            source = ptr_add(total, o * channels + c)
            if m == 4:
                winograd_transforms.gradient4(source, 6 * stride, stride, 0, 6, 0, 6, staging, 3 * LANES, LANES)
            elif kernel_side == 5:
                winograd_transforms.gradient5(source, 6 * stride, stride, 0, 6, 0, 6, staging, 5 * LANES, LANES)
            else:
                winograd_transforms.gradient2(source, 4 * stride, stride, 0, 4, 0, 4, staging, 3 * LANES, LANES)
            target = ptr_add(weight_gradient, o * kernel_side * kernel_side * channels + c)
            for tap in range(kernel_side * kernel_side):
                tap_gradient = ptr_add(target, tap * channels)
                store(tap_gradient, 0, add(load(tap_gradient, 0), load(staging, tap)))
