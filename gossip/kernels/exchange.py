"""Kernels for an exchange, in which two nodes average parts of their models with two compressed messages.

An exchange calls four of them:

1. `measure` (sender): compute how far each block has moved since it was last averaged ("mixed").
2. `encode` (sender): quantise the offered blocks to a few bits per value, with a 16-bit checksum per block.
3. `answer` (partner): decode the offer, move halfway towards the sender's values, and return that update.
4. `apply` (sender): subtract the same update, so that the sum of the two models is unchanged.

Values are rounded to integer multiples of a *step* s (a lattice). Only the lowest `bits` bits (3 to 8) of each integer
are sent, as a *symbol*. The partner infers the missing high bits, the number of *wraps*, from its own values. This
works if the two nodes' values differ by less than the block's *range* R = s * 2^(bits - 1). ranges.py adapts R between
a floor and a ceiling, and encodes it as a one-byte *code*. A *gap* is a decoded value minus the partner's own value.

Updates (displacements) are integer multiples (*levels*) of s / 2, so they are as precise as the sent values. With
multiples of s, answers would be a tenth smaller, but two thirds of the parameters would not move at all, and the nodes
would stay twice as far apart.

`ref` holds each block's values when it was last averaged. `x` and `ref` may hold only some blocks of the model:
`blocks` are indices in the model, and `rows` are the corresponding indices in `x`. A block is invalid if it contains
a NaN or a magnitude above MAGNITUDE_MAX.
"""

import math

import numpy as np

from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX, in_blocks, is_valid_block, squared_distance, squared_norm
from gossip.kernels.compiling import kernel
from gossip.kernels.ranges import (
    ACCEPTED_RMS_FRACTION,
    CODE_EXCESS_MAX,
    RANGES,
    bounded_range,
    next_range,
    range_after_failure,
    range_ceiling,
    range_code,
    range_floor,
    range_in_use,
)


def _checksum_weights() -> np.ndarray:
    """Return the checksum's weights, int64[BLOCK]: murmur3's finaliser of 512..767, made odd.

    A plain sum would miss many decoding errors, because one wrap too many and one too few cancel. These weights detect
    every error of up to 128 wraps in one coordinate, and of one wrap each in two coordinates. A test enumerates all
    such errors. The inputs 0..255 would not work: the finaliser maps 0 to 0, so errors in the first coordinate would go
    undetected.
    """
    weights = []
    for h in range(2 * BLOCK, 3 * BLOCK):
        h ^= h >> 16
        h = h * 0x85EBCA6B & 0xFFFFFFFF
        h ^= h >> 13
        h = h * 0xC2B2AE35 & 0xFFFFFFFF
        weights.append((h ^ h >> 16) | 1)
    return np.array(weights, dtype=np.int64)


CHECK_WEIGHTS = _checksum_weights()
_CHECK_WEIGHTS_32 = CHECK_WEIGHTS.astype(np.uint32).view(np.int32)  # only sums modulo 2^32 matter

# Adding this to an integer-valued float64 within 2^51 puts the integer's low 32 bits into the low mantissa bits.
_INTEGER_BIAS = 1.5 * 2.0**52

# The expected fraction of gaps below half a step, if the differences are Gaussian and the range is well adapted.
EXPECTED_SMALL_GAP_FRACTION = 1 / 3
# `dead_zone` multiplies the excess over that fraction by this factor.
DEAD_ZONE_SLOPE = 0.7


@kernel
def measure(x, ref, rows, ranges, drift, blocks):
    """Measure how far blocks have moved since they were last mixed, and raise their ranges to the floor.

    Args:
        x, ref: float32[dim].
        rows, blocks: int32[n], the blocks to measure.
        ranges: float32[all blocks], updated in place. A block that never moved keeps 0.
        drift: Output, float32[all blocks]: |x - ref|^2, or -1 for an invalid block.
    """
    x, ref = in_blocks(x), in_blocks(ref)
    bit_patterns = x.view(np.int32)
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        if is_valid_block(bit_patterns, row):
            drift[block] = squared_distance(x, ref, row)
            if drift[block] > 0.0:
                ranges[block] = range_in_use(ranges[block], range_floor(drift[block]))
        else:
            drift[block] = -1.0


