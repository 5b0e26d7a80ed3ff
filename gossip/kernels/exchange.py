"""The arithmetic of one exchange between two nodes: i, which makes the offer, and j, which answers it.

    i: measure     how far each block moved since it was last mixed, and how wide its range must be at least
    i: encode      each coordinate of an offered block as a few bits of a lattice integer, and a 16-bit check per block
    j: answer      read these relative to j's own values, move half way to i's, and say by how much
    i: apply       move by the very same amounts the other way, so that the sum over both nodes is kept

A block's range R (ranges.py) is the largest difference at which j can read it. `bits`, 3 to 8, is how many bits of a
lattice integer are sent. The lattice's *step* is s = R / 2^(bits - 1); a *turn*, 2^bits steps, is what the sent bits
cannot tell apart. Displacements are whole multiples, *levels*, of s / 2: as precise as the values that are sent. In
multiples of s two thirds of the parameters would not move at all, and nodes would stay twice as far apart. The finer
answers cost a tenth more bytes.

x and ref may hold only some blocks of the model. `blocks` are numbers in the model, and `rows` say where x has them.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX, in_blocks, is_readable, squared_distance, squared_norm
from gossip.kernels.compiling import kernel
from gossip.kernels.ranges import (
    RANGES,
    REFUSE_CODES,
    STRAY_SHARE,
    bounded_range,
    next_range,
    range_after_failure,
    range_ceiling,
    range_code,
    range_floor,
    range_in_use,
)


def _check_weights() -> np.ndarray:
    """int64[BLOCK]: odd 32-bit weights, murmur3's finaliser of the numbers 512..767.

    A plain sum would miss many wrong readings: one coordinate a turn too high and another a turn too low cancel. With
    these weights every error of a single coordinate by up to 128 turns is found, and every error of two coordinates by
    one turn each; a test goes through them all. The numbers 0..255 would not do, since the finaliser maps 0 to 0:
    errors of the first coordinate were not found, both sides took themselves to agree, and it drifted apart for good.
    """
    weights = []
    for h in range(2 * BLOCK, 3 * BLOCK):
        h ^= h >> 16
        h = h * 0x85EBCA6B & 0xFFFFFFFF
        h ^= h >> 13
        h = h * 0xC2B2AE35 & 0xFFFFFFFF
        weights.append((h ^ h >> 16) | 1)
    return np.array(weights, dtype=np.int64)


CHECK_WEIGHTS = _check_weights()
_CHECK_WEIGHTS_32 = CHECK_WEIGHTS.astype(np.uint32).view(np.int32)  # only sums modulo 2^32 matter

# A whole number within 2^51 plus this float64 has the number's lowest 32 bits as its own lowest 32.
_WHOLE = 1.5 * 2.0**52

SMALL_SHARE_USUAL = 1 / 3  # of gaps below half a step, where differences are Gaussian and the range suits them
DEAD_ZONE_SLOPE = 0.7


@kernel
def measure(x, ref, rows, ranges, drift, blocks):
    """Write |x - ref|^2 of each block to drift, -1 for an unreadable one, and raise each range to its floor.

    x, ref: float32[dim]. ranges: float32[all blocks], changed in place; a block that never moved keeps 0. drift:
    float32[all blocks], overwritten. blocks, rows: which ones, int32[n].
    """
    x, ref, words = in_blocks(x), in_blocks(ref), in_blocks(x).view(np.int32)
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        if is_readable(words, row):
            drift[block] = squared_distance(x, ref, row)
            if drift[block] > 0.0:
                ranges[block] = range_in_use(ranges[block], range_floor(drift[block]))
        else:
            drift[block] = -1.0


@kernel
def in_steps(x, per_step):
    """x * per_step in float64, rounded. A function of its own, since its callers may fuse products into sums."""
    return x * per_step


@kernel
def low_bits(whole):
    """A whole float64 within 2^51 as an int64 whose lowest 32 bits are the number's: works for vectors on any CPU."""
    return np.float64(whole + _WHOLE).view(np.int64)


@kernel
def check_of(turns):
    """The high half of sum(weight * turn) mod 2^32. turns: int32[BLOCK]."""
    total = np.int32(0)
    for c in range(BLOCK):
        total = np.int32(total + _CHECK_WEIGHTS_32[c] * turns[c])
    return (total >> 16) & 0xFFFF


