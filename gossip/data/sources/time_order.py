"""Recognises a table whose rows follow each other in time, so that a model is tested on its latest rows.

Rows that are near in time resemble each other. If held-out rows lie between training rows, the accuracy measures how
well the model fills gaps, and can be perfect although it predicts nothing (Roberts et al. 2017, "Cross-validation
strategies for data with temporal, spatial, hierarchical, or phylogenetic structure").

A table counts as a time series if it is sorted by a column of times, or if neighbours, in time or else in the file, are
much more alike than rows a little further apart. That comparison ignores a slow trend, such as sorting by class or by
a measurement causes. A column's title is its name in the header.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.column import TableColumn
from gossip.data.sources.dates import parse_dates
from gossip.data.sources.groups import ID_WORDS
from gossip.data.sources.schema import Field
from gossip.data.sources.source import HELD_OUT_CLASS_SIZE_MIN, Source, TimeOrder
from gossip.data.sources.table import title_words

Floats = NDArray[np.floating[Any]]
Indices = NDArray[np.intp]

# Numbers are times if their title ends in one of the STAMP_WORDS, or has only such words, CLOCK_WORDS and QUALIFIERS.
# So "event time" is a time, and "reaction time" is a measurement.
STAMP_WORDS = {"timestamp", "stamp", "date", "datetime", "datum", "zeitstempel", "fecha", "unixtime", "at"}
CLOCK_WORDS = {"time", "t", "ts", "epoch", "day", "week", "month", "quarter", "year", "zeit", "jahr", "tick", "frame"}
QUALIFIERS = {"unix", "utc", "event", "log", "elapsed", "step", "index", "s", "sec", "seconds", "ms", "us", "ns", "min"}
# Such a date describes the subject of a row, and not when the row was recorded.
ATTRIBUTE_TITLE = re.compile(r"birth|\bborn\b|\b(dob|bday)\b|geb(urt|oren)|naissance|nacimiento|built|founded|expir")
# Seconds to nanoseconds since 1970, from 1998 to 2039; then dates such as 20261224 and 20261224143000.
STAMP_RANGES = (*((9e8 * 1000**n, 2.2e9 * 1000**n) for n in range(4)), (1.97e7, 2.04e7), (1.97e13, 2.04e13))

ROWS_MIN = 50  # fewer show no order reliably
TIMES_MIN = 5  # distinct times, so that the latest can be held out
SORTED_SHARE_MIN = 0.95  # of the steps in time go one way; the others may begin another series or be late entries
SERIES_ROWS_MIN = 20  # a column divides the rows into series only if those are this long on average
SERIES_COLUMNS_MAX = 3
SAMPLED_CELLS = 200  # enough to see what a column holds
SAMPLED_PAIRS = 2_000
MEASUREMENTS_MAX = 64
MEASUREMENT_VALUES_MIN = 10  # with fewer distinct values, a column may be a factor that the table is sorted by
FAR_SHARE = 0.05  # the rows that neighbours are compared with lie this share of a series apart
FAR_ROWS_MIN = 5
# A column drifts if neighbours' squared differences are at most this share of the far rows', which an autocorrelation
# of 0.5 gives. Independent rows give 1.
NEAR_TO_FAR_MAX = 0.5
ONE_WAY_SHARE_MAX = 0.75  # if more of a column's differences have one sign, the table is sorted by it or by its like
DRIFTING_SHARE_MIN = 0.25  # of the measurements
LABEL_CHANGES_MIN = 10  # fewer changes of class along the rows mean that they are sorted by class


class _Clock(NamedTuple):
    """A column of times, float64[n]. One that is not absolute, such as the time of day, may begin again."""

    title: str
    times: Floats
    is_absolute: bool


def find_time_order(
    columns: Mapping[str, TableColumn], fields: Mapping[str, Field], rows: Indices, labels: Sequence[str]
) -> TimeOrder | None:
    """Return the order in time of a table's `rows`, which have these `labels`, or None if they seem independent."""
    if len(rows) < ROWS_MIN:
        return None
    classes = _codes(labels)
    clocks = [clock for title, field in fields.items() if (clock := _clock(title, columns[title], field, rows))]
    clocks.sort(key=lambda clock: not clock.is_absolute)
    divisions = [np.zeros(len(rows), np.intp), *islice(_divisions(columns, fields, rows), SERIES_COLUMNS_MAX)]
    for clock in clocks:
        for series in divisions:
            if direction := _direction(clock.times, series):
                times = clock.times if clock.is_absolute else direction * np.arange(len(rows), dtype=np.float64)
                return TimeOrder(f"in time order by {clock.title}", times)
    titles = [title for title, field in fields.items() if (field.role, field.type) == ("feature", "number")]
    titles = [title for title in titles if all(title != clock.title for clock in clocks)]
    measurements = [columns[title].numbers(fields[title]) for title in _spread(titles, MEASUREMENTS_MAX)]
    measurements = [values if len(values) == len(rows) else values[rows] for values in measurements]
    for clock in (clock for clock in clocks if clock.is_absolute):
        shuffled = np.random.RandomState(0).permutation(len(rows))  # rows of one time must not keep the file's order
        order = shuffled[np.argsort(clock.times[shuffled], kind="stable")]
        if any(
            _has_runs(classes, series, order) or _is_dependent(measurements, classes, series, order)
            for series in divisions
        ):
            return TimeOrder(f"that resemble their neighbours in time by {clock.title}", clock.times)
    if any(field.role == "group" for field in fields.values()):  # a group's rows are alike, and stay together
        return None
    return _order_of_rows(measurements, classes, divisions)


