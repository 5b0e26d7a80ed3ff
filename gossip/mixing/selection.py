"""Finds the highest of many scores, in less time than sorting them takes."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

EXACT_MAX = 16_384  # scores that are partitioned. Half a million would take 15 to 30 ms, and counting them takes 7


def highest(scores: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """The indices of the `count` highest scores, ascending; of all, if there are no more. No score may be negative.

    Beyond EXACT_MAX scores only their highest 16 bits count. These order like the numbers themselves, except among
    those within 1 % of each other.
    """
    if not 0 < count < scores.size:
        return np.arange(min(count, scores.size))
    if scores.size <= EXACT_MAX:
        rest = scores.size - count
        is_taken = np.zeros(scores.size, np.bool_)
        is_taken[scores.argpartition(rest)[rest:]] = True
        return is_taken.nonzero()[0]
    keys = scores.view(np.int32) >> 16
    from_above = np.cumsum(np.bincount(keys)[::-1])
    least = from_above.size - 1 - int(np.searchsorted(from_above, count))
    is_taken = keys > least
    is_taken[np.flatnonzero(keys == least)[: count - np.count_nonzero(is_taken)]] = True
    return np.flatnonzero(is_taken)
