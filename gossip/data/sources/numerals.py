"""Parses numbers as people, spreadsheets and programs write them: 1,234.5, 1.234,5, (3), $3, 246 kW and <0.5.

`parse_numbers` reads each cell by itself. The functions that guess a notation look at a whole column.
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from statistics import median

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.units import conversion_factor
from gossip.util.column_format import DecimalMark
from gossip.util.text import normalised

SPREADSHEET_ERRORS = {"#n/a", "#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!"}
# Cell texts, in lower case, that stand for a missing value.
MISSING = {
    "",
    "na",
    "n/a",
    "nan",
    "null",
    "none",
    "?",
    "-",
    "--",
    ".",
    "inf",
    "-inf",
    "infinity",
    "<na>",
} | SPREADSHEET_ERRORS
# A column is numeric if this fraction of its non-empty cells parse. The remaining cells count as missing.
PARSED_SHARE_MIN = 0.9
SYMBOLS = "$€£¥%"  # ignored before and after any number
DECISIVE_ROW_MARGIN = 10_000  # stop scanning once one decimal mark fits this many more rows than the other
QUANTITY_CHARS_MAX = 48  # a longer cell is not a number with a unit

EXPONENT = r"(e[+-]?\d+)?"
POINT_DECIMAL_NUMBER = re.compile(rf"[+-]?(\d+|[1-9]\d{{0,2}}(,\d{{3}})+|(?=\.\d))(\.\d*)?{EXPONENT}", re.IGNORECASE)
COMMA_DECIMAL_NUMBER = re.compile(rf"[+-]?(\d+|[1-9]\d{{0,2}}(\.\d{{3}})+|(?=,\d))(,\d*)?{EXPONENT}", re.IGNORECASE)
# In India, the digits above the thousands are grouped in pairs: 1,20,000 is 120,000.
INDIAN_GROUPING = re.compile(r"(?<![\d,])(?<!\d\.)[1-9]\d?(?:,\d\d){1,8},\d{3}(?!,?\d)")
INDIAN_GROUPING_MIN = 100_000  # smaller numbers are written as in English
DIGIT_GROUPS = re.compile(r"(?<=\d)[ '’](?=\d{3}(?!\d))")  # 1 234 567 and 1'234'567
THOUSANDS_POINTS = re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+")  # 3.219, which may also be a decimal number
# The distinct integers that a column needs to show what the point in 3.219 means. Fewer may be missing-value codes.
INTEGERS_MIN = 5
ABNORMAL_FLAGS = {"H", "L", "HH", "LL", "↑", "↓"}  # laboratories put these after a high or low result
# Annotations that can be stripped from a number. Before it: a bound (<5), an estimate (ca. 5), or Excel's text prefix
# ('5). After it: a footnote (5*), a tolerance (5 ± 1) or a remark in brackets.
MARKS = re.compile(
    r"""^([<>≤≥~≈=#'"]+|(ca|approx|about)\.?) ?|( ?([*†‡+?!]+|\[\w+\]|±.*|\+/-.*)|(?<=\S) ?\(.*\)|[.,]-)$""", re.I
)
CURRENCY_FIRST = re.compile(
    r"(USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|BRL|SEK|NOK|DKK|PLN|ZAR|Rs\.?|Rp|kr\.?|[A-Z]{1,2}\$|[\u20a0-\u20c0]) ?(.+)"
)
_NUMBER = r"[+-]?[.,]?\d(?:[\d.,]*\d)?(?:[eE][+-]?\d+)?"
NUMBER_WITH_UNIT = re.compile(rf"({_NUMBER}) ?((?:[^\d\s.,:;/+_()-]|/(?=\D))\S{{0,15}}(?: [^\d\s]{{1,8}})?)")  # 246 kW
# For example, 5 ft 11 in.
TWO_NUMBERS_WITH_UNITS = re.compile(rf"""(\d+) ?(ft|'|lbs?|h|hrs?|m(?=.*s)|min|y|years?) ?({_NUMBER}) ?([a-z"']+)""")
# Durations, as Python and pandas print them (1 day, 2:30:00) and as in ISO 8601 (P1DT2H30M0S).
DURATIONS = (
    re.compile(r"(-?\d+) days?,? \+?(\d\d?):(\d\d):(\d\d(?:\.\d+)?)"),
    re.compile(r"P(?=\d*D?T\d)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?"),
)


def is_number(cell: str) -> bool:
    """Return whether a cell is a number without a unit, with either decimal mark."""
    text = _normalise(cell)
    return bool(POINT_DECIMAL_NUMBER.fullmatch(text) or COMMA_DECIMAL_NUMBER.fullmatch(text))


def parse_numbers(
    cells: Sequence[str], decimal: DecimalMark = ".", unit: str = "", marks: bool = False
) -> NDArray[np.float64]:
    """Parse each cell independently of the others.

    Args:
        cells: The text of a column.
        decimal: The decimal mark. The other mark may separate thousands.
        unit: The unit of the result, and of cells that name none.
        marks: Whether to ignore MARKS and ABNORMAL_FLAGS, and to read a number that is valid only with the other
            decimal mark, such as 80,4 among numbers like 80.4.

    Returns:
        float64[n], with NaN for missing, unreadable and infinite numbers.
    """
    values = parse_plain_floats(cells) if decimal == "." else None
    if values is None:
        by_cell = {cell: _parse_cell(cell, decimal, unit, marks) for cell in set(cells)}
        values = np.fromiter(map(by_cell.__getitem__, cells), np.float64, len(cells))
        values[np.isinf(values)] = np.nan
    return values


def remove_indian_grouping(cell: str) -> str:
    """Remove the commas from a number with Indian digit grouping: "Rs 1,20,000" becomes "Rs 120000"."""
    return INDIAN_GROUPING.sub(lambda match: match[0].replace(",", ""), cell)


def parse_plain_floats(cells: Sequence[str]) -> NDArray[np.float64] | None:
    """Parse a column quickly if each cell is missing or a Python float; otherwise return None."""
    for texts in (cells, ("nan" if cell.casefold() in MISSING else cell for cell in cells)):
        with suppress(ValueError):
            values = np.fromiter(map(float, texts), np.float64, len(cells))
            values[np.isinf(values)] = np.nan
            return values
    return None


def parse_numeric_column(cells: Sequence[str], min_share: float = PARSED_SHARE_MIN) -> NDArray[np.float64] | None:
    """Parse a column with a guessed decimal mark. Returns None if less than `min_share` of its filled cells parse."""
    values = parse_plain_floats(cells)
    if values is None:
        values = parse_numbers(cells, guess_decimal_mark(Counter(cells)) or ".")
    readable = np.isfinite(values).sum()
    filled = readable + len(unreadable_cells(cells, np.isnan(values)))
    return values if readable and readable >= min_share * filled else None


def unreadable_cells(cells: Sequence[str], is_nan: NDArray[np.bool_]) -> list[str]:
    """Return the cells that were parsed as NaN, excluding empty cells and missing-value markers such as "NA"."""
    return [cell for cell in map(cells.__getitem__, np.flatnonzero(is_nan).tolist()) if cell.casefold() not in MISSING]


def guess_decimal_mark(counts: Mapping[str, int]) -> DecimalMark | None:
    """Return the decimal mark under which more cells parse, or None if the cells do not show it, as for 4.300.

    `counts` maps each distinct cell to its number of rows.
    """
    comma_minus_point_rows = 0
    for cell, count in counts.items():
        if "," in cell or "." in cell:
            number = _bare_number(cell)
            if COMMA_DECIMAL_NUMBER.fullmatch(number):
                comma_minus_point_rows += count
            if POINT_DECIMAL_NUMBER.fullmatch(number):
                comma_minus_point_rows -= count
            if abs(comma_minus_point_rows) > DECISIVE_ROW_MARGIN:
                break
    if not comma_minus_point_rows:
        return "," if has_thousands_points(counts) else None
    return "," if comma_minus_point_rows > 0 else "."


def has_ambiguous_points(cells: Iterable[str]) -> bool:
    """Return whether some cells have a point, and all of these points could separate thousands, as in 3.219."""
    matches = (THOUSANDS_POINTS.fullmatch(_bare_number(cell)) for cell in cells if "." in cell)
    return bool(next(matches, None)) and all(matches)


def has_thousands_points(cells: Collection[str]) -> bool:
    """Return whether a column's points separate thousands, judged by its other numbers: 3.219 among 850 is 3219."""
    if not has_ambiguous_points(cells):
        return False
    numbers = set(map(_bare_number, cells))
    integers = [float(number) for number in numbers if number.isdecimal()]
    if len(integers) < INTEGERS_MIN or max(integers) >= 1000:
        return False
    as_thousands = median(abs(_parse_number(number, ",")) for number in numbers if THOUSANDS_POINTS.fullmatch(number))
    # The two readings differ by a factor of 1,000. Choose the one that is nearer on a logarithmic scale.
    return as_thousands < math.sqrt(1000) * median(integers)


def _bare_number(cell: str) -> str:
    """Return the text of a cell's number, without its unit and marks."""
    number = _normalise(cell)
    if number[-1:].isdecimal() and number[:1].isdecimal():
        return number
    return split_quantity(cell, marks=True)[-1][0]


def split_quantity(cell: str, marks: bool) -> list[tuple[str, str]]:
    """Split a cell into pairs of number and unit: one for "246 kW", two for "1 h 30 min". The unit may be ""."""
    text = _normalise(cell)
    if len(text) > QUANTITY_CHARS_MAX:
        return [(text, "")]
    if marks:
        text = _normalise(MARKS.sub("", text))
    if POINT_DECIMAL_NUMBER.fullmatch(text) or COMMA_DECIMAL_NUMBER.fullmatch(text):
        return [(text, "")]
    if match := CURRENCY_FIRST.fullmatch(text):
        return [(match[2], match[1])]
    if match := TWO_NUMBERS_WITH_UNITS.fullmatch(text):
        return [(match[1], match[2]), (match[3], match[4])]
    if match := NUMBER_WITH_UNIT.fullmatch(text):
        return [(match[1], match[2])]
    return [(text, "")]


def number_in_other_unit(cell: str, decimal: DecimalMark, unit: str) -> tuple[float, str]:
    """Return a cell's unconverted number and its unit if it needs converting to `unit`, and otherwise (NaN, "")."""
    (number, cell_unit), *further_terms = split_quantity(cell, marks=False)
    if further_terms or not cell_unit or conversion_factor(cell_unit, unit) in (None, 1.0):
        return math.nan, ""
    return _parse_number(number, decimal), cell_unit


def _parse_cell(cell: str, decimal: DecimalMark, unit: str, marks: bool) -> float:
    if decimal == ".":
        with suppress(ValueError):
            return float(cell)
    if ("day" in cell or cell[:1] == "P") and (seconds := _duration_seconds(cell)) is not None:
        return seconds * (conversion_factor("s", unit or "s") or math.nan)
    if not unit and not marks:
        return _parse_number(_normalise(cell), decimal)
    total = 0.0
    for number, cell_unit in split_quantity(cell, marks):
        factor = conversion_factor(cell_unit, unit) if cell_unit else 1.0
        value = _parse_number(number, decimal)
        if marks and factor is None and cell_unit in ABNORMAL_FLAGS:
            factor = 1.0
        if marks and math.isnan(value):
            value = _parse_number(number, "," if decimal == "." else ".")
        total += value * (factor or math.nan)
    return total


def _duration_seconds(cell: str) -> float | None:
    match = next(filter(None, (pattern.fullmatch(cell) for pattern in DURATIONS)), None)
    if not match:
        return None
    days, hours, minutes, seconds = (float(part or 0) for part in match.groups())
    return ((days * 24 + hours) * 60 + minutes) * 60 + seconds


def _parse_number(text: str, decimal: DecimalMark) -> float:
    if decimal == ",":
        return float(text.replace(".", "").replace(",", ".")) if COMMA_DECIMAL_NUMBER.fullmatch(text) else math.nan
    return float(text.replace(",", "")) if POINT_DECIMAL_NUMBER.fullmatch(text) else math.nan


def _normalise(cell: str) -> str:
    """Remove SYMBOLS and the spaces between digit groups, and move the sign to the front."""
    text = normalised("NFKC", cell).replace("\u2212", "-").strip()
    if text.startswith("(") and text.endswith(")"):  # a negative amount in accounting
        text = f"-{text[1:-1]}"
    elif text.endswith("-") and text[:1].isdecimal() and text[-2:-1] not in ".,":  # "12-" is -12, but "12,-" is 12.00
        text = f"-{text[:-1]}"
    sign = text[:1] if text[:1] in ("+", "-") else ""
    return sign + DIGIT_GROUPS.sub("", text.removeprefix(sign).strip(f" {SYMBOLS}"))
