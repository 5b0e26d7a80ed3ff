"""Estimates a table's numeric ranges and category values with differential privacy, from noised histograms.

The participant that starts a run does this to define the model's features. The name, type and format of each column are
public. Category values are not known in advance, so a value is kept only if its noised count passes a threshold
(Wilkins et al., "Exact Privacy Analysis of the Gaussian Sparse Histogram Mechanism", arXiv:2202.01100).

A `Mechanism` adds Gaussian noise to statistics and tracks the privacy budget. Its mu is the parameter of Gaussian
differential privacy: a larger mu means less noise.
"""

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.privacy.gaussian import Floats, Mechanism
from gossip.data.recipes import COLUMN_CHARS_MAX
from gossip.data.sources.column import TableColumn, normalise_category
from gossip.data.sources.features import (
    CATEGORIES_MAX,
    MISSING_SHARE,
    date_feature_names,
)
from gossip.data.sources.scaling import Column
from gossip.data.sources.source import Source

POWERS_OF_FOUR = 4.0 ** np.arange(-15, 23)
MAGNITUDE_EDGES = np.concatenate([-POWERS_OF_FOUR[::-1], POWERS_OF_FOUR])  # the middle bin holds the zeros
MAGNITUDE_SHARE = 0.6  # share of a column's budget spent on the magnitude histogram
# The number of histograms that follow the magnitude histogram. Each one narrows the range.
NARROWING_ROUNDS = 2
NARROWING_BINS = 8  # bins in each of those histograms
FILLED_DEVIATIONS = 4.5  # noise alone almost never lifts an empty bin above this many standard deviations
FILLED_SHARE = 0.01  # a bin belongs to the range only if it holds more than this share of the rows
COVERAGE_MIN = 0.85  # a narrower range must still cover this share of the rows
UNKNOWN_RANGE = 0.0, 1.0  # used if the noise hides all values
LONG_TAIL_BINS_MIN = 5  # a column whose magnitudes span this many bins also gets an asinh feature


def private_columns(source: Source, mechanism: Mechanism, delta: float) -> tuple[Column, ...]:
    """Return the features of a table as (name, low, high), with differential privacy.

    Args:
        source: The table, with its cells.
        mechanism: Adds the noise. Its whole budget is spent.
        delta: The allowed probability, over all columns, of revealing a category value that only one row has.
    """
    assert source.cells is not None
    cells = {title: texts for title, texts in source.cells().items() if source.fields[title].role == "feature"}
    features: list[Column] = []
    for title, texts in cells.items():
        column_mechanism = mechanism.split_off(1 / len(cells))
        field = source.fields[title]
        column = TableColumn(texts)
        if field.type == "number":
            features += _numeric_features(title, column.numbers(field), column_mechanism)
        elif field.type == "date":
            days, month, weekday, hour = date_feature_names(title, field.order)
            dates = column.dates(field)
            day_features = _numeric_features(days, dates.days, column_mechanism)
            if day_features and day_features[0][1:] != UNKNOWN_RANGE:  # [1:] is the feature's (low, high)
                features += [day_features[0], (month, 1.0, 12.0), (weekday, 1.0, 7.0), (hour, 0.0, 24.0)]
            elif not day_features and _has_values(dates.hours, column_mechanism):  # times of the day without a date
                features.append((hour, 0.0, 24.0))
        else:
            words = _once_per_group(column.words(field), source)
            features += _categorical_features(title, words, column_mechanism, delta / len(cells))
    return tuple(feature for feature in features if len(feature[0]) <= COLUMN_CHARS_MAX)


def _once_per_group(words: Sequence[str], source: Source) -> list[str]:
    """Drop a word's repeats within each group, so that one patient's many rows cannot make it public.

    A row still adds at most 1 to one count, so the guarantee for single rows holds as before.
    """
    units = [item.group or row for row, item in enumerate(source.items)]
    return list({(unit, normalise_category(word)): word for unit, word in zip(units, words, strict=True)}.values())


def _has_values(values: Floats, mechanism: Mechanism) -> bool:
    """Return whether clearly many values are not NaN. Spends the rest of the mechanism's budget."""
    rest = mechanism.split_off(mechanism.remaining_share)
    return bool(rest.noised(np.isfinite(values).sum(keepdims=True))[0] > FILLED_DEVIATIONS * rest.deviation())