def find_time_order_of_array(features: Floats, labels: Sequence[str]) -> TimeOrder | None:
    """Like `find_time_order`, for float[n, columns] without titles."""
    if len(labels) < ROWS_MIN:
        return None
    measurements = [features[:, column] for column in _spread(range(features.shape[1]), MEASUREMENTS_MAX)]
    return _order_of_rows(measurements, _codes(labels), [np.zeros(len(labels), np.intp)])


def without_time_order(source: Source) -> Source:
    """Replace a private table's order by a warning, since one row must not decide which others are held out."""
    if source.time_order is None:
        return source
    _warn(source, source.time_order, "--epsilon holds out rows from all times")
    return replace(source, time_order=None)


def held_out_by_time(source: Source, share: float) -> set[int] | None:
    """Choose about `share` of a table's rows, the latest, and tell the user. Rows of one time stay together.

    A class that this would leave untested, or mostly untrained, gives its own latest rows instead.

    Returns:
        Indices into the items, or None if the caller must choose them.
    """
    if (order := source.time_order) is None:
        return None
    names = [item.name for item in source.items]
    has_groups = any(item.group for item in source.items)
    if has_groups or source.dtype == "uint8":  # a table of uint8 keeps the split of earlier versions
        _warn(source, order, "whole groups are held out" if has_groups else "held-out rows lie between trained ones")
        return None
    is_held_out = _latest(order.times, share)
    for indices in source.by_class(range(len(names))).values():
        if len(indices) < HELD_OUT_CLASS_SIZE_MIN:
            is_held_out[indices] = False
        elif not 0 < is_held_out[indices].mean() <= (1 + share) / 2:
            is_held_out[indices] = _latest(order.times[indices], share)
    held_out = np.flatnonzero(is_held_out).tolist()
    source.diagnostics.add(
        f"rows {order.evidence}, so the latest are held out (a column split with train and test chooses others)",
        *(names[index] for index in held_out),
    )
    return set(held_out) or None


def _warn(source: Source, order: TimeOrder, reason: str) -> None:
    source.diagnostics.add(
        f"rows {order.evidence}, but {reason}, so the accuracy on later rows may be lower (to measure it, add a "
        "column split that says test in the latest rows and train in the others)",
        *(item.name for item in source.items),
    )


