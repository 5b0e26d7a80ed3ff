"""Tests how quantisation ranges are encoded as one byte (a code), and how they adapt.

`large_gap_fraction` is the fraction of values that differed by more than half the range. Its target is 0.001.
"""

import numpy as np
import pytest

from gossip.kernels import ranges
from gossip.kernels.ranges import RANGE_CODE_MAX, RANGE_MAX, RANGE_MIN, RANGES


def test_range_codes_round_trip_in_quarter_octaves() -> None:
    codes = range(1, RANGE_CODE_MAX + 1)
    assert [ranges.range_code(RANGES[code]) for code in codes] == list(codes)
    assert np.allclose(RANGES, np.exp2(np.arange(256) / 4 - 30), rtol=1e-15)
    assert (ranges.range_code(1e-300), ranges.range_code(1e300)) == (1, RANGE_CODE_MAX)


@pytest.mark.parametrize(
    ("local_range", "peer_range", "large_gap_fraction", "floor", "ceiling", "expected"),
    [
        (1.0, 1.0, 0.001, 0.0, 9.0, 1.0),  # large_gap_fraction is on target, so nothing changes
        (1.0, 0.5, 0.001, 0.0, 9.0, 0.5**0.5),  # geometric mean
        (1.0, 0.3, 0.001, 0.0, 9.0, 1.0),  # the larger range wins if they differ more than threefold
        (1.0, 8.0, 0.5, 0.0, 9.0, 1.1),  # growth is capped at 1.1
        (1.0, 1.0, 0.0, 0.0, 9.0, (2 / 3) ** 0.3),  # the range shrinks without large differences
        (1.0, 1.0, 0.0, 2.0, 9.0, 2.0),  # the floor overrides the growth cap
        (1.0, 2.0, 0.5, 0.0, 1.05, 1.05),  # the ceiling stops growth
        (2.0, 2.0, 0.5, 0.0, 1.05, 2.0),  # the ceiling does not shrink a range
        (1.0, 1.0, 0.5, 3.0, 1.05, 3.0),  # the floor overrides the ceiling
    ],
)
def test_next_range_follows_control_rules(
    local_range, peer_range, large_gap_fraction, floor, ceiling, expected
) -> None:
    assert ranges.next_range(local_range, peer_range, large_gap_fraction, floor, ceiling) == pytest.approx(expected)


def test_ranges_stay_within_encodable_limits() -> None:
    assert ranges.next_range(RANGE_MIN, RANGE_MIN, 0.0, 0.0, 1.0) == RANGE_MIN
    assert ranges.range_after_failure(RANGE_MAX, RANGE_MAX, 1e30) == RANGE_MAX
    codes = np.empty(3, np.uint8)
    ranges.range_codes(np.array([0, 1, RANGE_MAX], np.float32), codes)
    # A range R has the code 4 * log2(R) + 120. Code 0 is reserved for a range of 0.
    assert codes.tolist() == [0, 120, RANGE_CODE_MAX]
