"""Detects cells in new rows that do not match the table from which a model's features were defined.

The rows come from `gossip predict` or from a participant that joins a run. Only summary statistics of the original
table are available: its frequent categories, and the middle 98 % range of each numeric column. The thresholds are
set so that another sample of the same population almost never crosses them.

A column's title is its name in the header. Messages call a category value a "word".
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.column import are_missing_codes
from gossip.data.sources.dates import ORDERS, parse_dates
from gossip.data.sources.features import source_title
from gossip.data.sources.numerals import MISSING
from gossip.data.sources.scaling import Column, constant_from_range
from gossip.data.sources.schema import Field
from gossip.data.sources.table import DATE_FEATURE_NAME, find_title

# An outlier lies this many range widths outside the range: 16 standard deviations from a normal distribution's mean.
OUTLIER_WIDTHS = 3.0
# A column is in another unit if this share of its values lies on one side of the range, and its median is this many
# widths outside. The margin prevents a false report for a column of years, such as 2027 after 2010-2026.
SHIFTED_SHARE = 0.9
SHIFTED_MEDIAN_WIDTHS = 0.25
ROWS_MIN = 5  # values needed to judge a column as a whole
# Pairs of (count, fraction). A column seems to use a larger unit (kg for g) if it has at least `count` distinct values,
# and all of them are below `fraction` of the larger end of the original range.
LARGER_UNIT_THRESHOLDS = ((10, 1 / 40), (50, 1 / 8))
# With this many values, sampling noise alone does not move the median logarithm outside the original range.
LOG_ROWS_MIN = 20
# The unit is checked only if this fraction of the values is non-zero. In a sparser column, all non-zero values may
# legitimately be among the 2 % that lie outside the range.
NONZERO_SHARE_MIN = 0.05
# A column that was 0/1 is reported as coded differently if this fraction of its new values is 2 or more.
NON_BINARY_SHARE = 0.1

Kind = Literal[
    "unknown word",
    "not a number",
    "not a date",
    "missing",
    "another unit",
    "far out of range",
    "was constant",
    "other date order",
]
COLUMN_LEVEL_KINDS = ("was constant", "other date order")  # reported even if no row is affected
Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True, eq=False)
class Difference:
    """One kind of mismatch between a column of new rows and the original table.

    Attributes:
        column: The column's title.
        kind: The kind of mismatch.
        rows: The zero-based indices of the affected rows. Only the kinds in `COLUMN_LEVEL_KINDS` may have none.
        cells: The text of the affected cells.
        expected: The original table's categories, range, constant or date order, or "".
    """

    column: str
    kind: Kind
    rows: tuple[int, ...]
    cells: tuple[str, ...]
    expected: str = ""


def differences(
    columns: Sequence[Column],
    cells: Mapping[str, Sequence[str]],
    table: NDArray[np.float64],
    fields: Mapping[str, Field] = {},
) -> list[Difference]:
    """Compare new rows with the original table, column by column.

    Args:
        columns: The model's features and their ranges.
        cells: The new rows' cells by column title.
        table: Their features as float64[n, features], from `compute_named_features`.
        fields: How the columns were read. A missing-value code counts as an empty cell.

    Returns:
        One entry per column and kind of mismatch.
    """
    names = [name for name, _, _ in columns]
    indices_by_title: dict[str, list[int]] = {}
    for index, name in enumerate(names):
        indices_by_title.setdefault(source_title(name, names), []).append(index)
    mismatches = []
    for source, indices in indices_by_title.items():
        # The column may be absent if the new rows hold its derived features, such as log(price), instead.
        if (title := find_title(source, cells)) is None:
            continue
        texts = cells[title]
        features = [(columns[index], table[:, index]) for index in indices]
        if title in fields and (fields[title].missing or fields[title].role != "feature"):
            # `features[0][1]` holds the values of the column's first feature.
            is_missing_code = np.isnan(features[0][1]) & are_missing_codes(texts, fields[title])
            is_blank = is_missing_code | (fields[title].role != "feature")
            texts = ["" if blank else text for text, blank in zip(texts, is_blank, strict=True)]
        check = _check_categories if names[indices[0]].startswith(f"{source} = ") else _check_numbers
        for kind, mask, expected in check(source, texts, features):
            if (rows := tuple(np.flatnonzero(mask).tolist())) or kind in COLUMN_LEVEL_KINDS:
                mismatches.append(Difference(source, kind, rows, tuple(texts[row].strip() for row in rows), expected))
    return mismatches


def unused_titles(columns: Sequence[Column], cells: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the titles in `cells` from which no feature is derived."""
    names = [name for name, _, _ in columns]
    used = {find_title(source_title(name, names), cells) or find_title(name, cells) for name in names}
    return [title for title in cells if title not in used]


