"""Parses one column of a table as numbers, dates or text.

A `Field` holds the settings for one column, such as its decimal mark, unit and missing-value codes (-999).
"""

import math
import re
from collections import Counter
from collections.abc import Sequence
from functools import cached_property

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.sources.dates import DateColumn, Dates
from gossip.data.sources.numerals import (
    MISSING,
    guess_decimal_mark,
    parse_numbers,
    parse_plain_floats,
    remove_indian_grouping,
)
from gossip.data.sources.schema import Field
from gossip.util.column_format import DecimalMark

# Integers from this size on are kept as text, because rounding to float64 could make different IDs equal.
LONG_INTEGER = 1e15
# A list of one word is the same category as that word.
SINGLE_WORD_LIST = re.compile(r"\['([^']*)'\]")

Cells = Sequence[str] | NDArray[np.float64]  # a column as text, or already parsed with NaN for missing numbers


def as_text(cells: Cells) -> Sequence[str]:
    """Return the cells as a CSV file would have them."""
    if not isinstance(cells, np.ndarray):
        return cells
    numbers, indices = np.unique(cells, return_inverse=True)
    texts = np.array([format_number(number) for number in numbers.tolist()], object)
    return list(texts[indices])


def format_number(number: float) -> str:
    """Return a number as a cell: 3 for 3.0, and "" for NaN."""
    if math.isnan(number):
        return ""
    return f"{number:.0f}" if LONG_INTEGER <= abs(number) < 2**53 else f"{number:.15g}"


def with_decimal_mark(cells: Cells, decimal: str) -> Sequence[str]:
    """Return the cells as text. Parsed numbers get the column's decimal mark, so that they can be parsed again."""
    if isinstance(cells, np.ndarray) and decimal != ".":
        return [text.replace(".", decimal) for text in as_text(cells)]
    return as_text(cells)


def select_rows(cells: Cells, rows: NDArray[np.intp]) -> Cells:
    """Return the cells at these ascending indices. No copy is made if all rows are selected."""
    if len(rows) == len(cells):
        return cells
    return cells[rows] if isinstance(cells, np.ndarray) else list(map(cells.__getitem__, rows.tolist()))


def normalise_category(cell: str) -> str:
    """Return the form in which categories are compared, or "" for a missing value."""
    if cell[:1] == "[" and (match := SINGLE_WORD_LIST.fullmatch(cell)):
        cell = match[1]
    word = " ".join(cell.casefold().split()).rstrip(".")
    return "" if word in MISSING else word


class TableColumn:
    """A column's cells. Parsing is cached, because schema inference and reading need the same results."""

    def __init__(self, cells: Cells) -> None:
        self.cells = cells
        self._numbers: dict[tuple[DecimalMark, str, bool, str | None], NDArray[np.float64]] = {}

    @cached_property
    def text(self) -> Sequence[str]:
        """The cells as strings."""
        return as_text(self.cells)

    @cached_property
    def counts(self) -> Counter[str]:
        """The number of rows for each distinct cell, excluding missing values."""
        counts = Counter(self.text)
        for cell in [cell for cell in counts if cell.strip().casefold() in MISSING]:
            del counts[cell]
        return counts

    @cached_property
    def plain_floats(self) -> NDArray[np.float64] | None:
        """The numbers, if every cell is missing or a Python float."""
        return self.cells if isinstance(self.cells, np.ndarray) else parse_plain_floats(self.cells)

    @cached_property
    def decimal_mark(self) -> DecimalMark | None:
        """The decimal mark that this column's own cells indicate, if any."""
        return None if isinstance(self.cells, np.ndarray) else guess_decimal_mark(self.counts)

    @cached_property
    def date_column(self) -> DateColumn:
        """The cells split into the parts of a date."""
        return DateColumn(self.text)

    def with_rows(self, rows: NDArray[np.intp]) -> TableColumn:
        """Return the column with only the rows at these ascending indices."""
        if len(rows) == len(self.cells):
            return self
        column = TableColumn(select_rows(self.cells, rows))
        if (floats := vars(self).get("plain_floats")) is not None:  # parsing again would take a fifth of all the time
            column.plain_floats = floats[rows]
        return column

    def clear_cache(self) -> None:
        """Free the memory of all parsed results."""
        self.__dict__ = {"cells": self.cells, "_numbers": {}}

    def numbers(self, field: Field) -> NDArray[np.float64]:
        """Return float64[n] in the field's unit, with NaN for missing and unreadable cells. Do not modify it."""
        # `marks` allows cells such as <5 and 5*, and `grouping` allows Indian digit groups such as 1,20,000.
        notation = field.decimal, field.unit, field.marks, field.grouping
        if isinstance(self.cells, np.ndarray):
            values = self.cells
        elif field.decimal == "." and self.plain_floats is not None:
            values = self.plain_floats
        else:
            if notation not in self._numbers:
                cells = list(map(remove_indian_grouping, self.cells)) if field.grouping else self.cells
                self._numbers[notation] = parse_numbers(cells, field.decimal, field.unit, field.marks)
            values = self._numbers[notation]
        if not field.missing:
            return values
        code_texts = map(remove_indian_grouping, field.missing) if field.grouping else field.missing
        codes = parse_numbers([code.replace(field.decimal, ".") for code in code_texts], ".", field.unit, field.marks)
        return np.where(np.isin(values, codes), np.nan, values)

    def dates(self, field: Field) -> Dates:
        """Return the dates, with NaN for missing and unreadable cells."""
        column = DateColumn(self.words(field)) if field.missing else self.date_column
        return column.read(field.order)

    def words(self, field: Field) -> Sequence[str]:
        """Return the cells as text, with "" in place of the field's missing-value codes."""
        if not field.missing:
            return self.text
        codes = set(map(normalise_category, field.missing))
        coded_cells = {cell for cell in self.counts if normalise_category(cell) in codes}
        return ["" if cell in coded_cells else cell for cell in self.text]


def are_missing_codes(cells: Sequence[str], field: Field) -> list[bool]:
    """Return for each cell that was read as NaN whether it is one of the field's codes for missing values."""
    # Parse the cells again without the codes. A cell that then gives a number was NaN only because it is a code.
    is_number = np.isfinite(TableColumn(cells).numbers(replace(field, missing=())))
    words = set(map(normalise_category, field.missing))
    return [bool(flag) or normalise_category(cell) in words for cell, flag in zip(cells, is_number, strict=True)]