def _latest(times: Floats, share: float) -> NDArray[np.bool_]:
    """Mark about `share` of the times, the latest. A missing time counts as the earliest."""
    times = np.nan_to_num(times, nan=-np.inf)
    values, counts = np.unique(times, return_counts=True)
    if len(values) == 1:
        return np.arange(len(times)) >= len(times) - max(1, round(share * len(times)))
    later_shares = 1 - np.cumsum(counts[:-1]) / len(times)
    return np.asarray(times > values[np.argmin(abs(later_shares - share))])


def _clock(title: str, column: TableColumn, field: Field, rows: Indices) -> _Clock | None:
    """Read a column as the times at which the rows were recorded, if it may be that."""
    words = title_words(title)
    if field.role not in ("feature", "ignore") or ATTRIBUTE_TITLE.search(" ".join(words)):
        return None
    nouns = set(words) - QUALIFIERS
    is_stamp_title = not STAMP_WORDS.isdisjoint(words[-1:]) and words != ["at"]
    is_time_title = is_stamp_title or (bool(nouns) and nouns <= CLOCK_WORDS | STAMP_WORDS - {"at"})
    if field.type == "number" or isinstance(column.cells, np.ndarray):
        times = column.numbers(field)[rows]
        low, high = np.fmin.reduce(times), np.fmax.reduce(times)
        is_absolute = any(first <= low and high <= last for first, last in STAMP_RANGES)
        if not (is_time_title or (is_absolute and ID_WORDS.isdisjoint(words))):
            return None
        is_absolute |= is_stamp_title or "year" in words
    elif field.type == "date" or parse_dates(_spread(column.cells, SAMPLED_CELLS)):
        dates = column.dates(field) if field.type == "date" else parse_dates(column.cells, min_share=0)
        assert dates is not None
        is_absolute = bool(np.isfinite(dates.days).any())
        times = (dates.days + np.nan_to_num(dates.hours) / 24 if is_absolute else dates.hours)[rows]
    elif is_time_title and all(cell[:1].isdecimal() for cell in _spread(column.cells, SAMPLED_CELLS) if cell):
        times, is_absolute = _codes(column.cells)[rows].astype(np.float64), False  # 2026-W07 sorts as text
    else:
        return None
    known = times[np.isfinite(times)]
    return _Clock(title, times, is_absolute) if 2 * len(known) > len(times) and _varies(known, TIMES_MIN) else None


def _divisions(columns: Mapping[str, TableColumn], fields: Mapping[str, Field], rows: Indices) -> Iterator[Indices]:
    """Yield each row's series, for each column that may name a machine or a place whose rows lie among others'."""
    for title, field in sorted(fields.items(), key=lambda entry: entry[1].role != "group"):
        is_name = field.type == "category" or not ID_WORDS.isdisjoint(title_words(title)[-1:])
        may_divide = field.role == "group" or (field.role == "feature" and is_name)
        if may_divide and 2 <= len(columns[title].counts) <= len(rows) / SERIES_ROWS_MIN:
            yield _codes(columns[title].text)[rows]


def _direction(times: Floats, series: Indices) -> int:
    """Return 1 if the times ascend within each series, -1 if they descend, and otherwise 0."""
    order = np.argsort(series, kind="stable")
    order = order[np.isfinite(times[order])]
    times, series = times[order], series[order]
    far = max(1, round(FAR_SHARE * len(times) / (series.max() + 1)))
    for lag in (1, far):  # the longer one tolerates entries that are slightly late
        signs = np.sign(times[lag:] - times[:-lag])[series[lag:] == series[:-lag]]
        steps = np.count_nonzero(signs)
        if steps >= TIMES_MIN - 1 and abs(signs.sum()) >= (2 * SORTED_SHARE_MIN - 1) * steps:
            return int(np.sign(signs.sum()))
    return 0