@kernel
def in_steps(x, inverse_step):
    """Convert `x` to lattice steps. This is a separate function so that callers cannot fuse the product into a sum."""
    return x * inverse_step


@kernel
def low_bits(value):
    """Return an int64 with the low 32 bits of an integer-valued float64 within 2^51. This vectorises on any CPU."""
    return np.float64(value + _INTEGER_BIAS).view(np.int64)


@kernel
def checksum(wraps):
    """Return the high 16 bits of sum(weight * wrap) mod 2^32. `wraps` is int32[BLOCK]."""
    total = np.int32(0)
    for c in range(BLOCK):
        total = np.int32(total + _CHECK_WEIGHTS_32[c] * wraps[c])
    return (total >> 16) & 0xFFFF


@kernel(fastmath={"contract"})
def encode(x, rows, ranges, bits, blocks, codes, checks, symbols):
    """Encode blocks for an offer as lattice integers k = floor(x / s + 1/2), of which `bits` bits are sent.

    Float64 holds every k exactly. 64-bit integers are avoided, since few CPUs can convert vectors of float64 to them.
    Fusing products into sums ("contract") is safe, because the products that can be fused are exact.

    Args:
        x: float32[dim].
        rows, blocks: int32[n], the blocks to encode. They must be valid.
        ranges: float32[all blocks]. 0 means INITIAL_RANGE.
        bits: Bits per coordinate.
        codes: Output, uint8[n]: the range codes, which define s.
        checks: Output, uint16[n]: the checksum of k >> bits.
        symbols: Output, uint8[n * BLOCK]: k mod 2^bits.
    """
    x = in_blocks(x)
    symbols = in_blocks(symbols)
    wraps = np.empty(BLOCK, np.int32)
    modulus = 2.0**bits
    inverse_modulus = 1.0 / modulus
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        codes[n] = range_code(range_in_use(ranges[block], 0.0))
        inverse_step = 0.5 * modulus / RANGES[codes[n]]
        for c in range(BLOCK):
            k = np.floor(in_steps(x[row, c], inverse_step) + 0.5)
            wrap = np.floor(k * inverse_modulus)
            symbols[n, c] = np.int32(k - modulus * wrap)
            wraps[c] = low_bits(wrap)
        checks[n] = checksum(wraps)


@kernel(fastmath={"contract"})
def decode_block(y, row, symbols, n, inverse_step, modulus, wraps, gaps):
    """Decode block `n` of an offer to the lattice integers k' nearest to `y`. See `answer`.

    Writes k' >> bits to `wraps`, int32[BLOCK], and s k' - y in steps to `gaps`, float64[BLOCK]. Products may be fused
    into sums as in `encode`.
    """
    inverse_modulus = 1.0 / modulus
    for c in range(BLOCK):
        position = in_steps(y[row, c], inverse_step)
        q = float(symbols[n, c])
        wrap = np.floor((position - q) * inverse_modulus + 0.5)
        gaps[c] = q + modulus * wrap - position
        wraps[c] = low_bits(wrap)


@kernel
def dead_zone(gaps):
    """Return how far to shrink gaps before rounding: 0 to 0.47 steps, more if many gaps are below half a step.

    If most true differences are far below a step, a gap just above half a step is mostly the offer's rounding error.
    Moving by that gap would put the two nodes further apart than they were.
    """
    small_count = np.int32(0)
    for c in range(BLOCK):
        small_count = np.int32(small_count + (abs(gaps[c]) < 0.5))
    return DEAD_ZONE_SLOPE * max(0.0, small_count / BLOCK - EXPECTED_SMALL_GAP_FRACTION)


