"""Adapts the quantisation range of each block of the model.

An offer holds only the low bits of the quantised values, and the partner infers the high bits from its own values
(exchange.py). That works only within the block's range.

A range should be wide enough that decoding rarely fails, but no wider, because the quantisation step grows with the
range. In messages, a range is encoded as one byte, called its code.
"""

import math

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.compiling import kernel

# R = 2 ** (code / 4 - 30): quarter octaves from 2^-29.75 (far below float32's resolution of a weight) to 2^20. Code 0
# is special. In a model download, it means that the block has never changed. In an offer, it means that the sender has
# no valid values for the block, and asks for the partner's values.
RANGE_CODE_MAX = 200
CODES_PER_OCTAVE = 4
CODE_OF_ONE = 120
RANGE_MIN = 2.0**-29.75
RANGE_MAX = 2.0**20
INITIAL_RANGE = 2.0**-20  # initial range of a block that is exchanged before it has ever moved

DRIFT_MULTIPLE = 8.0  # a range is at least this multiple of the block's rms change since it was last averaged
CEILING_MULTIPLE = 16.0  # a range stops growing at this multiple of the median range or of the block's rms
# The target fraction of coordinates in which two nodes differ by more than half the range (tau in `next_range`).
LARGE_SHARE_TARGET = 0.001
GROWTH_MAX = 1.1  # largest factor by which a range grows in one exchange
FAILURE_GROWTH = 1.5  # after a decoding failure, the range becomes this multiple of the offer's range
CODE_EXCESS_MAX = 12  # a range that exceeds the local range by more than this many codes (a factor of 8) is refused
# For that comparison, an offer's receiver treats its local range as at least this fraction of the block's rms. So an
# offer with a range of up to twice the rms is always accepted.
ACCEPTED_RMS_FRACTION = 0.25


def _ranges() -> np.ndarray:
    """Return the range of every code, float64[256]. It is built from four constants so that all machines agree."""
    fractions = (1.0, 1.189207115002721, 1.4142135623730951, 1.681792830507429)
    return np.array([math.ldexp(fractions[code % 4], code // 4 - CODE_OF_ONE // 4) for code in range(256)])


RANGES = _ranges()
# The factor in step 2 of `next_range` if `large_gap_fraction` is 0. It is precomputed, because 3 in 4 blocks are in
# that case.
_SHRINK_FACTOR = (0.002 / (LARGE_SHARE_TARGET + 0.002)) ** 0.3


@kernel
def range_code(size):
    """Return the code nearest to a positive range, in 1..RANGE_CODE_MAX."""
    code = math.floor(CODES_PER_OCTAVE * math.log2(size) + CODE_OF_ONE + 0.5)
    return min(max(code, 1), RANGE_CODE_MAX)


@kernel
def range_codes(ranges, codes):
    """Write the codes of `ranges`, float32[n], to `codes`, uint8[n]. A block that never moved gets code 0."""
    for block in range(ranges.size):
        codes[block] = range_code(ranges[block]) if ranges[block] > 0.0 else 0


@kernel
def next_range(local_range, peer_range, large_gap_fraction, floor, ceiling):
    """Return a block's range after a successful mix. This feedback keeps failures rare and quantisation steps small.

    1. Take the geometric mean of both ranges, or the larger one if they differ by more than a factor of 3. A range
       that is too wide costs precision, but one that is too narrow makes the exchange fail.
    2. Multiply by ((g + 0.002) / (tau + 0.002)) ** 0.3, at most 1.5, where g is `large_gap_fraction` and tau is its
       target. At the target, one coordinate of a block differs by more than half the range in every fourth exchange.
       The differences are heavy-tailed, so a range based on their standard deviation would become too narrow. With a
       larger tau, more blocks fail on non-IID data, and accuracy falls (analysis/bench/exchange_convergence.py). Ranges
       must not shrink faster: if they halved with each exchange, they would be close to 0 before a slow node's last
       exchanges, which would then fail to decode.
    3. Limit growth to 1.1 times our range, *after* steps 1 and 2. Otherwise two nodes could keep adopting and
       enlarging each other's range, and a single peer could inflate our range without bound.
    4. Stop growth at the ceiling. A range above it may only shrink.
    5. Apply the floor last, because it follows from our own movement and not from a peer's claims.

    Args:
        local_range: Our range.
        peer_range: The peer's range.
        large_gap_fraction: g, the fraction of coordinates in which the nodes differed by more than half the offer's
            range.
        floor: See `range_floor`.
        ceiling: See `range_ceiling`.
    """
    if peer_range > 3.0 * local_range or local_range > 3.0 * peer_range:
        new_range = max(local_range, peer_range)
    else:
        new_range = math.sqrt(local_range * peer_range)
    factor = (
        _SHRINK_FACTOR
        if large_gap_fraction == 0.0
        else ((large_gap_fraction + 0.002) / (LARGE_SHARE_TARGET + 0.002)) ** 0.3
    )
    new_range *= min(factor, 1.5)
    new_range = min(new_range, GROWTH_MAX * local_range)
    new_range = min(new_range, max(local_range, ceiling))
    return bounded_range(max(new_range, floor))


@kernel
def range_after_failure(local_range, offer_range, ceiling):
    """Return a block's range after a decoding failure: both sides raise it to 1.5 times the offer's range.

    Scaling our own range instead would compound when several exchanges are in flight. GROWTH_MAX does not apply.
    """
    return bounded_range(max(local_range, min(FAILURE_GROWTH * offer_range, ceiling)))


@kernel
def bounded_range(size):
    """Clip a range to RANGE_MIN .. RANGE_MAX."""
    return min(max(size, RANGE_MIN), RANGE_MAX)


@kernel
def range_floor(drift):
    """Return the minimum range: 8 times the rms change of the block since it was last averaged.

    `drift` is the squared norm of that change.
    """
    return DRIFT_MULTIPLE * math.sqrt(drift / BLOCK)


@kernel
def range_ceiling(median, squared_norm):
    """Return the range at which growth stops: 16 times the larger of our median range and the block's rms.

    Without a ceiling, a peer could cause decoding failures on purpose, and so widen our ranges until the quantisation
    is too coarse for averaging. The median alone would be too low for layers with large weights. Nodes differ more in
    those layers, so every exchange of them would fail.
    """
    return CEILING_MULTIPLE * max(median, math.sqrt(squared_norm / BLOCK))


@kernel
def range_in_use(stored_range, floor):
    """Return the range to use: at least the floor, and INITIAL_RANGE for a block that never moved."""
    size = max(stored_range, floor)
    return bounded_range(size if size > 0.0 else INITIAL_RANGE)
