"""Derives numeric features from a table's columns. Each feature's name is the formula that computes it.

    price                the number itself
    log(price)           also its logarithm, if the largest prices are far above most of the others
    asinh(balance / 10)  replaces the logarithm if the column has zeros or negative numbers: a signed logarithm
    sex = male           1 or 0, one feature for each category of a categorical column
    age is missing       1 or 0, if ages are missing often
    days(sold - 1970-01-01), month(sold), weekday(sold), hour(sold)
                         parts of a date, if they vary; Monday is 1, and half past two is 14.5
    month(sold as day/month)
                         as above, for dates with the day first: 11/12/2026 is in December

The names alone are therefore enough to compute the same features for new rows.

A column's title is its name in the header.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cache
from math import asinh, floor, log10

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.sources.column import TableColumn, are_missing_codes, normalise_category
from gossip.data.sources.dates import EPOCH, Dates, parse_dates
from gossip.data.sources.mixed_units import units_of
from gossip.data.sources.scaling import CONSTANT_HALF_WIDTH, Column, constant_from_range, percentiles
from gossip.data.sources.schema import DateOrder, Field
from gossip.data.sources.table import DATE_FEATURE_NAME, find_title
from gossip.errors import DataError

CATEGORIES_MAX = 30  # one-hot features per column; the most frequent categories get them
CATEGORY_SHARE_MIN = 0.005  # share of the rows that a category needs to get a feature
MISSING_SHARE = 0.05  # share of missing cells above which an "is missing" feature is added
LONG_TAIL_RATIO = 0.05  # long-tailed: the interquartile range is at most this share of the 1-99 % range
# A column that is constant in this table may vary in other participants' tables, by an unknown amount. It therefore
# gets several features asinh(x / unit). Each pair is (unit, half-width of the feature's range). The units in SCALES are
# multiples of the constant, and those in SCALES_OF_ZERO are absolute.
SCALES = ((0.01, 3.0), (0.1, 0.5), (1.0, 0.03), (100.0, 1.5))
SCALES_OF_ZERO = ((1e-3, 4.0), (10.0, 1.5), (1e4, 1.5))

Feature = tuple[str, NDArray[np.float64]]  # name, and a number for each row; NaN where it is missing


def numeric_features(title: str, values: NDArray[np.float64], *, has_missing_codes: bool = False) -> list[Feature]:
    """Return the features of a column of numbers, float64[n] with NaN for missing ones.

    `has_missing_codes` means that the column has missing-value codes such as -999. An "is missing" feature is then
    always added, so that the model can still recognise a real value that was mistaken for a code.
    """
    features = [(title, values)]
    finite_values = values[np.isfinite(values)]
    if formula := _long_tail_formula(title, finite_values):
        features.append((formula, _compute_numeric_feature(formula, title, values)))
    if has_missing_codes or len(finite_values) < (1 - MISSING_SHARE) * len(values):
        features.append((f"{title} is missing", np.isnan(values).astype(np.float64)))
    return features


def date_feature_names(title: str, order: DateOrder | None) -> tuple[str, ...]:
    """Return the names of all features that a column of dates can have."""
    argument = f"{title} as {order}" if order else title
    return f"days({argument} - {EPOCH})", f"month({argument})", f"weekday({argument})", f"hour({argument})"


def date_features(title: str, dates: Dates) -> list[Feature]:
    """Return the features of a date column, or [] if all dates are equal."""
    candidates = {name: _compute_date_feature(name, dates) for name in date_feature_names(title, dates.order)}
    features = [
        (name, values) for name, values in candidates.items() if len(np.unique(values[np.isfinite(values)])) > 1
    ]
    # One "is missing" feature serves the whole column. It is derived from the first (name, values) pair.
    if features and np.isnan(features[0][1]).mean() > MISSING_SHARE:
        name = f"{features[0][0]} is missing"
        features.append((name, _compute_date_feature(name, dates)))
    return features


def category_features(title: str, cells: Sequence[str]) -> list[Feature]:
    """Return a one-hot feature for each frequent category, or [] if the cells are all equal or mostly unique."""
    counts = Counter[str]()
    spellings: dict[str, str] = {}
    for cell, count in Counter(cells).items():
        counts[normalise_category(cell)] += count
        spellings.setdefault(normalise_category(cell), cell.strip())
    if len(counts) < 2 or 2 * len(counts) > len(cells):
        return []
    frequent = [
        category
        for category, count in counts.most_common(CATEGORIES_MAX)
        if count >= max(2, CATEGORY_SHARE_MIN * len(cells))
    ]
    indices, index_by_category = _category_indices(cells)
    return [
        (f"{title} = {spellings[category] or 'nothing'}", (indices == index_by_category[category]).astype(np.float64))
        for category in frequent
    ]


def _category_indices(cells: Sequence[str]) -> tuple[NDArray[np.int32], dict[str, int]]:
    """Return each row's category index, and a mapping from normalised category to index."""
    index_by_category: dict[str, int] = {}
    by_cell = {
        cell: index_by_category.setdefault(normalise_category(cell), len(index_by_category)) for cell in set(cells)
    }
    return np.fromiter(map(by_cell.__getitem__, cells), np.int32, len(cells)), index_by_category