@kernel(fastmath={"reassoc", "contract"})
def halve_gaps(gaps, modulus, shrink_steps, levels, n):
    """Write levels[n]: half of each gap, in half steps, rounded and clipped to |level| < 2^(bits - 1).

    Each gap is first shortened by `shrink_steps` steps, which must be below 0.5. Returns the sum of gap^2.
    """
    squares = 0.0
    level_max = np.int32(0.5 * modulus - 1)
    for c in range(BLOCK):
        gap = gaps[c]
        level = np.int32(np.floor(gap - math.copysign(shrink_steps, gap) + 0.5))
        levels[n, c] = min(max(level, -level_max), level_max)
        squares += gap * gap
    return squares


@kernel
def large_gap_fraction(levels, n, modulus):
    """Return the fraction of a block's coordinates in which the two nodes differ by at least half the range."""
    large_count, half_range = np.int32(0), np.int32(0.25 * modulus)
    for c in range(BLOCK):
        large_count = np.int32(large_count + (abs(np.int32(levels[n, c])) >= half_range))
    return large_count / BLOCK


@kernel
def answer(
    y,
    ref,
    rows,
    ranges,
    median,
    bits,
    blocks,
    codes,
    checks,
    symbols,
    is_pinned,
    levels,
    answer_codes,
    failed,
    use_dead_zone=False,
):
    """Decode the offered blocks, move our parameters `y` halfway towards them, and record the update.

    For a symbol q, the decoder picks the integer nearest to y / s that equals q mod M = 2^bits: k' = q + M round((y / s
    - q) / M). This is the offerer's k whenever |x - y| <= R - s / 2. For any input, |s k' - y| <= R, so no peer can
    move us further than the range we accept. The displacement is (s k' - y) / 2 in levels of s / 2. Any part that is
    clipped remains as a difference between the nodes.

    A block fails, and does not move, if its checksum is wrong, its local values are invalid, its code is 0, or it is
    refused. It is refused if its range exceeds 8 times the largest of our range, our median range, and a quarter of the
    root mean square of our values in the block.

    Args:
        y, ref: float32[dim], updated in place.
        rows, blocks: int32[n], the offered blocks.
        ranges: float32[all blocks], updated in place.
        median: Our median range.
        bits, codes, checks, symbols: The offer, as `encode` writes it.
        is_pinned: bool[n], blocks that must not move. Their ranges are still adapted.
        levels: Output, int8[n * BLOCK]: our update, 0 in failed blocks.
        answer_codes: Output, uint8[n]: our new ranges.
        failed: Output, bool[n].
        use_dead_zone: Whether to round small gaps towards 0. See `dead_zone`.

    Returns:
        The numbers of failed and of refused blocks, and the sums of (s k' - y)^2, y^2 and displacement^2 over the mixed
        blocks.
    """
    y = in_blocks(y)
    ref = in_blocks(ref)
    symbols = in_blocks(symbols)
    levels = in_blocks(levels)
    failures = 0
    refusals = 0
    gap_squares = 0.0
    squares = 0.0
    update_squares = 0.0
    bit_patterns = y.view(np.int32)
    wraps = np.empty(BLOCK, np.int32)
    gaps = np.empty(BLOCK)
    modulus = 2.0**bits
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        offer_range = RANGES[codes[n]]
        step = 2.0 * offer_range / modulus
        block_squares = squared_norm(y, row)
        # If the squared norm is small, no value can be too large, so the full check is skipped.
        is_valid = block_squares < MAGNITUDE_MAX or is_valid_block(bit_patterns, row)
        floor = range_floor(squared_distance(y, ref, row)) if is_valid else 0.0
        local_range = range_in_use(ranges[block], floor)
        ceiling = range_ceiling(median, block_squares)
        reference_range = max(local_range, median, ACCEPTED_RMS_FRACTION * math.sqrt(block_squares / BLOCK))
        # CODE_EXCESS_MAX code values span a factor of 8. The first comparison is a cheap pre-check that saves most
        # blocks the logarithm in `range_code`.
        is_refused = offer_range > 4.0 * reference_range and codes[n] > range_code(reference_range) + CODE_EXCESS_MAX
        if is_valid and not is_refused:
            decode_block(y, row, symbols, n, 1.0 / step, modulus, wraps, gaps)
        failed[n] = not is_valid or is_refused or codes[n] == 0 or checksum(wraps) != checks[n]
        if failed[n]:
            levels[n] = 0
            failures += 1
            if is_refused:
                refusals += 1
            if is_valid and not is_refused:
                local_range = range_after_failure(local_range, offer_range, ceiling)
        else:
            gap_squares += step * step * halve_gaps(gaps, modulus, dead_zone(gaps) if use_dead_zone else 0.0, levels, n)
            local_range = next_range(local_range, offer_range, large_gap_fraction(levels, n, modulus), floor, ceiling)
            if is_pinned[n]:
                levels[n] = 0
            update_squares += move(y, ref, row, levels, n, 0.5 * step)
            squares += block_squares
        if is_valid:
            ranges[block] = local_range
        answer_codes[n] = range_code(local_range)
    return failures, refusals, gap_squares, squares, update_squares