@kernel(fastmath={"contract"})
def encode(x, rows, ranges, bits, blocks, codes, checks, symbols):
    """Encode the chosen blocks for an offer as lattice integers k = floor(x / s + 1/2), of which `bits` bits are sent.

    x: float32[dim]. ranges: float32[all blocks]; 0 means RANGE_FIRST. blocks, rows: int32[n], readable.
    Overwritten: codes uint8[n], the ranges as bytes, which define s; checks uint16[n], the high half of
    sum(weight * (k >> bits)) mod 2^32; symbols uint8[n * BLOCK], k mod 2^bits.
    Float64 holds every k exactly. 64-bit integers are avoided, since few CPUs can convert vectors of float64 to them.
    Products may be fused into sums ("contract"): those that are left to fuse are exact.
    """
    x, symbols, turns = in_blocks(x), in_blocks(symbols), np.empty(BLOCK, np.int32)
    modulus = 2.0**bits
    per_turn = 1.0 / modulus
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        codes[n] = range_code(range_in_use(ranges[block], 0.0))
        per_step = 0.5 * modulus / RANGES[codes[n]]
        for c in range(BLOCK):
            k = np.floor(in_steps(x[row, c], per_step) + 0.5)
            turn = np.floor(k * per_turn)
            symbols[n, c] = np.int32(k - modulus * turn)
            turns[c] = low_bits(turn)
        checks[n] = check_of(turns)


@kernel(fastmath={"contract"})
def read(y, row, symbols, n, per_step, modulus, turns, gaps):
    """Read block n of an offer relative to y, see `answer`. Overwritten: turns int32[BLOCK], gaps float64[BLOCK].

    gaps: s k' - y, in steps. turns: k' >> bits. Products may be fused into sums as in `encode`.
    """
    per_turn = 1.0 / modulus
    for c in range(BLOCK):
        place = in_steps(y[row, c], per_step)
        q = float(symbols[n, c])
        turn = np.floor((place - q) * per_turn + 0.5)
        gaps[c] = q + modulus * turn - place
        turns[c] = low_bits(turn)


@kernel
def dead_zone(gaps):
    """By how many steps gaps are shortened before they are rounded: up to 0.47, the more of them are below half a step.

    Where most true differences are far below a step, a gap just above half a step is mostly the offer's rounding error.
    Following it would put two members further apart than they were.
    """
    small = np.int32(0)
    for c in range(BLOCK):
        small = np.int32(small + (abs(gaps[c]) < 0.5))
    return DEAD_ZONE_SLOPE * max(0.0, small / BLOCK - SMALL_SHARE_USUAL)


@kernel(fastmath={"reassoc", "contract"})
def halve(gaps, modulus, towards_zero, levels, n):
    """Write levels[n]: half of each gap, in half steps, rounded and clipped to |level| < 2^(bits - 1).

    towards_zero: by how many steps each gap is shortened first, below 0.5. Returns the sum of gap^2.
    """
    squares, level_max = 0.0, np.int32(0.5 * modulus - 1)
    for c in range(BLOCK):
        gap = gaps[c]
        level = np.int32(np.floor(gap - math.copysign(towards_zero, gap) + 0.5))
        levels[n, c] = min(max(level, -level_max), level_max)
        squares += gap * gap
    return squares


