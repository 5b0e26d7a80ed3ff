"""Reads columns of numbers as people, spreadsheets and programs write them: 1,234.5 and 1.234,5, (3) and $3."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from gossip.util.text import normalised

ERRORS = {"#n/a", "#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!"}  # a spreadsheet's
MISSING = {"", "na", "n/a", "nan", "null", "none", "?", "-", "--", ".", "inf", "-inf", "infinity", "<na>"} | ERRORS
NUMBERS_LEAST = 0.9  # of a column's cells; the others are then taken for missing

EXPONENT = r"(e[+-]?\d+)?"
WITH_POINT = re.compile(rf"[+-]?(\d+|[1-9]\d{{0,2}}(,\d{{3}})+|(?=\.\d))(\.\d*)?{EXPONENT}", re.IGNORECASE)
WITH_COMMA = re.compile(rf"[+-]?(\d+|[1-9]\d{{0,2}}(\.\d{{3}})+|(?=,\d))(,\d*)?{EXPONENT}", re.IGNORECASE)
GROUPS = re.compile(r"(?<=\d)[ '’](?=\d{3}(?!\d))")  # 1 234 567 and 1'234'567


def is_number(cell: str) -> bool:
    plain = _plain(cell)
    return bool(WITH_POINT.fullmatch(plain) or WITH_COMMA.fullmatch(plain))


def numbers_of(cells: Sequence[str], least: float = NUMBERS_LEAST) -> NDArray[np.float64] | None:
    """The cells as numbers, NaN where one is missing; None if less than the share `least` are, or none."""
    for given in (cells, ("nan" if cell.casefold() in MISSING else cell for cell in cells)):
        with suppress(ValueError):
            values = np.fromiter(map(float, given), np.float64, len(cells))
            break
    else:
        values = _written_otherwise(cells)
    values[~np.isfinite(values)] = np.nan
    unread = Counter(map(cells.__getitem__, np.flatnonzero(np.isnan(values)).tolist()))
    words = sum(count for cell, count in unread.items() if cell.casefold() not in MISSING)
    found = np.isfinite(values).sum()
    return values if found and found >= least * (found + words) else None


def by_decimal_comma(columns: Mapping[str, Sequence[str]]) -> dict[str, NDArray[np.float64]]:
    """The numbers of those columns that may have either decimal mark, as 4.300 and 1,250 may, by title.

    {} unless another column proves that the table has decimal commas, and none that it has decimal points.
    """
    texts = {title: "".join(cells) for title, cells in columns.items()}
    if not any("," in text for text in texts.values()):
        return {}
    found, is_proven = {}, False
    for title, cells in columns.items():
        if ("," not in texts[title] and "." not in texts[title]) or numbers_of(cells) is None:
            continue
        plain = {_plain(cell) for cell in {*cells}}
        with_point, with_comma = ({*filter(way.fullmatch, plain)} for way in (WITH_POINT, WITH_COMMA))
        if with_point == with_comma:
            found[title] = cells
        elif with_point < with_comma:
            is_proven = True
        else:
            return {}
    return {title: _written_otherwise(cells, prefers_comma=True) for title, cells in found.items() if is_proven}


def _written_otherwise(cells: Sequence[str], prefers_comma: bool = False) -> NDArray[np.float64]:
    """With the decimal mark by which more of the cells are numbers; where both do, the preferred one."""
    counts = Counter(cells)
    texts = {cell: _plain(cell) for cell in counts}
    with_point = {cell: text.replace(",", "") for cell, text in texts.items() if WITH_POINT.fullmatch(text)}
    with_comma = {
        cell: text.replace(".", "").replace(",", ".") for cell, text in texts.items() if WITH_COMMA.fullmatch(text)
    }
    is_comma = sum(map(counts.__getitem__, with_comma)) + prefers_comma > sum(map(counts.__getitem__, with_point))
    numbers = dict.fromkeys(counts, np.nan)
    numbers |= {cell: float(text) for cell, text in (with_comma if is_comma else with_point).items()}
    return np.fromiter(map(numbers.__getitem__, cells), np.float64, len(cells))


def _plain(cell: str) -> str:
    """Without currency, percent and spaces, its sign in front, in ASCII."""
    text = normalised("NFKC", cell).replace("\u2212", "-").strip()
    if text.startswith("(") and text.endswith(")"):  # as bookkeepers write less than nothing
        text = f"-{text[1:-1]}"
    elif text.endswith("-") and text[:1].isdecimal():
        text = f"-{text[:-1]}"
    sign = text[:1] if text[:1] in ("+", "-") else ""
    return sign + GROUPS.sub("", text.removeprefix(sign).strip(" $€£¥%"))