def constant_column_features(title: str, cells: Sequence[str], number: float | None) -> list[Column]:
    """Return features for a column that is constant here but may vary in other participants' tables.

    Args:
        title: The column's title.
        cells: Its cells.
        number: The constant, if it is numeric. The spread of the other tables' values is unknown, so it gets features
            at several scales.

    Returns:
        The features with their ranges, or [] if the column is not constant.
    """
    if number is not None:
        scales = (
            [(float(f"{abs(number) * unit:g}"), half_width) for unit, half_width in SCALES]
            if number
            else SCALES_OF_ZERO
        )
        middles = [(unit, asinh(number / unit), half_width) for unit, half_width in scales]
        return [
            (f"asinh({title} / {unit:g})", middle - half_width, middle + half_width)
            for unit, middle, half_width in middles
        ]
    if len({*map(normalise_category, {*cells})}) != 1 or not normalise_category(cells[0]):
        return []
    if (dates := parse_dates(cells)) is None:
        return [(f"{title} = {cells[0].strip()}", 1 - CONSTANT_HALF_WIDTH, 1 + CONSTANT_HALF_WIDTH)]
    (days_feature, _, _, hour_feature) = date_feature_names(title, dates.order)
    day = float(dates.days[0])
    return [(hour_feature, 0.0, 24.0) if np.isnan(day) else (days_feature, day - 365, day + 365)]


def compute_named_features(
    names: Sequence[str],
    columns: Mapping[str, Sequence[str]],
    table: str,
    fields: Mapping[str, Field] = {},
    *,
    row_by_row: bool = False,
) -> NDArray[np.float64]:
    """Compute features from their names. Unreadable cells count as missing.

    Args:
        names: The features.
        columns: The rows' cells, by title.
        table: The table's name in errors.
        fields: How to read the columns. The notation of any other column is guessed from its cells.
        row_by_row: Accept a wholly unreadable column, so that no row affects another. Without this, a single readable
            row could decide whether the table is refused.

    Returns:
        float64[n, features], with NaN for missing values.

    Raises:
        DataError: If a column is absent or wholly unreadable.
    """

    @cache
    def column(title: str) -> TableColumn:
        is_feature_column = title not in fields or fields[title].role == "feature"
        return TableColumn(columns[title] if is_feature_column else [""] * len(columns[title]))

    def refuse_if_unreadable(title: str, is_nan: NDArray[np.bool_], problem: str) -> None:
        if row_by_row or not is_nan.all():
            return
        if not all(are_missing_codes(list(column(title).counts), fields.get(title, Field()))):
            raise DataError(f"{table}: {title!r} {problem}, from which the model learnt")

    @cache
    def dates(title: str, trained_order: DateOrder | None) -> Dates:
        field = fields.get(title) or Field(order=column(title).date_column.guess_order(trained_order))
        values = column(title).dates(replace(field, order=field.order or trained_order))
        refuse_if_unreadable(title, np.isnan(values.days) & np.isnan(values.hours), "holds no dates; expected dates")
        return values

    @cache
    def numbers(title: str) -> NDArray[np.float64]:
        values = column(title).numbers(fields.get(title) or Field(decimal=column(title).decimal_mark or "."))
        unit = fields[title].unit if title in fields else ""
        problem = (
            f"holds words or another unit; expected numbers in {unit}" if unit else "holds words; expected numbers"
        )
        if not unit and np.isnan(values).all() and (units := units_of(column(title))):
            problem = f"holds numbers in {' and '.join(units)}; expected numbers without a unit"
        refuse_if_unreadable(title, np.isnan(values), problem)
        return values

    @cache
    def categories(title: str) -> tuple[NDArray[np.int32], dict[str, int]]:
        return _category_indices(column(title).words(fields.get(title, Field())))

    features = []
    for name in names:
        source = source_title(name, names)
        title = find_title(source, columns)
        if title is None and (title := find_title(name, columns)):  # the table already has the derived feature
            source = name
        if title is None:
            raise DataError(f"{table}: no column {source!r}, from which the model learnt; it has {', '.join(columns)}")
        if name != source and (date_match := DATE_FEATURE_NAME.fullmatch(name)):
            # The regex group 3 is the order of day and month.
            features.append(_compute_date_feature(name, dates(title, date_match[3])))
        elif name.startswith(f"{source} = "):
            category = normalise_category(name.removeprefix(f"{source} = "))
            synonyms = (category, "") if category == "nothing" else (category,)
            indices, index_by_category = categories(title)
            features.append(
                np.isin(indices, [index_by_category.get(synonym, -1) for synonym in synonyms]).astype(np.float64)
            )
        else:
            features.append(_compute_numeric_feature(name, source, numbers(title)))
    return np.stack(features, axis=1)