def _categorical_features(title: str, cells: Sequence[str], mechanism: Mechanism, delta: float) -> list[Column]:
    """Return one-hot features for the frequent categories.

    Their names are in lower case, because an unusual spelling could identify a row. Empty cells form the category
    "nothing".
    """
    counts = mechanism.frequent_counts(Counter(normalise_category(cell) or "nothing" for cell in cells), delta)
    categories = sorted(sorted(counts, key=lambda category: (-counts[category], category))[:CATEGORIES_MAX])
    return [] if categories == ["nothing"] else [(f"{title} = {category}", 0.0, 1.0) for category in categories]


def _numeric_features(title: str, values: Floats, mechanism: Mechanism) -> list[Column]:
    """Return the features of a numeric column, in which NaN marks a missing value.

    A first histogram finds the orders of magnitude, and further histograms narrow the range.
    """
    bins = np.where(np.isnan(values), len(MAGNITUDE_EDGES) - 1, np.searchsorted(MAGNITUDE_EDGES[1:-1], values))
    counts = mechanism.noised(np.bincount(bins, minlength=len(MAGNITUDE_EDGES)), 1.0, MAGNITUDE_SHARE)
    deviation = mechanism.deviation(1.0, MAGNITUDE_SHARE)
    zero_bin = len(POWERS_OF_FOUR) - 1
    is_filled = counts > FILLED_DEVIATIONS * deviation
    row_count = counts[is_filled].sum()
    has_missing = is_filled[-1] and counts[-1] > MISSING_SHARE * row_count
    missing_indicator = [(f"{title} is missing", 0.0, 1.0)] if has_missing else []
    has_zeros = bool(is_filled[zero_bin])
    is_filled[[zero_bin, -1]] = False  # the last bin counts the missing values
    filled_bins = _find_filled_bins(counts[:-1], is_filled[:-1], deviation, row_count)
    if not len(filled_bins):
        if has_missing and not has_zeros:  # nearly all of the column's values are missing
            return []
        return [(title, *UNKNOWN_RANGE), *missing_indicator]
    low, high = float(MAGNITUDE_EDGES[filled_bins[0]]), float(MAGNITUDE_EDGES[filled_bins[-1] + 1])
    for _ in range(NARROWING_ROUNDS):
        low, high = _narrow_range(
            values[values != 0], low, high, mechanism.split_off((1 - MAGNITUDE_SHARE) / NARROWING_ROUNDS)
        )
    if has_zeros:
        low, high = min(low, 0.0), max(high, 0.0)
    features = [(title, low, high)]
    if np.ptp(np.abs(filled_bins - zero_bin)) + 1 >= LONG_TAIL_BINS_MIN:
        unit = float(f"{np.abs(MAGNITUDE_EDGES[filled_bins]).min():.1g}")
        features.append((f"asinh({title} / {unit:g})", math.asinh(low / unit), math.asinh(high / unit)))
    return features + missing_indicator


def _find_filled_bins(
    counts: Floats, is_clearly_filled: NDArray[np.bool_], deviation: float, row_count: float
) -> NDArray[np.intp]:
    """Return the indices of the bins that hold data. Bins next to a clearly filled bin have a lower threshold."""
    is_near_filled_bin = np.convolve(is_clearly_filled, [1, 1, 1], "same") > 0
    return np.flatnonzero(is_near_filled_bin & (counts > max(1.5 * deviation, FILLED_SHARE * row_count)))


def _narrow_range(values: Floats, low: float, high: float, mechanism: Mechanism) -> tuple[float, float]:
    """Shrink the range to the filled bins of a noised histogram, if those cover enough rows."""
    exact_counts, edges = np.histogram(np.clip(values[~np.isnan(values)], low, high), NARROWING_BINS, (low, high))
    counts = mechanism.noised(exact_counts)
    filled_bins = _find_filled_bins(counts, counts > 3 * mechanism.deviation(), mechanism.deviation(), counts.sum())
    if not len(filled_bins) or counts[filled_bins].sum() < max(
        COVERAGE_MIN * counts.sum(), NARROWING_BINS * mechanism.deviation()
    ):
        return low, high
    return float(edges[filled_bins[0]]), float(edges[filled_bins[-1] + 1])
