"""Holds a table of any file format as named columns, and splits cells that contain several numbers.

A column's title is its name in the header. A compound column has cells such as the blood pressure 120/80.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from gossip.data.sources.column import Cells, select_rows
from gossip.data.sources.dates import EPOCH, ORDERS, parse_dates
from gossip.data.sources.numerals import MISSING, PARSED_SHARE_MIN, parse_numbers
from gossip.data.sources.schema import Dialect, Schema
from gossip.errors import DataError
from gossip.util.column_format import DecimalMark
from gossip.util.text import join_first_names

# The name of a feature that is derived from a column of dates: see features.py.
DATE_FEATURE_NAME = re.compile(
    rf"(days|month|weekday|hour)\((.+?)(?: as ({'|'.join(ORDERS)}))?(?: - {EPOCH})?\)( is missing)?", re.DOTALL
)
LIST_SEPARATOR = re.compile(r"[][,()\s]+|np\.float\d\d")  # between numbers, as Python or NumPy prints a list
_PART = r"(\d+(?:\.\d+)?)"  # one number of a compound cell
# A blood pressure, a range or a size: 120/80 mmHg, 10-15, 30 x 20 x 5.
COMPOUND = re.compile(rf"{_PART} ?[/x×–-] ?{_PART}(?: ?[x×] ?{_PART})? ?[^\W\d]*")
# A compound column with at most this many distinct values, such as the age groups 10-19 and 20-29, stays categorical.
CATEGORY_VALUES_MAX = 30
SAMPLED_CELLS = 1_000  # at most this many cells are inspected to detect a compound column


class Table(NamedTuple):
    """A table's columns, and how they were read from its file."""

    headers: Sequence[str]  # the header's cells; all "" if there is none
    columns: Sequence[Cells]
    dialect: Dialect = Dialect()
    decimal: DecimalMark = "."  # the decimal mark that the file used in the columns that are already parsed as numbers

    def with_rows(self, rows: np.ndarray) -> Table:
        """Return the table with only the rows at these ascending indices."""
        return self._replace(columns=[select_rows(cells, rows) for cells in self.columns])

    def by_title(self) -> dict[str, Cells]:
        """Return the columns under their `unique_titles`."""
        return dict(zip(unique_titles(self.headers), self.columns, strict=False))


def unique_titles(headers: Sequence[str]) -> list[str]:
    """Give each column a distinct name that cannot be mistaken for a derived feature: a, a (2), column 3."""
    titles: dict[str, None] = {}
    for position, header in enumerate(headers, 1):
        title = header.replace(" = ", "=") or f"column {position}"
        if DATE_FEATURE_NAME.fullmatch(title):
            title = title.replace("(", " (", 1)
        while title in titles:
            title = f"{title} ({position})"
        titles[title] = None
    return list(titles)


def find_title(wanted: str, titles: Collection[str]) -> str | None:
    """Return the title that equals `wanted`, if necessary ignoring case, spaces and punctuation."""
    if wanted in titles:
        return wanted
    return {_comparison_key(title): title for title in titles}.get(_comparison_key(wanted))


@lru_cache(maxsize=1 << 15)  # each title of a wide table is looked up many times
def _comparison_key(title: str) -> str:
    return "".join(letter for letter in title.casefold() if letter.isalnum()) or title


def title_words(title: str) -> list[str]:
    """Split a title into lower-case words: patient and id for PatientID, and chart and no for "Chart #"."""
    return re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", re.sub("[#№]", " no ", title)).casefold())


def columns_in_schema(table: Table, schema: Schema, name: str) -> dict[str, Cells]:
    """Return the table's columns, keyed by the schema's names. Raises DataError if a required column is absent."""
    columns = split_named_compounds(table.by_title(), schema.columns)
    titles = {wanted: find_title(wanted, columns) for wanted in schema.columns}
    absent = [wanted for wanted, title in titles.items() if not title and schema.columns[wanted].role != "ignore"]
    if absent:
        raise DataError(
            f"{name}: the schema names {join_first_names(absent, 5)}, "
            f"but the table has {join_first_names(list(columns), 20)}; "
            "correct the schema's [columns] or [dialect]"
        )
    return {wanted: columns[title] for wanted, title in titles.items() if title}


def split_named_compounds(columns: Mapping[str, Cells], wanted: Collection[str]) -> dict[str, Cells]:
    """Split the compound columns whose components are named in `wanted`: "bp" becomes "bp 1" and "bp 2"."""
    lengths: dict[str, int] = {}
    for name in wanted:
        base_title, _, position = name.rpartition(" ")
        is_component_name = position.isdecimal() and len(position) <= 4 and name not in columns
        if is_component_name and (title := find_title(base_title, columns)) and not find_title(name, columns):
            lengths[title] = max(lengths.get(title, 0), int(position))
    return _split(columns, lengths)


def split_compounds(columns: Mapping[str, Cells], unsplit_titles: Collection[str]) -> dict[str, Cells]:
    """Split each column whose cells hold several numbers, such as [0.1, 0.2] or 120/80, except `unsplit_titles`."""
    lengths = {title: _guess_numbers_per_cell(cells) for title, cells in columns.items()}
    return _split(columns, {title: n for title, n in lengths.items() if n and not find_title(title, unsplit_titles)})


def _guess_numbers_per_cell(cells: Cells) -> int:
    """Return how many numbers nearly every cell holds, or 0 for an ordinary column."""
    if isinstance(cells, np.ndarray):
        return 0
    sample = [cell for cell in cells[:: 1 + len(cells) // SAMPLED_CELLS] if cell.casefold() not in MISSING]
    if not any(map(split_cell, sample[:20])):
        return 0
    ((length, count),) = Counter(len(split_cell(cell)) for cell in sample).most_common(1)
    if not length or count < PARSED_SHARE_MIN * len(sample):
        return 0
    example = next(cell for cell in sample if len(split_cell(cell)) == length)
    if example.startswith("["):
        return length if np.isfinite(parse_numbers(split_cell(example))).any() else 0
    return length if len(set(cells)) > CATEGORY_VALUES_MAX and not parse_dates(sample) else 0


def split_cell(cell: str) -> list[str]:
    """Return the numbers in a list or COMPOUND as text, or [] for any other cell."""
    if cell[:1] == "[" and cell[-1:] == "]":
        return LIST_SEPARATOR.sub(" ", cell).split()
    match = COMPOUND.fullmatch(cell)
    return list(filter(None, match.groups())) if match else []


def _split(columns: Mapping[str, Cells], lengths: Mapping[str, int]) -> dict[str, Cells]:
    """Replace each column named in `lengths` by that many numeric columns: "bp" becomes "bp 1" and "bp 2"."""
    result: dict[str, Cells] = {}
    for title, cells in columns.items():
        if title not in lengths or isinstance(cells, np.ndarray):
            result[title] = cells
            continue
        length = lengths[title]
        padded_rows = ((split_cell(cell) + [""] * length)[:length] for cell in cells)
        for position, part in enumerate(zip(*padded_rows, strict=True), 1):
            result[f"{title} {position}"] = parse_numbers(part)
    return result