Features = Sequence[tuple[Column, NDArray[np.float64]]]  # the features derived from one column
Mismatches = Iterator[tuple[Kind, Mask, str]]


def _check_categories(source: str, texts: Sequence[str], features: Features) -> Mismatches:
    """Yield (kind, row mask, expected) for a categorical column."""
    is_unknown = ~np.any([values == 1 for _, values in features], axis=0)
    is_missing = _missing_among(texts, is_unknown)
    (_, low, high), _ = features[0]
    unknown_categories = {texts[row].strip().casefold() for row in np.flatnonzero(is_unknown & ~is_missing).tolist()}
    # If the original column had one category, a single new category is not a problem: it is encoded as 0 instead of 1.
    if constant_from_range(low, high) is not None and len(unknown_categories) == 1:
        is_unknown = is_missing
    known_categories = ", ".join(name.removeprefix(f"{source} = ") for (name, _, _), _ in features)
    yield "unknown word", is_unknown & ~is_missing, known_categories
    yield "missing", is_missing, ""


def _check_numbers(source: str, texts: Sequence[str], features: Features) -> Mismatches:
    """Yield (kind, row mask, expected) for a numeric or date column.

    Missing cells are not reported if the model has an "is missing" feature for the column.
    """
    # Each pair is ((name, low, high), values), so `pair[0][0]` is the feature's name.
    value_features = [pair for pair in features if pair[0][0] == source or not pair[0][0].endswith(" is missing")]
    if not value_features:
        return
    (name, low, high), values = value_features[0]
    are_dates = name != source and bool(DATE_FEATURE_NAME.fullmatch(name))
    is_unparsed = np.all([np.isnan(feature) for _, feature in value_features], axis=0)
    is_missing = _missing_among(texts, is_unparsed)
    yield "not a date" if are_dates else "not a number", is_unparsed & ~is_missing, ""
    if len(value_features) == len(features):
        yield "missing", is_missing, ""
    if are_dates:
        order = next(
            (candidate for candidate in ORDERS if f" as {candidate}" in name.removeprefix(f"days({source}")), None
        )
        if order and (dates := parse_dates(texts, order, min_share=0)) and dates.order not in (None, order):
            yield "other date order", np.zeros(len(texts), bool), order
        if name.startswith("days("):
            first, last = (np.datetime64(round(edge), "D") for edge in (low, high))
            yield "far out of range", _widths_outside(values, low, high) > OUTLIER_WIDTHS, f"{first} to {last}"
        return
    # A long-tailed column has valid values far outside its range, so its last feature, the logarithm, is checked.
    (last_name, start, end), numbers = value_features[-1]
    is_outlier = _widths_outside(numbers, start, end) > OUTLIER_WIDTHS
    if len(value_features) == 1:
        is_outlier |= _is_too_small(values, low, high)
        is_other_unit = _in_another_unit(values, is_outlier, low, high)
    else:
        is_outlier &= values != 0  # zero is an outlier only on the logarithmic scale
        is_other_unit = np.isfinite(values) & _is_shifted(
            numbers[values != 0], start, end, last_name.startswith("log(")
        )
    is_other_unit &= np.count_nonzero(np.nan_to_num(values)) >= NONZERO_SHARE_MIN * np.isfinite(values).sum()
    constant = constant_from_range(low, high)
    if (low, high) == (-0.5, 0.5) and is_other_unit.any():  # what versions before 0.4.0 store for a column of zeros
        constant = 0.0
    if constant is not None:
        # `constant_column_features` adds features at several scales, from which the model can learn other values.
        has_multiple_scales = len(value_features) > 1
        if not has_multiple_scales and (np.abs(values - constant) > 1e-13 * max(1, abs(constant))).any():
            yield "was constant", _widths_outside(values, low, high) > OUTLIER_WIDTHS, f"{constant:.12g}"
        return
    expected = f"{_format_rounded(low)} to {_format_rounded(high)}"
    yield "another unit", is_other_unit, expected
    yield "far out of range", is_outlier & ~is_other_unit, expected