@kernel
def move(x, ref, row, levels, n, scale):
    """Add levels[n] * scale to one block of `x`, and copy the block to `ref`. Return the update's squared norm."""
    squares = np.int32(0)
    scale_32 = np.float32(scale)
    for c in range(BLOCK):
        level = levels[n, c]
        new_value = np.float32(x[row, c] + np.float32(level) * scale_32)
        x[row, c] = new_value
        ref[row, c] = new_value
        squares = np.int32(squares + np.int32(level) * np.int32(level))
    return scale * scale * squares


@kernel
def apply(x, ref, rows, ranges, median, bits, blocks, codes, levels, answer_codes, failed):
    """Apply an answer: x -= levels * s / 2 in the blocks that the peer decoded. The peer added the same values.

    A failed block was refused if our range is more than 8 times the peer's. That happens if our copy of the block has
    moved, since it was last mixed, by much more than the usual distance between two nodes' values. Our range then
    becomes the widest that the peer accepts. `ref` is also reset to `x`: the range's floor grows with |x - ref|, so it
    would otherwise raise the range again. Without this reset, a node can be left with ranges that every peer refuses.

    Args:
        x, ref: float32[dim], updated in place.
        rows, blocks: int32[n], the offered blocks.
        ranges: float32[all blocks], updated in place.
        median: Our median range.
        bits, codes: The values sent in the offer, even if the ranges have changed since. They define the step s.
        levels, answer_codes, failed: The peer's answer, as `answer` writes it.

    Returns:
        The numbers of failed and of refused blocks, and the sums of (2 displacement)^2, x^2 and displacement^2.
    """
    x = in_blocks(x)
    ref = in_blocks(ref)
    levels = in_blocks(levels)
    modulus = 2.0**bits
    bit_patterns = x.view(np.int32)
    failures = 0
    refusals = 0
    squares = 0.0
    update_squares = 0.0
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        block_squares = squared_norm(x, row)
        if not (block_squares < MAGNITUDE_MAX or is_valid_block(bit_patterns, row)):
            failures += 1
            continue
        offer_range = RANGES[codes[n]]
        floor = range_floor(squared_distance(x, ref, row))
        local_range = range_in_use(ranges[block], floor)
        ceiling = range_ceiling(median, block_squares)
        if failed[n]:
            failures += 1
            if codes[n] > answer_codes[n] + CODE_EXCESS_MAX:
                refusals += 1
                local_range = bounded_range(RANGES[answer_codes[n] + CODE_EXCESS_MAX])
                for c in range(BLOCK):
                    ref[row, c] = x[row, c]
            else:
                local_range = range_after_failure(local_range, offer_range, ceiling)
        else:
            squares += block_squares
            update_squares += move(x, ref, row, levels, n, -offer_range / modulus)
            local_range = next_range(
                local_range, RANGES[answer_codes[n]], large_gap_fraction(levels, n, modulus), floor, ceiling
            )
        ranges[block] = local_range
    return failures, refusals, 4.0 * update_squares, squares, update_squares