def source_titles(columns: Sequence[Column]) -> list[str]:
    """Return the titles of the table's columns from which these features are computed."""
    names = [name for name, _, _ in columns]
    return list(dict.fromkeys(source_title(name, names) for name in names))


def source_title(name: str, names: Sequence[str]) -> str:
    """Return the title of the column from which the feature `name` is derived, given all feature `names`."""
    if match := DATE_FEATURE_NAME.fullmatch(name):
        return match[2]  # the title, such as "sold" in month(sold)
    if match := re.fullmatch(r"log\((.+)\)|asinh\((.+) / [^ ]+\)|(.+) is missing", name, re.DOTALL):
        source = next(filter(None, match.groups()))
        if source in names:
            return source
    return name if " = " not in name else name.partition(" = ")[0]


def is_category_feature(name: str, names: Sequence[str]) -> bool:
    """Return whether a feature is the one-hot indicator of a category."""
    return name.startswith(f"{source_title(name, names)} = ")


def describe_columns(columns: Sequence[tuple[str, float, float]]) -> dict[str, str]:
    """Return a readable description of each table column by title, given the features and their ranges."""
    names = [name for name, _, _ in columns]
    phrases: dict[str, list[str]] = {}
    for name, low, high in columns:
        title = source_title(name, names)
        if (date_match := DATE_FEATURE_NAME.fullmatch(name)) and name != title:
            # The regex groups are 1: days, month, weekday or hour; 3: the order of day and month; 4: " is missing".
            kind = date_match[1]
            if date_match[4]:
                phrases[title].append("some are missing")
            elif kind == "days":
                first, last = (str(np.datetime64(round(edge), "D")) for edge in (low, high))
                order_text = f" as {date_match[3]}" if date_match[3] else ""
                phrases[title] = [f"dates{order_text}, most from {first} to {last}"]
            elif title in phrases:
                phrases[title].append(f"their {kind}")
            else:
                first, last = (f"{int(edge)}:{int(edge % 1 * 60):02}" for edge in (low, high))
                phrases[title] = [f"times of the day, most from {first} to {last}"]
        elif name == title and (constant := constant_from_range(low, high)) is not None:
            phrases[title] = [f"always {constant:.12g}"]
        elif name == title:
            phrases[title] = [
                f"numbers, most from {_format_bound(low, high - low)} to {_format_bound(high, high - low)}"
            ]
        elif name.startswith(f"{title} = "):
            phrases.setdefault(title, []).append(name.removeprefix(f"{title} = "))
        else:
            phrases[title].append("some are missing" if name.endswith(" is missing") else "and their logarithm")
    return {title: ", ".join(dict.fromkeys(words)) for title, words in phrases.items()}


def _format_bound(number: float, span: float) -> str:
    """Format a number to the precision that matters in a range of width `span`: 2007, not 2.007e+03."""
    return f"{round(number, 2 - floor(log10(span))):.12g}"


def _long_tail_formula(title: str, finite_values: NDArray[np.float64]) -> str:
    """Return the name of a log or asinh feature for a long-tailed column, or "" for any other column."""
    if len({*finite_values[:100].tolist()}) < 10 and len({*finite_values.tolist()}) < 10:
        return ""
    low, q1, q3, high = percentiles(np.sort(finite_values), (1, 25, 75, 99))
    if q3 - q1 > LONG_TAIL_RATIO * (high - low):
        return ""
    if finite_values.min() > 0:
        return f"log({title})"
    median_magnitude = np.median(np.abs(finite_values[finite_values != 0]))
    return f"asinh({title} / {10.0 ** np.floor(np.log10(median_magnitude)):g})"


def _compute_numeric_feature(name: str, source: str, values: NDArray[np.float64]) -> NDArray[np.float64]:
    if name == f"{source} is missing":
        return np.isnan(values).astype(np.float64)
    if name == f"log({source})":
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.log(np.maximum(values, np.finfo(np.float64).tiny))
    if name.startswith("asinh(") and name != source:
        with np.errstate(over="ignore"):
            return np.arcsinh(values / float(name.rpartition(" / ")[2].removesuffix(")")))
    return values


def _compute_date_feature(name: str, dates: Dates) -> NDArray[np.float64]:
    kind = name.partition("(")[0]
    if kind == "hour":
        values = dates.hours
    elif kind == "month":
        months = np.where(np.isnan(dates.days), 0, dates.days).astype("datetime64[D]").astype("datetime64[M]")
        values = np.where(np.isnan(dates.days), np.nan, months.astype(np.int64) % 12 + 1.0)
    else:
        values = (dates.days + 3) % 7 + 1 if kind == "weekday" else dates.days  # 1970 began on a Thursday
    return np.isnan(values).astype(np.float64) if name.endswith(" is missing") else values