@kernel
def large_share(levels, n, modulus):
    """The share of a block's coordinates with at least half the largest level: half the range apart, or more."""
    large, half_range = np.int32(0), np.int32(0.25 * modulus)
    for c in range(BLOCK):
        large = np.int32(large + (abs(np.int32(levels[n, c])) >= half_range))
    return large / BLOCK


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
    still,
    levels,
    answer_codes,
    failed,
    sparing=False,
):
    """Read the offered blocks relative to our own y, move y half way, in place, and return by how much.

    Of all integers that are q mod M = 2^bits the one nearest to y / s is taken: k' = q + M round((y / s - q) / M). It
    is i's k whenever |x - y| <= R - s / 2. And |s k' - y| <= R whatever arrives, so that no peer can move us further
    than the range we accept. The displacement is d = (s k' - y) / 2, in levels of s / 2; what is clipped stays as a
    difference.

    Failed blocks are not moved: those where the check finds that k' is not k, unreadable ones, those with code 0, and
    refused ones. A block is refused if its range is more than 8 times the largest of our own range, our median range,
    and a quarter of the block's rms. Blocks in `still` are not moved either, but their ranges are adapted.

    y, ref: float32[dim]; ranges: float32[all blocks]: changed on these blocks. median: our median range.
    blocks, rows: int32[n]; codes: uint8[n]; checks: uint16[n]; symbols: uint8[n * BLOCK]: the offer. still: bool[n].
    sparing: whether small gaps are rounded towards 0, see `dead_zone`.
    Overwritten: levels int8[n * BLOCK], 0 on failed blocks; answer_codes uint8[n], our new ranges; failed bool[n].
    Returns (failed blocks, refused among them, sum of (s k' - y)^2, of y^2, of displacement^2, over mixed blocks).
    """
    y, ref, symbols, levels = in_blocks(y), in_blocks(ref), in_blocks(symbols), in_blocks(levels)
    failures, refusals, gap_squares, squares, moved_squares = 0, 0, 0.0, 0.0, 0.0
    words, turns, gaps, modulus = y.view(np.int32), np.empty(BLOCK, np.int32), np.empty(BLOCK), 2.0**bits
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        message = RANGES[codes[n]]
        step = 2.0 * message / modulus
        squared_size = squared_norm(y, row)
        readable = squared_size < MAGNITUDE_MAX or is_readable(words, row)  # a small sum rules out a large number
        floor = range_floor(squared_distance(y, ref, row)) if readable else 0.0
        size = range_in_use(ranges[block], floor)
        ceiling = range_ceiling(median, squared_size)
        # The first comparison below is enough for most blocks, and saves them a logarithm.
        widest = max(size, median, STRAY_SHARE * math.sqrt(squared_size / BLOCK))
        refused = message > 4.0 * widest and codes[n] > range_code(widest) + REFUSE_CODES
        if readable and not refused:
            read(y, row, symbols, n, 1.0 / step, modulus, turns, gaps)
        failed[n] = not readable or refused or codes[n] == 0 or check_of(turns) != checks[n]
        if failed[n]:
            levels[n] = 0
            failures += 1
            refusals += refused
            if readable and not refused:
                size = range_after_failure(size, message, ceiling)
        else:
            gap_squares += step * step * halve(gaps, modulus, dead_zone(gaps) if sparing else 0.0, levels, n)
            size = next_range(size, message, large_share(levels, n, modulus), floor, ceiling)
            if still[n]:
                levels[n] = 0
            moved_squares += move(y, ref, row, levels, n, 0.5 * step)
            squares += squared_size
        if readable:
            ranges[block] = size
        answer_codes[n] = range_code(size)
    return failures, refusals, gap_squares, squares, moved_squares


@kernel
def move(x, ref, row, levels, n, by):
    """x += levels[n] * by on one block, in place, and ref = x. Returns the sum of the squares of what was added."""
    squares, by_32 = np.int32(0), np.float32(by)
    for c in range(BLOCK):
        level = levels[n, c]
        moved = np.float32(x[row, c] + np.float32(level) * by_32)
        x[row, c] = moved
        ref[row, c] = moved
        squares = np.int32(squares + np.int32(level) * np.int32(level))
    return by * by * squares


@kernel
def apply(x, ref, rows, ranges, median, bits, blocks, codes, levels, answer_codes, failed):
    """x -= levels * s / 2, in place, on the blocks that the peer could read; the peer added the very same numbers.

    x, ref: float32[dim]; ranges: float32[all blocks]: changed on these blocks. median: our median range.
    bits; blocks, rows: int32[n]; codes: uint8[n]: our own offer, which defines the steps, however long ago it was.
    levels: int8[n * BLOCK]; answer_codes: uint8[n], the peer's ranges; failed: bool[n].

    A failed block was refused if our range is more than 8 times the peer's. Then we have moved much further since the
    last mix than the peers differ among themselves. Our range becomes the widest that the peer accepts, and ref becomes
    x, since the floor would raise the range again: otherwise two of 300 simulated swarms had a node that no peer would
    mix with any more.

    Returns (failed blocks, refused among them, sum of (2 displacement)^2, of x^2, of displacement^2).
    """
    x, ref, levels, modulus = in_blocks(x), in_blocks(ref), in_blocks(levels), 2.0**bits
    words, failures, refusals, squares, moved_squares = x.view(np.int32), 0, 0, 0.0, 0.0
    for n in range(blocks.size):
        block, row = blocks[n], rows[n]
        squared_size = squared_norm(x, row)
        if not (squared_size < MAGNITUDE_MAX or is_readable(words, row)):
            failures += 1
            continue
        message = RANGES[codes[n]]
        floor = range_floor(squared_distance(x, ref, row))
        size = range_in_use(ranges[block], floor)
        ceiling = range_ceiling(median, squared_size)
        if failed[n]:
            failures += 1
            if codes[n] > answer_codes[n] + REFUSE_CODES:
                refusals += 1
                size = bounded_range(RANGES[answer_codes[n] + REFUSE_CODES])
                for c in range(BLOCK):
                    ref[row, c] = x[row, c]
            else:
                size = range_after_failure(size, message, ceiling)
        else:
            squares += squared_size
            moved_squares += move(x, ref, row, levels, n, -message / modulus)
            size = next_range(size, RANGES[answer_codes[n]], large_share(levels, n, modulus), floor, ceiling)
        ranges[block] = size
    return failures, refusals, 4.0 * moved_squares, squares, moved_squares
