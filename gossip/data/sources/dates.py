"""Parses common date and time formats: 2026-12-24, 24.12.2026 14:30, 12/24/26 2:30 PM, 24 Dec 2026, 14:30.

An ambiguous date such as 11/12/2026 is resolved by the other dates in its column, for example 24/12/2026.
"""

import re
from collections import Counter
from collections.abc import Sequence
from datetime import date, timedelta
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.numerals import MISSING, PARSED_SHARE_MIN
from gossip.data.sources.schema import DateOrder as Order
from gossip.util.text import normalised

EPOCH = "1970-01-01"
ENGLISH_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
GERMAN_MONTHS = {"mär": 3, "mrz": 3, "mai": 5, "okt": 10, "dez": 12}
MONTHS = {word: number for number, word in enumerate(ENGLISH_MONTHS, 1)} | GERMAN_MONTHS

# The regex groups: "half" is the a or p of AM/PM, "word" is the start of a month's name, and "mark" is the separator.
# "a" and "b" are the day and the month, in an order that is not yet known.
CLOCK = r"(?P<hour>\d{1,2}):(?P<minute>\d\d)(:(?P<second>\d\d)([.,]\d+)?)?( ?(?P<half>[ap])\.?m\.?)?"
TIME_SUFFIX = rf"([t ,]+{CLOCK}( ?(z|utc|gmt|[+-]\d\d:?(\d\d)?))?)?"
WEEKDAY = r"([^\W\d_]{2,10}[., ]+)?"
MONTH = r"(?P<word>[^\W\d_]{3})[^\W\d_]*"
NOTATIONS = {
    "year first": re.compile(
        rf"(?P<year>\d{{4}})(?P<mark>[-/.])(?P<month>\d\d?)((?P=mark)(?P<day>\d\d?))?{TIME_SUFFIX}"
    ),
    "in numbers": re.compile(rf"(?P<a>\d\d?)(?P<mark>[-/.])(?P<b>\d\d?)(?P=mark)(?P<year>\d{{4}}|\d\d){TIME_SUFFIX}"),
    "day, month": re.compile(rf"{WEEKDAY}(?P<day>\d\d?)[-., ]+{MONTH}[-., ]+(?P<year>\d{{4}}|\d\d){TIME_SUFFIX}"),
    "month, day": re.compile(rf"{WEEKDAY}{MONTH}[-. ]+(?P<day>\d\d?)[-, ]+(?P<year>\d{{4}}){TIME_SUFFIX}"),
    "time alone": re.compile(rf"(0 days )?{CLOCK}"),  # stored models may read a short duration as a time
}

ORDERS: tuple[Order, Order] = ("day/month", "month/day")
SEPARATORS = ("/", "-", ".")
Parts = tuple[str, int, int, int, float]  # notation, year, month, day (0 if absent), hours (NaN if absent)


class Dates(NamedTuple):
    """A parsed date column: `days` since 1970-01-01 and `hours` since midnight, as float64[n] with NaN if absent."""

    days: NDArray[np.float64]
    hours: NDArray[np.float64]
    order: Order | None  # the order used for ambiguous dates; None if there are none
    is_order_certain: bool  # False if the order is only a guess
    notations: tuple[str, ...]  # the notations that occur, most frequent first


class DateColumn:
    """A column's cells, split into the parts of a date, from which the order of day and month can be guessed."""

    def __init__(self, cells: Sequence[str]) -> None:
        self._cells = cells
        self._parts: dict[str, Parts] = {}
        self._unreadable_count = 0
        # Row counts by notation, for dates in which day and month cannot be confused.
        self._counts_by_notation = Counter[str]()
        # Row counts by separator, for dates that can be read in both orders.
        self._counts_by_separator = Counter[str]()
        self._order_matters = False
        for cell, count in Counter(cells).items():
            if parts := _parts(cell):
                self._parts[cell] = parts
                self._tally_notation(parts, count)
            elif cell.casefold() not in MISSING:
                self._unreadable_count += count

    def _tally_notation(self, parts: Parts, count: int) -> None:
        notation, _, first, second, _ = parts
        if notation not in SEPARATORS:
            self._counts_by_notation[notation] += count
        elif max(first, second) > 12:
            self._counts_by_notation["day/month" if first > 12 else "month/day"] += count
        else:
            self._counts_by_separator[notation] += count
            self._order_matters |= first != second

    def has_dates(self, share: float) -> bool:
        """Return whether there is a date, and at least this share of the filled cells are dates."""
        dates = self._counts_by_notation.total() + self._counts_by_separator.total()
        return dates > 0 and dates >= share * (dates + self._unreadable_count)

    def guess_order(self, preferred: Order | None = None) -> Order | None:
        """Guess whether the day or the month comes first, from the unambiguous dates such as 24/12/2026.

        Without such dates, `preferred` is used, or else month/day for slashes and day/month for other separators.
        Returns None if there is no preference and no date has such a format.
        """
        if preferred:
            return max((preferred, *ORDERS), key=self._counts_by_notation.__getitem__)
        if any(self._counts_by_notation[order] for order in ORDERS):
            return max(ORDERS, key=self._counts_by_notation.__getitem__)
        if not self._counts_by_separator:
            return None
        return "month/day" if self._counts_by_separator.most_common(1)[0][0] == "/" else "day/month"

    def read(self, order: Order | None) -> Dates:
        """Parse each cell independently. If `order` is None, ambiguous dates such as 11/12/2026 become NaN."""
        numbers = {cell: _to_days_and_hours(parts, order) for cell, parts in self._parts.items()}
        missing = np.nan, np.nan
        days, hours = np.array([numbers.get(cell, missing) for cell in self._cells], np.float64).reshape(-1, 2).T
        # Dates with dots, such as 11.12.2026, have the day first by convention.
        is_order_known = any(self._counts_by_notation[candidate] for candidate in ORDERS) or list(
            self._counts_by_separator
        ) == ["."]
        notations = self._counts_by_notation + Counter({order: self._counts_by_separator.total()} if order else {})
        by_frequency = tuple(notation for notation, _ in notations.most_common())
        return Dates(
            days, hours, order if self._order_matters else None, is_order_known or not self._order_matters, by_frequency
        )


