"""Kernels for depthwise convolutions, and for the pooling and scaling of squeeze-and-excitation."""

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from gossip.builtin.backbones.kernels.activations import activate
from gossip.builtin.kernels.lanes import (
    LANES,
    POINTER,
    VECTOR,
    add,
    at,
    lanes,
    load,
    multiply,
    multiply_add,
    ptr_add,
    splat,
    store,
    zeros,
)
from gossip.kernels.compiling import kernel

# The number of adjacent outputs that are computed together. Seven accumulators fit into AVX2's registers, and every
# feature map's width is a multiple of 224 / 32 = 7.
COLUMNS = 7
SHAPES = ((3, 1), (3, 2), (5, 1), (5, 2))  # the supported (kernel size, stride) pairs


@intrinsic
def _sum_taps(typing_context, shape, bias, taps, source, rows, first, side, channels):
    """Compute COLUMNS adjacent outputs of 16 channels, for the size and stride SHAPES[shape].

    `taps` and `source` point to the first of `rows` rows of the weights and of the image. `first` is the column of the
    first output's centre. The code is unrolled for each shape, so that an input is loaded once for all its outputs.
    """
    result = types.UniTuple(lanes, COLUMNS)

    def emit(context, builder, signature, args):
        shape, bias, taps, source, rows, first, side, channels = args
        sums = [cgutils.alloca_once_value(builder, bias) for _ in range(COLUMNS)]
        index_constant = side.type

        def vector(pointer, row, width, column):
            address = builder.gep(pointer, [builder.mul(builder.add(builder.mul(row, width), column), channels)])
            return builder.load(builder.bitcast(address, VECTOR.as_pointer()), align=4)

        def pixel(row, offset, may_be_outside):
            column = builder.add(first, index_constant(offset))
            if not may_be_outside:
                return vector(source, row, side, column)
            inside = builder.icmp_unsigned("<", column, side)
            value = vector(source, row, side, builder.select(inside, column, first))
            return builder.select(inside, value, ir.Constant(VECTOR, None))

        for index, (size, stride) in enumerate(SHAPES):
            is_selected = builder.icmp_signed("==", shape, index_constant(index))
            with builder.if_then(is_selected), cgutils.for_range(builder, rows) as loop:
                for offset in range(-(size // 2), (COLUMNS - 1) * stride + size // 2 + 1):
                    value = pixel(loop.index, offset, not 0 <= offset < COLUMNS * stride)
                    for column, total in enumerate(sums):
                        tap = offset - column * stride + size // 2
                        if 0 <= tap < size:
                            factor = vector(taps, loop.index, index_constant(size), index_constant(tap))
                            builder.store(multiply_add(builder, factor, value, builder.load(total)), total)
        return context.make_tuple(builder, result, [builder.load(total) for total in sums])

    return result(types.intp, lanes, POINTER, POINTER, *(types.intp,) * 4), emit


@kernel
def depthwise(x, side, weight, bias, shape, activation, out):
    """Convolve each channel with its own kernel, after padding with size // 2 zeros. SHAPES[shape] is (size, stride).

    x: float32[side * side, channels]. weight: float32[size, size, channels]. out: float32[(side / stride) ** 2,
    channels]; side / stride is a multiple of COLUMNS.
    """
    (size, stride) = SHAPES[shape]
    channels = len(bias)
    out_side = side // stride
    for row in range(out_side):
        top = row * stride - size // 2
        rows_above_image = max(0, -top)
        rows = min(size, side - top) - rows_above_image
        for column in range(0, out_side, COLUMNS):
            for channel in range(0, channels, LANES):
                taps = at(weight, rows_above_image * size * channels + channel)
                source = at(x, (top + rows_above_image) * side * channels + channel)
                target = at(out, (row * out_side + column) * channels + channel)
                sums = _sum_taps(shape, load(at(bias, channel), 0), taps, source, rows, column * stride, side, channels)
                for index in range(COLUMNS):
                    store(ptr_add(target, index * channels), 0, activate(activation, sums[index]))


@kernel
def average(x, out):
    """Write the mean of the rows of x to out, float32[1, channels]."""
    rows, channels = x.shape
    for channel in range(0, channels, LANES):
        total = zeros()
        for row in range(rows):
            total = add(total, load(at(x, row * channels + channel), 0))
        store(at(out, channel), 0, multiply(total, splat(1 / rows)))


@kernel
def scale(x, factors):
    """Multiply each row of x in place by factors, float32[1, channels]."""
    rows, channels = x.shape
    for row in range(rows):
        values = at(x, row * channels)
        for vector in range(channels // LANES):
            store(values, vector, multiply(load(values, vector), load(at(factors, 0), vector)))
