"""Averages Adam's second moments between two nodes, in 2 bits a number.

Adam divides each step by r, the root mean square of the last gradients (Kingma & Ba 2015, arXiv:1412.6980). Where nodes
have non-IID data, most of them have hardly a gradient for what only the others' data need. Their r is tiny there, and
their steps are far too long: three members with other digits each lost 2.4 points of accuracy by it, though they
averaged their parameters in every step.

Only ratios travel: each node divides its r by the root mean square over its whole model. So a peer's loss may be scaled
differently, and its optimizer may be younger. Of each block there is a scale S in one byte, and for each number one of
the levels S, S/4, S/16 and S/64, the next one above or below it, at random. What is received is then right on average,
and its error is proportional to r itself: a small r next to a large one stays small.

The layout on the wire is that of momentum.py. The receiver draws no random numbers, so it needs no key.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel
from gossip.kernels.momentum import BLOCK_BYTES, dither, four_draws, largest_magnitude, scale_code
from gossip.kernels.ranges import RANGE_CODE_MAX, RANGES

RATIO = 4.0  # between two levels
_SIXTEEN = np.uint64(16)


@kernel
def quantise(squares, unit, blocks, key, codes, low, high):
    """Quantise r = sqrt(squares / unit) of the chosen blocks.

    squares: float32[dim], Adam's second moments, not negative. unit: float, their mean over the model. blocks:
    int32[n]. key: uint64, the seed of the random numbers; a new one for every call.
    Overwritten: codes uint8[n], S as a byte, see `scale_code`; 0 for a block without gradients or with a number that is
    not finite. low, high: uint8[n * BLOCK_BYTES], the levels' bits from the little end: 3 is S, and 0 is S/64.
    """
    for n in range(blocks.size):
        own = squares[blocks[n] * BLOCK : (blocks[n] + 1) * BLOCK]
        peak = math.sqrt(largest_magnitude(own) / unit)
        codes[n] = scale_code(peak) if peak <= RANGES[RANGE_CODE_MAX] else 0
        planes_at = n * BLOCK_BYTES
        if codes[n] == 0:
            low[planes_at : planes_at + BLOCK_BYTES] = 0
            high[planes_at : planes_at + BLOCK_BYTES] = 0
            continue
        word = np.uint64(0)
        for byte in range(BLOCK_BYTES):
            low_bits, high_bits = 0, 0
            for bit in range(8):
                if bit % 4 == 0:
                    word = four_draws(key, blocks[n], byte * 2 + bit // 4)
                root, level, above = math.sqrt(max(own[byte * 8 + bit], 0.0) / unit), 3, RANGES[codes[n]]
                while level > 1 and root <= above / RATIO:
                    level, above = level - 1, above / RATIO
                below = above / RATIO
                level -= root - below <= (dither(word) + 0.5) * (above - below)
                word >>= _SIXTEEN
                low_bits |= (level & 1) << bit
                high_bits |= (level >> 1) << bit
            low[planes_at + byte] = low_bits
            high[planes_at + byte] = high_bits


@kernel
def mix(squares, unit, ceiling, blocks, codes, low, high):
    """r = (r + Q) / 2, in place, Q the peer's. Returns how many blocks were mixed: those with a code above 0.

    squares, unit, blocks: as for `quantise`, our own. codes, low, high: written by the peer's `quantise`. ceiling: the
    largest of our squares anywhere, which no result exceeds. Otherwise a peer could end our training by one message.
    """
    count = 0
    for n in range(blocks.size):
        if codes[n] == 0:
            continue
        own = squares[blocks[n] * BLOCK : (blocks[n] + 1) * BLOCK]
        for c in range(BLOCK):
            byte, bit = n * BLOCK_BYTES + (c >> 3), c & 7
            level = ((high[byte] >> bit) & 1) * 2 + ((low[byte] >> bit) & 1)
            given = RANGES[codes[n]] / RATIO ** (3 - level) * math.sqrt(unit)
            own[c] = min((0.5 * (math.sqrt(max(own[c], 0.0)) + given)) ** 2, ceiling)
        count += 1
    return count
