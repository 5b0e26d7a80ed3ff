"""Tells a quantity, such as a price or an age, from numbers that only name classes.

The order of a quantity's values has a meaning, and that of class IDs has none. So the best evidence is whether samples
with near numbers have similar features. Where there are no features, or they show nothing, the numbers' spacing and
frequencies decide. The column's name counts only where both readings remain possible.
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray

QUANTITY_VALUES_MIN = 21  # distinct numbers needed to suspect a quantity; fewer may be ratings
CLASS_ROWS_MIN = 5  # a number that occurs this often could be a class
# The samples are compared in this many ranges of their labels. Five ranges explain 90 % of a normal quantity's
# variance, and about a fifth of the variance between 21 unordered classes.
RANGES = 5
ROWS_PER_VALUE_MAX = 10  # samples that are compared for each number, so that frequent numbers do not dominate
FEATURE_VALUES_MAX = 2_000_000  # limits the memory and time of the comparison
RANGE_F_MIN = 10.0  # by chance, a feature's F statistic exceeds this once in 3,000 with 21 classes, and less with more
STANDARD_ERRORS_MIN = 5.0  # needed to conclude that near numbers are different classes
# A quantity's features vary within the ranges by at most this fraction of their variation between the ranges.
WITHIN_RANGE_SHARE_MAX = 0.4

Verdict = Literal["quantity", "probably quantity", "unclear", "classes"]


def judge_numbers(values: NDArray[np.float64], features: NDArray[np.floating] | None = None) -> Verdict:
    """Decide whether whole numbers are a quantity or class IDs.

    Args:
        values: float64[n], the labels. NaN is ignored.
        features: [n, features], finite, or None if there are only pictures.

    Returns:
        "quantity" or "classes" if the features or frequencies show it. Otherwise "unclear" for numbers that begin like
        indices and have few gaps, as counts do too, and "probably quantity" for any others.
    """
    numbers, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    if len(numbers) < QUANTITY_VALUES_MIN:
        return "classes"
    # Indices begin at 0, 1, -1 or a number such as 101. Rare ones may be absent, above all at the end.
    half = len(numbers) // 2
    begins_like_indices = -1 <= numbers[0] <= len(numbers) / 20 or (numbers[0] > 0 and numbers[0] % 100 <= 1)
    are_indices = begins_like_indices and numbers[half] - numbers[0] <= 2 * half
    if are_indices and np.ptp(counts) <= 1:
        return "classes"  # a balanced data set
    if features is not None and (verdict := _judge_by_features(values, features)) != "unclear":
        return verdict
    if counts.min() >= max(CLASS_ROWS_MIN, counts.max() / 1.2) or _are_scattered_codes(numbers, counts):
        return "classes"
    if _is_bell_shaped(counts):
        return "quantity"
    return "unclear" if are_indices else "probably quantity"


def _judge_by_features(values: NDArray[np.float64], features: NDArray[np.floating]) -> Verdict:
    """Split the features' variance into three parts: between ranges of labels, between a range's labels, and noise.

    This is a nested analysis of variance. A quantity has the first part and hardly any of the second. For class IDs,
    the first part is no larger than the second predicts.
    """
    rows = np.flatnonzero(np.isfinite(values))
    rows = np.random.RandomState(0).permutation(rows)  # neighbouring rows of a file are often alike
    rows = rows[np.argsort(values[rows], kind="stable")]
    rank_within_value = np.arange(len(rows)) - np.searchsorted(values[rows], values[rows])
    rows = rows[rank_within_value < ROWS_PER_VALUE_MAX]
    column_step = 1 + len(rows) * features.shape[1] // FEATURE_VALUES_MAX
    table = features[rows, ::column_step].astype(np.float64)
    table = table[:, np.ptp(table, axis=0) > 0]
    _, value_starts = np.unique(values[rows], return_index=True)
    _, first_values = np.unique(value_starts * RANGES // len(rows), return_index=True)
    range_df = len(first_values) - 1  # degrees of freedom
    value_df = len(value_starts) - len(first_values)
    noise_df = len(rows) - len(value_starts)
    if not table.size or min(range_df, value_df, noise_df) < 1:
        return "unclear"
    table = (table - table.mean(axis=0)) / table.std(axis=0)
    between_ranges = _explained_squares(table, value_starts[first_values])
    between_values = _explained_squares(table, value_starts)
    within_ranges = between_values - between_ranges
    noise = np.maximum(len(rows) - between_values, 0) / noise_df
    excess = within_ranges.sum() - value_df * noise.sum()
    standard_error = np.sqrt(2 * value_df * (1 + value_df / noise_df) * np.square(noise).sum())
    if not (between_ranges / range_df > RANGE_F_MIN * within_ranges / value_df).any():
        return "classes" if excess > STANDARD_ERRORS_MIN * standard_error else "unclear"
    signal = between_ranges.sum() - range_df * noise.sum()
    # IDs that are sorted by kind, as in a taxonomy, differ between the ranges too, but also within them.
    return "quantity" if excess - 2 * standard_error < WITHIN_RANGE_SHARE_MAX * signal else "unclear"


def _explained_squares(table: NDArray[np.float64], starts: NDArray[np.intp]) -> NDArray[np.float64]:
    """Return each centred column's sum of squares between the groups of rows that begin at `starts`."""
    sizes = np.diff(starts, append=len(table))
    squares: NDArray[np.float64] = (np.square(np.add.reduceat(table, starts)) / sizes[:, np.newaxis]).sum(axis=0)
    return squares


def _are_scattered_codes(numbers: NDArray[np.float64], counts: NDArray[np.intp]) -> bool:
    """Return whether numbers are frequent although their neighbours never occur, and not because they are round."""
    is_frequent = counts >= CLASS_ROWS_MIN
    frequent = numbers[is_frequent]
    if len(frequent) < CLASS_ROWS_MIN or 2 * counts[is_frequent].sum() < counts.sum():
        return False
    step = np.diff(numbers).min()
    has_neighbours = np.isin(frequent - step, numbers) & np.isin(frequent + step, numbers)
    round_share = np.average(frequent % 5 == 0, weights=counts[is_frequent])
    return bool(has_neighbours.mean() < 0.75 and round_share < 0.75)


def _is_bell_shaped(counts: NDArray[np.intp]) -> bool:
    """Return whether the frequencies rise and fall smoothly. Those of IDs are flat, irregular, or only fall."""
    tenths = [part.mean() for part in np.array_split(counts, 10)]
    if max(tenths) < 2.5 * max(tenths[0], tenths[-1]):
        return False
    logarithms = np.log(counts) - np.log(counts).mean()
    return bool(logarithms[1:] @ logarithms[:-1] > 0.55 * (logarithms @ logarithms))  # autocorrelation
