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
        unselected = scores.size - count
        is_selected = np.zeros(scores.size, np.bool_)
        is_selected[scores.argpartition(unselected)[unselected:]] = True
        return is_selected.nonzero()[0]
    keys = scores.view(np.int32) >> 16
    counts_from_top = np.cumsum(np.bincount(keys)[::-1])
    threshold = counts_from_top.size - 1 - int(np.searchsorted(counts_from_top, count))
    is_selected = keys > threshold
    is_selected[np.flatnonzero(keys == threshold)[: count - np.count_nonzero(is_selected)]] = True
    return np.flatnonzero(is_selected)
