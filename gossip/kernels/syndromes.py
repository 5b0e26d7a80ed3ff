"""Compresses a block of 256 quantised values by replacing their highest bits with 32 parity bits (a syndrome).

A sender transmits only the low bits of each quantised parameter, called a symbol. The receiver picks the matching value
that is nearest to its own parameter (exchange.py). This is correct if the two parameters differ by less than a limit,
the range. Dropping a symbol's highest bit halves that limit, which is still enough for nearly all values. A value that
slightly exceeds the halved limit wraps around, and so decodes close to the opposite limit. The receiver therefore
treats the values closest to a limit as suspects, and uses the syndrome to find which suspects are wrong (ordered
statistics decoding, Fossorier & Lin 1995; syndrome coding with side information, Wyner 1974).

The block checksum in exchange.py covers only the bits above the symbols. So 16 more parity bits are XORed into that
checksum, and a wrong correction is then detected like any other decoding error.
"""

import numpy as np

from gossip.kernels.blocks import BLOCK, in_blocks
from gossip.kernels.compiling import kernel
from gossip.kernels.exchange import CHECK_WEIGHTS, in_steps, low_bits
from gossip.kernels.ranges import RANGES

SYNDROME_BITS = 32  # parity bits that are sent
# The columns of the parity-check matrix, 48 bits each. Any random bits would work, so CHECK_WEIGHTS is reused.
COLUMNS = CHECK_WEIGHTS | CHECK_WEIGHTS[::-1] >> 16 << SYNDROME_BITS
SYNDROME_MASK = 2**SYNDROME_BITS - 1
# The number of values that may be corrected. It exceeds 32 because some parity-check columns are linearly dependent.
SUSPECT_COUNT = 36
# A margin is a value's distance from the decoding limit. Margins are sorted into this many buckets, a power of two.
MARGIN_BUCKETS = 64


@kernel
def compute(symbols, bits, syndromes, checks):
    """Compute the syndrome of each block's highest symbol bits.

    Args:
        symbols: uint8[n * BLOCK], below 2^bits.
        bits: Bits per symbol.
        syndromes: Output, uint32[n].
        checks: uint16[n], the blocks' checksums. 16 more parity bits are XORed into them.
    """
    symbols = in_blocks(symbols)
    for n in range(syndromes.size):
        syndrome = 0
        for c in range(BLOCK):
            syndrome ^= COLUMNS[c] & -(np.int64(symbols[n, c]) >> (bits - 1))
        syndromes[n] = syndrome & SYNDROME_MASK
        checks[n] ^= syndrome >> SYNDROME_BITS


@kernel
def restore(y, rows, bits, codes, syndromes, checks, symbols):
    """Recover the highest bit of each symbol in place, from the receiver's parameters and the syndromes.

    Args:
        y: float32[dim], the receiver's parameters.
        rows: int32[n], the indices of the blocks in `y`.
        bits: Bits per symbol, including the highest bit.
        codes: uint8[n], each block's range as an index into RANGES.
        syndromes: uint32[n], from `compute`.
        checks: uint16[n], the checksums. The 16 parity bits that `compute` XORed into a checksum cancel out if the
            block is recovered correctly.
        symbols: uint8[n * BLOCK], below 2^(bits - 1) before the call, and below 2^bits after it.
    """
    y = in_blocks(y)
    symbols = in_blocks(symbols)
    top_bit = 1 << (bits - 1)
    margins = np.empty(BLOCK, np.uint8)
    suspects = np.empty(BLOCK, np.int64)
    inverse_modulus = 1.0 / top_bit
    for n in range(rows.size):
        inverse_step = top_bit / RANGES[codes[n]]
        mismatch = np.int64(syndromes[n])
        for c in range(BLOCK):
            position = (in_steps(y[rows[n], c], inverse_step) - symbols[n, c]) * inverse_modulus
            wrap = np.floor(position + 0.5)
            margins[c] = low_bits(np.floor((0.5 - abs(position - wrap)) * 2 * (MARGIN_BUCKETS - 1))) & (
                MARGIN_BUCKETS - 1
            )
            bit = low_bits(wrap) & 1
            symbols[n, c] += bit * top_bit
            mismatch ^= COLUMNS[c] & -bit
        if mismatch & SYNDROME_MASK:
            argsort_margins(margins, suspects)
            error_mask = solve(suspects, mismatch & SYNDROME_MASK)
            for rank in range(SUSPECT_COUNT):
                if error_mask >> rank & 1:
                    symbols[n, suspects[rank]] ^= top_bit
                    mismatch ^= COLUMNS[suspects[rank]]
        checks[n] ^= mismatch >> SYNDROME_BITS


@kernel
def argsort_margins(margins, order):
    """Write the indices that sort `margins`, uint8[BLOCK], to `order`, int64[BLOCK], by counting sort."""
    starts = np.zeros(MARGIN_BUCKETS + 1, np.int64)
    for c in range(BLOCK):
        starts[margins[c] + 1] += 1
    for margin in range(MARGIN_BUCKETS):
        starts[margin + 1] += starts[margin]
    for c in range(BLOCK):
        order[starts[margins[c]]] = c
        starts[margins[c]] += 1


@kernel
def solve(suspects, mismatch):
    """Find suspects whose parity-check columns XOR to `mismatch`, by Gaussian elimination modulo 2.

    `suspects` is sorted by increasing margin, and the solution uses the shortest possible prefix of it.

    Returns a bit mask in which bit i is set if suspects[i] is wrong, or 0 if there is no solution.
    """
    reduced_columns = np.empty(SUSPECT_COUNT, np.int64)
    combinations = np.empty(SUSPECT_COUNT, np.int64)
    count = 0
    error_mask = 0
    for rank in range(SUSPECT_COUNT):
        column, combination = COLUMNS[suspects[rank]] & SYNDROME_MASK, 1 << rank
        for pivot in range(count):
            if column & reduced_columns[pivot] & -reduced_columns[pivot]:  # the pivot is a column's lowest bit
                column ^= reduced_columns[pivot]
                combination ^= combinations[pivot]
        if column:
            reduced_columns[count], combinations[count] = column, combination
            count += 1
            if mismatch & column & -column:
                mismatch ^= column
                error_mask ^= combination
                if not mismatch:
                    return error_mask
    return 0