def _order_of_rows(measurements: Sequence[Floats], classes: Indices, divisions: Sequence[Indices]) -> TimeOrder | None:
    order = np.arange(len(classes))
    if any(_is_dependent(measurements, classes, series, order) for series in divisions):
        return TimeOrder("that resemble their neighbours, as in a time series", order.astype(np.float64))
    return None


def _is_dependent(measurements: Sequence[Floats], classes: Indices, series: Indices, order: Indices) -> bool:
    """Return whether the measurements drift along `order`, among the rows of one class and series."""
    triples = _triples(series * (classes.max() + 1) + classes, order)
    samples = [values[triples] for values in measurements]
    samples = [sample[:, np.isfinite(sample).all(axis=0)] for sample in samples]
    drifts = [
        _drifts(sample) for sample in samples if sample.shape[1] >= ROWS_MIN and _varies(sample, MEASUREMENT_VALUES_MIN)
    ]
    # If the class stays the same for a while, one drifting column is enough to look it up.
    return sum(drifts) >= max(2, DRIFTING_SHARE_MIN * len(drifts)) or (
        any(drifts) and _has_runs(classes, series, order)
    )


def _triples(series: Indices, order: Indices) -> Indices:
    """Return int[3, m]: rows, their next rows in the same series along `order`, and rows further on in it."""
    order = order[np.argsort(series[order], kind="stable")]
    sorted_series = series[order]
    starts = np.arange(0, len(order), -(-len(order) // SAMPLED_PAIRS))
    ends = np.searchsorted(sorted_series, sorted_series[starts], "right")
    sizes = ends - np.searchsorted(sorted_series, sorted_series[starts])
    far = starts + np.maximum(FAR_ROWS_MIN, (FAR_SHARE * sizes).astype(np.intp))
    return order[np.stack([starts, starts + 1, far])[:, far < ends]]


def _drifts(sample: Floats) -> bool:
    """Return whether a column's values at `_triples` wander. They are compared by rank, to be safe from outliers."""
    ordered = np.sort(sample, axis=None)
    ranks = (np.searchsorted(ordered, sample) + np.searchsorted(ordered, sample, "right")).astype(np.float64)
    near, far = ranks[1:] - ranks[0]
    if any(abs(np.sign(steps).sum()) > (2 * ONE_WAY_SHARE_MAX - 1) * np.count_nonzero(steps) for steps in (near, far)):
        return False
    return bool(near @ near < NEAR_TO_FAR_MAX * (far @ far))


def _has_runs(classes: Indices, series: Indices, order: Indices) -> bool:
    """Return whether the class stays the same for a while along `order`, and changes many times."""
    first, near, far = classes[_triples(series, order)]
    in_order = classes[order[np.argsort(series[order], kind="stable")]]
    if len(first) < ROWS_MIN or np.count_nonzero(np.diff(in_order)) < max(LABEL_CHANGES_MIN, 2 * int(classes.max())):
        return False
    by_chance = 1 - np.sum((np.bincount(classes) / len(classes)) ** 2)
    far_changes = np.count_nonzero(first != far)
    is_mixed = far_changes >= max(2 * LABEL_CHANGES_MIN, by_chance * len(first) / 2)
    return bool(is_mixed and np.count_nonzero(first != near) < NEAR_TO_FAR_MAX * far_changes)


def _varies(values: Floats, distinct: int) -> bool:
    return len(np.unique(values)) >= distinct


def _codes(cells: Sequence[str]) -> Indices:
    """Number the cells by their alphabetical order."""
    code_by_cell = {cell: code for code, cell in enumerate(sorted(set(cells)))}
    return np.fromiter(map(code_by_cell.__getitem__, cells), np.intp, len(cells))


def _spread(values: Sequence[Any], count: int) -> Sequence[Any]:
    """Return at most `count` evenly spaced values."""
    return values[:: max(1, -(-len(values) // count))]
