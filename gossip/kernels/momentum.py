"""Quantises momentum to 2 bits: the scale of a block in one byte, and one of four levels for each coordinate.

The scale S is the block's largest magnitude, rounded up, and the levels are -S, -S/3, S/3 and S. Sender and receiver
draw the same random number u for every coordinate. The sender adds it before it rounds, and the receiver subtracts it
(subtractive dither, Roberts 1962; Schuchman 1964). The received value is then unbiased, and its error always has a
variance of step^2 / 12, where step is the distance between two levels. Stochastic rounding is also unbiased, but near
0, where most coordinates are, its variance is three times as large, which costs accuracy.

The byte that encodes the scale is called the code. A block without momentum has code 0, and is not averaged.
Coordinates that are exactly 0 (padding, dead units) are not averaged either. None of the four levels is 0, so averaging
would only add noise to those coordinates.
"""

import math

import numpy as np

from gossip.kernels.bit_packing import from_plane, to_plane
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX, in_blocks
from gossip.kernels.compiling import kernel
from gossip.kernels.ranges import CODE_OF_ONE, CODES_PER_OCTAVE, RANGE_CODE_MAX, RANGES

BLOCK_BYTES = BLOCK // 8  # bytes in one bit plane of a block
PEER_SCALE_RATIO_MAX = 8.0  # `mix` skips a block if the peer's scale exceeds this multiple of our largest magnitude

# The constants of the splitmix64 random number generator.
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)
_SHIFT_1 = np.uint64(30)
_SHIFT_2 = np.uint64(27)
_SHIFT_3 = np.uint64(31)
# Flags for a coordinate's two bits: the level is positive, and the level is -S or S. Each coordinate's flags occupy a
# full byte during the computation, because loops over single bits do not vectorise.
_POSITIVE = 1
_OUTER = 2