def parse_dates(cells: Sequence[str], order: Order | None = None, min_share: float = PARSED_SHARE_MIN) -> Dates | None:
    """Parse a date column, or return None if less than the fraction `min_share` of its filled cells are dates.

    The order of day and month is guessed. `order` is preferred unless the column's dates contradict it.
    """
    column = DateColumn(cells)
    return column.read(column.guess_order(order)) if column.has_dates(min_share) else None


def cells_with_doubtful_century(cells: Sequence[str], dates: Dates, today: date) -> list[str]:
    """Return the cells whose two-digit year is read as a future date, if the column also has dates before 2000.

    The years 00 to 68 are read as 2000 to 2068. In a column of birth dates, that puts 15/03/55 after 15/03/85.
    """
    epoch = date.fromisoformat(EPOCH)
    if not (dates.days < (date(2000, 1, 1) - epoch).days).any():
        return []
    future_rows = np.flatnonzero(dates.days > (today - epoch).days).tolist()
    years = ((epoch + timedelta(days=dates.days[row])).year for row in future_rows)
    return [cells[row] for row, year in zip(future_rows, years, strict=True) if str(year) not in cells[row]]


def _parts(cell: str) -> Parts | None:
    """Split a cell into date components, or return None if it is not a date.

    For dates such as 11/12/2026, the notation is the separator, and month and day stay in their written order.
    """
    if not any(map(str.isdecimal, cell)) or len(cell) > 50:
        return None
    text = " ".join(normalised("NFKC", cell).casefold().split())
    for notation, pattern in NOTATIONS.items():
        if match := pattern.fullmatch(text):
            groups = match.groupdict()
            hours = _hours(groups)
            if notation == "time alone":
                return None if np.isnan(hours) else (notation, 0, 0, 0, hours)
            year = int(groups["year"])
            if len(groups["year"]) == 2:
                year += 1900 if year > 68 else 2000  # as in POSIX
            if notation == "in numbers":
                a = int(groups["a"])
                b = int(groups["b"])
                return (groups["mark"], year, a, b, hours) if 0 < min(a, b) <= 12 and max(a, b) <= 31 else None
            month = MONTHS.get(groups["word"], 0) if "word" in groups else int(groups["month"])
            return (notation, year, month, int(groups["day"] or 1), hours) if year and 1 <= month <= 12 else None
    return None


def _hours(groups: dict[str, str]) -> float:
    """Return the hours since midnight, or NaN if the time is absent or invalid."""
    if not groups["hour"]:
        return np.nan
    hour, minute, second = (int(groups[name] or 0) for name in ("hour", "minute", "second"))
    if groups["half"]:
        hour = hour % 12 + (12 if groups["half"] == "p" else 0)
    return hour + minute / 60 + second / 3600 if hour < 24 and minute < 60 and second <= 60 else np.nan


def _to_days_and_hours(parts: Parts, order: Order | None) -> tuple[float, float]:
    """Convert date components to (days since 1970-01-01, hours since midnight)."""
    notation, year, month, day, hours = parts
    if notation == "time alone":
        return np.nan, hours
    if notation in SEPARATORS and order is None and month != day and max(month, day) <= 12:
        return np.nan, np.nan
    if notation in SEPARATORS and (month > 12 or (order == "day/month" and day <= 12)):
        month, day = day, month
    try:
        return float((date(year, month, day) - date.fromisoformat(EPOCH)).days), hours
    except ValueError:
        return np.nan, hours
