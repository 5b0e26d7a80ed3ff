"""Finds the highest of many scores, in less time than sorting them takes."""

import numpy as np
from numpy.typing import NDArray

# Up to this many scores, `argpartition` selects the highest exactly. With more, a histogram selects them approximately.
# For half a million scores, the histogram takes 7 ms, and `argpartition` takes 15 to 30 ms.
EXACT_MAX = 16_384


def indices_of_highest(scores: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """Return the indices of the (up to) `count` highest scores, in ascending order. No score may be negative.

    With more than EXACT_MAX scores, only the top 16 bits of each float are compared. That preserves their order, except
    among scores within 1 % of each other.
    """
    if not 0 < count < scores.size:
        return np.arange(min(count, scores.size))
    if scores.size <= EXACT_MAX:
        unselected_count = scores.size - count
        is_selected = np.zeros(scores.size, np.bool_)
        is_selected[scores.argpartition(unselected_count)[unselected_count:]] = True
        return is_selected.nonzero()[0]
    keys = scores.view(np.int32) >> 16
    counts_from_top = np.cumsum(np.bincount(keys)[::-1])
    threshold = counts_from_top.size - 1 - int(np.searchsorted(counts_from_top, count))
    is_selected = keys > threshold
    is_selected[np.flatnonzero(keys == threshold)[: count - np.count_nonzero(is_selected)]] = True
    return np.flatnonzero(is_selected)
