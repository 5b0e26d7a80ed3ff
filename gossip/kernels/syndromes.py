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

SENT = 32  # parity bits that are sent
# The columns of the parity-check matrix, 48 bits each. Any random words would work.
COLUMNS = CHECK_WEIGHTS | CHECK_WEIGHTS[::-1] >> 16 << SENT
SENT_MASK = 2**SENT - 1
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
        syndromes[n] = syndrome & SENT_MASK
        checks[n] ^= syndrome >> SENT


@kernel
def restore(y, rows, bits, codes, syndromes, checks, symbols):
    """Recover the highest bit of each symbol in place, from our own values `y` and the syndromes.

    y: float32[dim]. rows: int32[n], where y has the blocks. codes: uint8[n], their ranges. syndromes: uint32[n].
    checks: uint16[n]; `compute`'s change is undone where all bits are right.
    symbols: uint8[n * BLOCK], below 2^(bits - 1) before the call, and below 2^bits after it.
    """
    y, symbols, highest = in_blocks(y), in_blocks(symbols), 1 << (bits - 1)
    margins, suspects, per_turn = np.empty(BLOCK, np.uint8), np.empty(BLOCK, np.int64), 1.0 / highest
    for n in range(rows.size):
        per_step, wrong = highest / RANGES[codes[n]], np.int64(syndromes[n])
        for c in range(BLOCK):
            turns = (in_steps(y[rows[n], c], per_step) - symbols[n, c]) * per_turn
            turn = np.floor(turns + 0.5)
            margins[c] = low_bits(np.floor((0.5 - abs(turns - turn)) * 2 * (MARGINS - 1))) & (MARGINS - 1)
            bit = low_bits(turn) & 1
            symbols[n, c] += bit * highest
            wrong ^= COLUMNS[c] & -bit
        if wrong & SENT_MASK:
            sort_places(margins, suspects)
            errors = solve(suspects, wrong & SENT_MASK)
            for rank in range(SUSPECTS):
                if errors >> rank & 1:
                    symbols[n, suspects[rank]] ^= highest
                    wrong ^= COLUMNS[suspects[rank]]
        checks[n] ^= wrong >> SENT


@kernel
def sort_places(margins, places):
    """Write the indices that sort `margins`, uint8[BLOCK], to `places`, int64[BLOCK], by counting sort."""
    starts = np.zeros(MARGINS + 1, np.int64)
    for c in range(BLOCK):
        starts[margins[c] + 1] += 1
    for margin in range(MARGINS):
        starts[margin + 1] += starts[margin]
    for c in range(BLOCK):
        places[starts[margins[c]]] = c
        starts[margins[c]] += 1


@kernel
def solve(suspects, wrong):
    """Find the earliest suspects whose columns add up to `wrong`, by Gaussian elimination modulo 2.

    Returns a bit for each of the first SUSPECTS; 0 if there is no solution among them.
    """
    reduced, made_of, count, errors = np.empty(SUSPECTS, np.int64), np.empty(SUSPECTS, np.int64), 0, 0
    for rank in range(SUSPECTS):
        column, parts = COLUMNS[suspects[rank]] & SENT_MASK, 1 << rank
        for earlier in range(count):
            if column & reduced[earlier] & -reduced[earlier]:  # the pivot is a column's lowest bit
                column ^= reduced[earlier]
                parts ^= made_of[earlier]
        if column:
            reduced[count], made_of[count] = column, parts
            count += 1
            if wrong & column & -column:
                wrong ^= column
                errors ^= parts
                if not wrong:
                    return errors
    return 0
