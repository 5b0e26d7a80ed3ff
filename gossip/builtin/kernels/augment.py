"""Copies training images into a batch, with random horizontal flips and random padded crops.

The random numbers for a sample are a function of a seed (`key`), the step number, and the sample's position in the
batch. So a node that continues from a checkpoint gets the same images as if it had not stopped.
"""

import numpy as np

from gossip.kernels.compiling import kernel
from gossip.kernels.momentum import derive_dither_key, splitmix64

# The increment of the splitmix64 generator: 2^64 divided by the golden ratio.
SPLITMIX64_INCREMENT = np.uint64(0x9E3779B97F4A7C15)


@kernel
def augment(images, indices, random_flip, max_shift, border, key, step, out):
    """Write randomly flipped and shifted copies of `images[indices]` to `out`.

    Args:
        images: uint8[n, height, width, channels], C-contiguous.
        indices: int64[batch]. Not bounds-checked.
        random_flip: Whether to mirror each image with a probability of 1/2.
        max_shift: The largest shift in each direction, in pixels, from 0 to the shorter side.
        border: uint8[channels], the colour of pixels from outside the image.
        key: uint64, the random seed.
        step: uint64, the number of the training step.
        out: uint8[>= batch, height, width, channels].
    """
    height, width, channels = images.shape[1:]
    pixels, out_pixels = images.reshape(-1), out.reshape(-1)
    shift_count = np.uint64(2 * max_shift + 1)
    for i in range(indices.size):
        random_bits = sample_random_bits(key, step, i)
        shift_y = np.int64((random_bits >> np.uint64(32)) % shift_count) - max_shift
        shift_x = np.int64((random_bits & np.uint64(0xFFFFFFFF)) % shift_count) - max_shift
        is_mirrored = random_flip and (random_bits >> np.uint64(63)) == np.uint64(1)
        first, end = max(0, -shift_x), min(width, width - shift_x)  # columns of `out` that have a source
        for y in range(height):
            row = (i * height + y) * width
            if not 0 <= y + shift_y < height:
                fill(border, out_pixels, row, row + width)
                continue
            source = (indices[i] * height + y + shift_y) * width + shift_x
            copy(pixels, (source + first) * channels, out_pixels, (row + first) * channels, (end - first) * channels)
            fill(border, out_pixels, row, row + first)
            fill(border, out_pixels, row + end, row + width)
            if is_mirrored:
                mirror(out_pixels, row * channels, width, channels)


@kernel
def copy(source, first, out, start, count):
    """Copy `count` bytes from source[first:] to out[start:]."""
    for i in range(count):
        out[start + i] = source[first + i]


@kernel
def fill(border, out, first, end):
    """Set the pixels in range(first, end) to the border colour."""
    for pixel in range(first, end):
        for c in range(border.size):
            out[pixel * border.size + c] = border[c]


@kernel
def mirror(row, start, width, channels):
    """Mirror one row of an image, in place."""
    for x in range(width // 2):
        left, right = start + x * channels, start + (width - 1 - x) * channels
        for c in range(channels):
            row[left + c], row[right + c] = row[right + c], row[left + c]


@kernel
def sample_random_bits(key, step, i):
    """Return 64 random bits for sample `i` of a step."""
    return splitmix64(derive_dither_key(key, step) + SPLITMIX64_INCREMENT * np.uint64(i + 1))