@kernel
def quantise(momentum, blocks, key, codes, signs, outer):
    """Quantise blocks of momentum to 2 bits per coordinate.

    With step = 2 S / 3, a value m is encoded as k = floor(m / step + u), which lies in -2..1. The receiver decodes k as
    (k + 1/2 - u) * step.

    Args:
        momentum: float32[dim].
        blocks: int32[n], the blocks to quantise.
        key: uint64, the dither's seed. Use a new one for every call, or the errors do not average out.
        codes: Output, uint8[n]: S as a byte (see `scale_code`). It is 0 for a block without momentum, or with a value
            that is NaN or above MAGNITUDE_MAX. Such a block's bit planes are 0.
        signs: Output, uint8[n * BLOCK_BYTES], a little-endian bit plane: whether each level is positive.
        outer: Output, a second such plane: whether each level is -S or S.
    """
    momentum = in_blocks(momentum)
    words = np.empty(BLOCK // 4, np.uint64)
    flags = np.empty(BLOCK, np.uint8)
    draws = words.view(np.uint16)
    flag_words = flags.view(np.uint64)
    for n in range(blocks.size):
        block = blocks[n]
        plane_offset = n * BLOCK_BYTES
        peak = largest_magnitude(momentum[block])
        codes[n] = scale_code(peak) if peak <= MAGNITUDE_MAX else 0
        if codes[n] == 0:
            signs[plane_offset : plane_offset + BLOCK_BYTES] = 0
            outer[plane_offset : plane_offset + BLOCK_BYTES] = 0
            continue
        inverse_step = 1.5 / RANGES[codes[n]]
        fill_random_words(key, block, words)
        for c in range(BLOCK):
            position = momentum[block, c] * inverse_step + dither(draws[c])  # k = floor(position)
            flags[c] = _POSITIVE * (position >= 0.0) + _OUTER * ((position < -1.0) | (position >= 1.0))
        for byte in range(BLOCK_BYTES):
            signs[plane_offset + byte] = to_plane(flag_words[byte], 0)
            outer[plane_offset + byte] = to_plane(flag_words[byte], 1)


@kernel
def mix(momentum, blocks, key, codes, signs, outer):
    """Average our momentum with a peer's quantised momentum, in place, and return the number of blocks mixed.

    A block is skipped if its code is 0, if our momentum there is 0, NaN or above MAGNITUDE_MAX, or if its scale is more
    than 8 times our largest magnitude.

    The result is clipped to the block's previous largest magnitude. Otherwise a peer that always announces 8 times our
    scale would multiply our momentum by 4.5 or more with every exchange. Exchanges can thus rotate and shrink momentum,
    but only our own gradients increase its largest coordinate.

    Args:
        momentum: float32[dim].
        blocks: int32[n], the blocks to mix.
        key, codes, signs, outer: The seed and the outputs of the peer's `quantise`.
    """
    momentum = in_blocks(momentum)
    words = np.empty(BLOCK // 4, np.uint64)
    count = 0
    flags = np.empty(BLOCK, np.uint8)
    draws = words.view(np.uint16)
    flag_words = flags.view(np.uint64)
    for n in range(blocks.size):
        block = blocks[n]
        plane_offset = n * BLOCK_BYTES
        peak = largest_magnitude(momentum[block])
        scale = RANGES[codes[n]]
        if codes[n] == 0 or not peak <= MAGNITUDE_MAX or scale > PEER_SCALE_RATIO_MAX * peak:
            continue
        step = scale / 1.5
        fill_random_words(key, block, words)
        for byte in range(BLOCK_BYTES):
            flag_words[byte] = from_plane(signs[plane_offset + byte], 0) | from_plane(outer[plane_offset + byte], 1)
        for c in range(BLOCK):
            local_value = momentum[block, c]
            level = 1.5 if flags[c] & _OUTER else 0.5
            peer_value = step * ((level if flags[c] & _POSITIVE else -level) - dither(draws[c]))
            average = np.float32(0.5 * (local_value + peer_value))
            momentum[block, c] = min(max(average, -peak), peak) if local_value != 0.0 else local_value
        count += 1
    return count


@kernel
def derive_dither_key(seed, counter):
    """Derive a distinct uint64 key from a seed and a counter, both uint64."""
    return splitmix64(splitmix64(seed) + counter * _GOLDEN)


@kernel
def fill_random_words(key, block, words):
    """Overwrite words, uint64[BLOCK / 4], with the random bits of a block: a uint16 for each coordinate."""
    for word_index in range(BLOCK // 4):
        words[word_index] = random_word(key, block, word_index)


@kernel
def random_word(key, block, word_index):
    """Return 64 random bits for four consecutive coordinates of a block: 16 bits each, starting with the lowest."""
    return splitmix64(key + np.uint64(block * (BLOCK // 4) + word_index) * _GOLDEN)


@kernel
def dither(word):
    """Return the lowest 16 bits as a number between -1/2 and 1/2, with mean 0."""
    return (np.float64(np.uint16(word)) + 0.5) / 65536.0 - 0.5


@kernel
def scale_code(peak):
    """Return the smallest code, 1..RANGE_CODE_MAX, whose scale 2 ** (code / 4 - 30) covers `peak`; 0 below 2^-30.

    The scale is rounded up, because a smaller scale would clip the largest coordinate and so bias it. `peak` must be at
    most MAGNITUDE_MAX. Momentum below 2^-30 is too small to change a float32 weight.
    """
    if peak < 2.0 ** (-CODE_OF_ONE // CODES_PER_OCTAVE):
        return 0
    code = min(max(math.ceil(CODES_PER_OCTAVE * math.log2(peak) + CODE_OF_ONE), 1), RANGE_CODE_MAX)
    return code + 1 if RANGES[code] < peak and code < RANGE_CODE_MAX else code  # in case log2 rounded down


@kernel
def largest_magnitude(x):
    """Return max |x| of a block, float32[BLOCK]. The result is not finite if any coordinate is NaN or infinite.

    Computed on the integer bits, as in `gossip.kernels.blocks.is_valid_block`.
    """
    bits = x.view(np.int32)
    largest = np.int32(0)
    for c in range(bits.size):
        largest = np.int32(max(largest, np.int32(bits[c] & np.int32(0x7FFFFFFF))))
    return np.int32(largest).view(np.float32)


@kernel
def splitmix64(word):
    """Hash a uint64 with splitmix64's finaliser (Steele, Lea & Flood 2014)."""
    word = (word ^ (word >> _SHIFT_1)) * _MIX_1
    word = (word ^ (word >> _SHIFT_2)) * _MIX_2
    return word ^ (word >> _SHIFT_3)
