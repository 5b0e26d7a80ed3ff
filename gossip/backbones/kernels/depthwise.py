"""Depthwise convolutions, and what squeeze-and-excitation does channel by channel."""

from __future__ import annotations

from gossip.backbones.kernels.activations import activate
from gossip.backbones.kernels.compiling import kernel
from gossip.kernels.lanes import LANES, add, add_product, ahead, at, load, multiply, splat, store, zeros

COLUMNS = 7  # outputs that are summed at once: they fit into AVX2's registers, and divide 224 / 32


@kernel
def depthwise(x, side, weight, bias, stride, activation, out):
    """Convolve each channel with its own kernel, after padding with size // 2 zeros.

    x: float32[side * side, channels]. weight: float32[size, size, channels], size 3 or 5. out: float32[(side / stride)
    ** 2, channels]; side / stride is a multiple of COLUMNS.
    """
    size, _, channels = weight.shape
    vectors, padding, out_side = channels // LANES, size // 2, side // stride
    step = stride * vectors
    for row in range(out_side):
        top = row * stride - padding
        for column in range(0, out_side, COLUMNS):
            left = column * stride - padding
            for channel in range(0, channels, LANES):
                s0 = s1 = s2 = s3 = s4 = s5 = s6 = load(at(bias, channel), 0)
                for dx in range(size):
                    first = left + dx
                    for dy in range(max(0, -top), min(size, side - top)):
                        factor = load(at(weight, channel), (dy * size + dx) * vectors)
                        source = at(x, ((top + dy) * side + first) * channels + channel)
                        if first >= 0:
                            s0 = add_product(s0, factor, load(source, 0))
                        if first + stride >= 0:
                            s1 = add_product(s1, factor, load(source, step))
                        s2 = add_product(s2, factor, load(source, 2 * step))
                        s3 = add_product(s3, factor, load(source, 3 * step))
                        s4 = add_product(s4, factor, load(source, 4 * step))
                        if first + 5 * stride < side:
                            s5 = add_product(s5, factor, load(source, 5 * step))
                        if first + 6 * stride < side:
                            s6 = add_product(s6, factor, load(source, 6 * step))
                target = at(out, (row * out_side + column) * channels + channel)
                for total in (s0, s1, s2, s3, s4, s5, s6):
                    store(target, 0, activate(activation, total))
                    target = ahead(target, channels)


@kernel
def average(x, out):
    """out, float32[1, channels], is the mean of the rows of x."""
    rows, channels = x.shape
    for channel in range(0, channels, LANES):
        total = zeros()
        for row in range(rows):
            total = add(total, load(at(x, row * channels + channel), 0))
        store(at(out, channel), 0, multiply(total, splat(1 / rows)))


@kernel
def scale(x, factors):
    """x *= factors, float32[1, channels]."""
    rows, channels = x.shape
    for row in range(rows):
        values = at(x, row * channels)
        for vector in range(channels // LANES):
            store(values, vector, multiply(load(values, vector), load(at(factors, 0), vector)))
