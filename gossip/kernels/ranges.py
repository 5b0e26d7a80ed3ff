"""The range of a block: the largest difference between two nodes' values at which one can read the other's offer.

Each node has a range for every block. It should be wide enough that few exchanges fail, but no wider, since the step of
the lattice grows with it (exchange.py). On the wire a range is one byte, its code.
"""

from __future__ import annotations

import math

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel

# R = 2 ** (code / 4 - 30): quarter octaves from 2^-29.75 (far below float32's resolution of a weight) to 2^20. Code 0
# means in a fragment that the block has never moved, and in an offer that the node has lost the block and asks for the
# peer's values.
RANGE_CODE_MAX = 200
CODES_PER_OCTAVE = 4
CODE_OF_ONE = 120
RANGE_MIN = 2.0**-29.75
RANGE_MAX = 2.0**20
RANGE_FIRST = 2.0**-20  # of a block that is offered, or answered, before it ever moved

DRIFT_MULTIPLE = 8.0  # see `range_floor`
CEILING_MULTIPLE = 16.0  # see `range_ceiling`
LARGE_SHARE_WANTED = 0.001  # tau in `next_range`
GROWTH_MAX = 1.1  # of a range in one exchange
FAILURE_GROWTH = 1.5  # see `range_after_failure`
REFUSE_CODES = 12  # a range is refused if it is wider than ours by more than so many codes: a factor of 8
STRAY_SHARE = 0.25  # a range up to 8 times this share of a block's own rms is not refused: twice the rms


def _ranges() -> np.ndarray:
    """float64[256]: the range by its code, built from four constants so that every machine agrees."""
    fractions = (1.0, 1.189207115002721, 1.4142135623730951, 1.681792830507429)
    return np.array([math.ldexp(fractions[code % 4], code // 4 - CODE_OF_ONE // 4) for code in range(256)])


RANGES = _ranges()
_QUIET = (0.002 / (LARGE_SHARE_WANTED + 0.002)) ** 0.3  # factor for g = 0, three blocks in four: saves a slow power


@kernel
def range_code(size):
    """Range (float, > 0) -> the nearest code, 1..RANGE_CODE_MAX."""
    code = math.floor(CODES_PER_OCTAVE * math.log2(size) + CODE_OF_ONE + 0.5)
    return min(max(code, 1), RANGE_CODE_MAX)


@kernel
def range_codes(ranges, codes):
    """Codes of the ranges in a fragment. ranges: float32[n]. codes: uint8[n], overwritten; 0: the block never moved."""
    for block in range(ranges.size):
        codes[block] = range_code(ranges[block]) if ranges[block] > 0.0 else 0


@kernel
def next_range(own, message, large_share, floor, ceiling):
    """The range of a block after it was mixed. This feedback keeps failures rare and the lattice fine.

    own: our range. message: the peer's. large_share: g, the share of the block's coordinates in which the two nodes
    differed by more than half the offer's range. floor, ceiling: see `range_floor` and `range_ceiling`.

    1. The new range is the geometric mean of both, or the larger one if they differ by more than a factor of 3: a range
       that is too wide costs precision, but one that is too narrow costs the exchange.
    2. It is multiplied by ((g + 0.002) / (tau + 0.002)) ** 0.3, at most 1.5, which steers g to tau: one coordinate of a
       block differs by more than half the range in every fourth exchange. A multiple of the standard deviation would
       collapse, because the tails are heavy. With a larger tau, more blocks of non-IID members fail,
       which costs accuracy (analysis/exchange_convergence.py).
       It must not shrink ranges faster: when these halved with each exchange, they were close to 0 by the time a slow
       node came to its last exchanges.
    3. Growth is limited to 1.1 x own *after* 1 and 2. If it were limited before, two nodes that take over each other's
       maximum in turn would run away, and a single peer could push our range as far as it likes.
    4. The ceiling stops growth: a range above it may shrink, but does not grow.
    5. The floor overrides both limits: it follows from our own movement, not from what peers say.
    """
    if message > 3.0 * own or own > 3.0 * message:
        met = max(own, message)
    else:
        met = math.sqrt(own * message)
    factor = _QUIET if large_share == 0.0 else ((large_share + 0.002) / (LARGE_SHARE_WANTED + 0.002)) ** 0.3
    met *= min(factor, 1.5)
    met = min(met, GROWTH_MAX * own)
    met = min(met, max(own, ceiling))
    return bounded_range(max(met, floor))


@kernel
def range_after_failure(own, message, ceiling):
    """The range of a block that could not be read: at least 1.5 x the *offer's* range, on both sides.

    Not 1.5 x own: with several exchanges in flight the factors would multiply. GROWTH_MAX does not apply.
    """
    return bounded_range(max(own, min(FAILURE_GROWTH * message, ceiling)))


@kernel
def bounded_range(size):
    """size within RANGE_MIN .. RANGE_MAX."""
    return min(max(size, RANGE_MIN), RANGE_MAX)


@kernel
def range_floor(drift):
    """The least range: 8 x the rms of our own movement since the last mix (drift = |x - ref|^2 of the block)."""
    return DRIFT_MULTIPLE * math.sqrt(drift / BLOCK)


@kernel
def range_ceiling(median, squared_size):
    """Where growth stops: 16 x our median range, or 16 x the block's own rms (squared_size = |x|^2) if that is larger.

    It keeps a peer that fails on purpose from widening our ranges until nothing is mixed. The median alone would
    exclude layers with large weights for good: their nodes differ by more, so that every exchange fails.
    """
    return CEILING_MULTIPLE * max(median, math.sqrt(squared_size / BLOCK))


@kernel
def range_in_use(known, floor):
    """The range to use: at least the floor, and RANGE_FIRST for a block that never moved."""
    size = max(known, floor)
    return bounded_range(size if size > 0.0 else RANGE_FIRST)