def _missing_among(texts: Sequence[str], mask: Mask) -> Mask:
    is_missing = np.zeros(len(texts), bool)
    is_missing[mask] = [texts[row].strip().casefold() in MISSING for row in np.flatnonzero(mask).tolist()]
    return is_missing


def _widths_outside(values: NDArray[np.float64], low: float, high: float) -> NDArray[np.float64]:
    """Return each value's distance outside the range, in range widths. It is negative inside, and NaN for NaN."""
    with np.errstate(over="ignore"):
        return np.maximum(low - values, values - high) / (high - low)


def _is_too_small(values: NDArray[np.float64], low: float, high: float) -> Mask:
    """Mark values that are many times smaller than the lower end of a positive range.

    For example, 1.5 is far too small for the range 800 to 2,200, although it lies less than one range width outside.
    """
    if low <= 0:
        return np.zeros(len(values), bool)
    if low >= high / 5:
        return values < low * low / high / 1.5
    return (values > 0) & (values < low * min(low / high, 1 / 20) / 1.5)


def _in_another_unit(values: NDArray[np.float64], is_outlier: Mask, low: float, high: float) -> Mask:
    """Mark all finite values if the column seems to use another unit. Zeros are ignored as evidence."""
    is_known = np.isfinite(values)
    is_nonzero = is_known & (values != 0)
    usable_values = values[is_nonzero]
    if len(usable_values) < ROWS_MIN:
        return np.zeros(len(values), bool)
    distinct = len(np.unique(usable_values))
    relative_max = np.abs(usable_values).max() / max(abs(low), abs(high))
    is_other_unit = (
        is_outlier[is_nonzero].mean() > 0.5
        or _is_shifted(usable_values, low, high, is_log=False)
        or any(distinct >= count and relative_max < fraction for count, fraction in LARGER_UNIT_THRESHOLDS)
        or ((low, high) == (0, 1) and np.sum(usable_values >= 2) >= max(ROWS_MIN, NON_BINARY_SHARE * is_known.sum()))
    )
    return is_known & bool(is_other_unit)


def _is_shifted(values: NDArray[np.float64], low: float, high: float, is_log: bool) -> bool:
    """Return whether nearly all values lie outside the range, on the same side.

    For logarithms, it is enough that the median lies outside.
    """
    usable_values = values[np.isfinite(values)]
    if len(usable_values) < ROWS_MIN:
        return False
    median = np.median(usable_values, keepdims=True)
    median_distance = float(_widths_outside(median, low, high)[0])
    if is_log and len(usable_values) >= LOG_ROWS_MIN and median_distance > 1e-6:
        return True
    return bool(
        max(np.mean(usable_values < low), np.mean(usable_values > high)) > SHIFTED_SHARE
        and (median_distance > SHIFTED_MEDIAN_WIDTHS or 0 < median[0] < low / 2)
    )


def _format_rounded(number: float) -> str:
    """Format with four significant digits and no exponent: 12350, not 1.235e+04."""
    return f"{float(f'{number:.4g}'):.12g}"
