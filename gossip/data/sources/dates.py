"""Reads dates and times as people write them: 2026-12-24, 24.12.2026 14:30, 12/24/26 2:30 PM, 24 Dec 2026, 14:30.

Whether 11/12/2026 is in November or December, the whole column decides: another of its dates may be 24/12/2026.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from datetime import date
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.numerals import MISSING, NUMBERS_LEAST
from gossip.util.text import normalised

EPOCH = "1970-01-01"
ENGLISH = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
GERMAN = {"mär": 3, "mrz": 3, "mai": 5, "okt": 10, "dez": 12}
MONTHS = {word: number for number, word in enumerate(ENGLISH, 1)} | GERMAN

CLOCK = r"(?P<hour>\d{1,2}):(?P<minute>\d\d)(:(?P<second>\d\d)([.,]\d+)?)?( ?(?P<half>[ap])\.?m\.?)?"
TIME = rf"([t ,]+{CLOCK}( ?(z|utc|gmt|[+-]\d\d:?(\d\d)?))?)?"
WEEKDAY = r"([^\W\d_]{2,10}[., ]+)?"
MONTH = r"(?P<word>[^\W\d_]{3})[^\W\d_]*"
WAYS = {
    "year first": re.compile(rf"(?P<year>\d{{4}})(?P<mark>[-/.])(?P<month>\d\d?)((?P=mark)(?P<day>\d\d?))?{TIME}"),
    "in numbers": re.compile(rf"(?P<a>\d\d?)(?P<mark>[-/.])(?P<b>\d\d?)(?P=mark)(?P<year>\d{{4}}|\d\d){TIME}"),
    "day, month": re.compile(rf"{WEEKDAY}(?P<day>\d\d?)[-., ]+{MONTH}[-., ]+(?P<year>\d{{4}}|\d\d){TIME}"),
    "month, day": re.compile(rf"{WEEKDAY}{MONTH}[-. ]+(?P<day>\d\d?)[-, ]+(?P<year>\d{{4}}){TIME}"),
    "time alone": re.compile(CLOCK),
}

Order = Literal["day/month", "month/day"]
ORDERS: tuple[Order, Order] = ("day/month", "month/day")
MARKS = ("/", "-", ".")
Parts = tuple[str, int, int, int, float]  # the way; year, month and day, 0 where there are none; hours, NaN for none


class Dates(NamedTuple):
    """A column of dates. days: since 1970-01-01; hours: of the day; both float64[n], NaN where there is none."""

    days: NDArray[np.float64]
    hours: NDArray[np.float64]
    order: Order | None  # in which 11/12/2026 was read; None where no date depends on it
    is_settled: bool  # whether the column tells that order
    ways: tuple[str, ...]  # in which its dates are written, the most frequent first


def dates_of(cells: Sequence[str], order: Order | None = None, least: float = NUMBERS_LEAST) -> Dates | None:
    """None where less than the share `least` of the cells are dates.

    order: in which 11/12/2026 is to be read unless the column's other dates prove the opposite; None for no preference.
    """
    counts = Counter(cells)
    found = {cell: _parts(cell) for cell in counts}
    known = sum(counts[cell] for cell, parts in found.items() if parts)
    others = sum(counts[cell] for cell, parts in found.items() if not parts and cell.casefold() not in MISSING)
    if not known or known < least * (known + others):
        return None
    ways, marks, is_open = Counter[str](), Counter[str](), False  # marks: of dates that may be read in both orders
    for cell, parts in found.items():
        if parts is None:
            continue
        way, _, first, second, _ = parts
        if way not in MARKS:
            ways[way] += counts[cell]
        elif max(first, second) > 12:
            ways["day/month" if first > 12 else "month/day"] += counts[cell]
        else:
            marks[way] += counts[cell]
            is_open |= first != second
    votes: dict[Order, int] = {each: ways[each] for each in ORDERS if ways[each]}
    if order is None:
        # With strokes as Americans write, if nothing tells; else as nearly everybody does.
        usual = ORDERS[max(marks, key=marks.__getitem__, default="") == "/"]
        order = max(votes, key=votes.__getitem__, default=usual)
        is_settled = bool(votes) or not is_open or [*marks] == ["."]
    else:
        order, is_settled = max((order, *ORDERS), key=ways.__getitem__), True
    if marks:
        ways[order] += marks.total()
    numbers = {cell: _numbers(parts, order) if parts else (np.nan, np.nan) for cell, parts in found.items()}
    days, hours = np.array([numbers[cell] for cell in cells], np.float64).reshape(-1, 2).T
    written = tuple(way for way, _ in ways.most_common())
    return Dates(days, hours, order if is_open else None, is_settled, written)


def _parts(cell: str) -> Parts | None:
    """Of a date in numbers, the way is its mark, and what should be month and day are as written."""
    if not any(map(str.isdecimal, cell)) or len(cell) > 50:
        return None
    text = " ".join(normalised("NFKC", cell).casefold().split())
    for way, pattern in WAYS.items():
        if match := pattern.fullmatch(text):
            part = match.groupdict()
            hours = _hours(part)
            if way == "time alone":
                return None if np.isnan(hours) else (way, 0, 0, 0, hours)
            year = int(part["year"])
            if len(part["year"]) == 2:
                year += 1900 if year > 68 else 2000  # as in POSIX
            if way == "in numbers":
                a, b = int(part["a"]), int(part["b"])
                return (part["mark"], year, a, b, hours) if 0 < min(a, b) <= 12 and max(a, b) <= 31 else None
            month = MONTHS.get(part["word"], 0) if "word" in part else int(part["month"])
            return (way, year, month, int(part["day"] or 1), hours) if year and 1 <= month <= 12 else None
    return None


def _hours(part: dict[str, str]) -> float:
    """NaN where there is no time, or none that clocks show."""
    if not part["hour"]:
        return np.nan
    hour, minute, second = (int(part[name] or 0) for name in ("hour", "minute", "second"))
    if part["half"]:
        hour = hour % 12 + 12 * (part["half"] == "p")
    return hour + minute / 60 + second / 3600 if hour < 24 and minute < 60 and second <= 60 else np.nan


def _numbers(parts: Parts, order: Order) -> tuple[float, float]:
    """Days since 1970-01-01, and hours of the day."""
    way, year, month, day, hours = parts
    if way == "time alone":
        return np.nan, hours
    if way in MARKS and (month > 12 or (order == "day/month" and day <= 12)):
        month, day = day, month
    try:
        return float((date(year, month, day) - date.fromisoformat(EPOCH)).days), hours
    except ValueError:
        return np.nan, hours
