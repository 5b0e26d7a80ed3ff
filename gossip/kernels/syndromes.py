"""Replaces the highest bits of a block's 256 lattice symbols by 32 parity bits, their syndrome.

Without its highest bit a symbol is read correctly only within half the range, which nearly all values are. The few
others appear on the opposite side, close to the limit. So the receiver knows where its errors can be, and solves for
them (ordered statistics decoding, Fossorier & Lin 1995; syndromes for data that the receiver nearly has, Wyner 1974).

The block's check in exchange.py covers only what lies above the symbols. So 16 more parity bits are folded into it, and
a wrong solution then fails like any other wrong reading.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.blocks import BLOCK, in_blocks
from gossip.kernels.compiling import kernel
from gossip.kernels.exchange import CHECK_WEIGHTS, in_steps, low_bits
from gossip.kernels.ranges import RANGES

SYNDROME_BITS = 32  # parity bits that are sent
# The columns of the parity-check matrix, 48 bits each. Any random words would work.
COLUMNS = CHECK_WEIGHTS | CHECK_WEIGHTS[::-1] >> 16 << SYNDROME_BITS
SYNDROME_MASK = 2**SYNDROME_BITS - 1
SUSPECTS = 36  # values that may be corrected; a few more than 32, since some columns depend on the others
MARGINS = 64  # buckets for a value's distance from the decoding limit; a power of two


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
    """Recover the highest bit of each symbol in place, from our own values `y` and the syndromes.

    y: float32[dim]. rows: int32[n], where y has the blocks. codes: uint8[n], their ranges. syndromes: uint32[n].
    checks: uint16[n]; `compute`'s change is undone where all bits are right.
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
            margins[c] = low_bits(np.floor((0.5 - abs(position - wrap)) * 2 * (MARGINS - 1))) & (MARGINS - 1)
            bit = low_bits(wrap) & 1
            symbols[n, c] += bit * top_bit
            mismatch ^= COLUMNS[c] & -bit
        if mismatch & SYNDROME_MASK:
            argsort_margins(margins, suspects)
            errors = solve(suspects, mismatch & SYNDROME_MASK)
            for rank in range(SUSPECTS):
                if errors >> rank & 1:
                    symbols[n, suspects[rank]] ^= top_bit
                    mismatch ^= COLUMNS[suspects[rank]]
        checks[n] ^= mismatch >> SYNDROME_BITS


@kernel
def argsort_margins(margins, order):
    """Write the indices that sort `margins`, uint8[BLOCK], to `order`, int64[BLOCK], by counting sort."""
    starts = np.zeros(MARGINS + 1, np.int64)
    for c in range(BLOCK):
        starts[margins[c] + 1] += 1
    for margin in range(MARGINS):
        starts[margin + 1] += starts[margin]
    for c in range(BLOCK):
        order[starts[margins[c]]] = c
        starts[margins[c]] += 1


@kernel
def solve(suspects, mismatch):
    """Find the earliest suspects whose columns add up to `mismatch`, by Gaussian elimination modulo 2.

    Returns a bit for each of the first SUSPECTS; 0 if there is no solution among them.
    """
    reduced = np.empty(SUSPECTS, np.int64)
    combinations = np.empty(SUSPECTS, np.int64)
    count = 0
    errors = 0
    for rank in range(SUSPECTS):
        column, combination = COLUMNS[suspects[rank]] & SYNDROME_MASK, 1 << rank
        for pivot in range(count):
            if column & reduced[pivot] & -reduced[pivot]:  # the pivot is a column's lowest bit
                column ^= reduced[pivot]
                combination ^= combinations[pivot]
        if column:
            reduced[count], combinations[count] = column, combination
            count += 1
            if mismatch & column & -column:
                mismatch ^= column
                errors ^= combination
                if not mismatch:
                    return errors
    return 0
