"""Holds a table of any file format as named columns, and splits cells that contain several values.

A column's title is its name in the header. A compound column has cells such as the blood pressure 120/80,
or objects in JSON. Its parts are named "bp 1" and "address.city".
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from gossip.data.sources.column import Cells, select_rows
from gossip.data.sources.dates import EPOCH, ORDERS, parse_dates
from gossip.data.sources.numerals import MISSING, PARSED_SHARE_MIN, parse_numbers
from gossip.data.sources.schema import Dialect, Schema
from gossip.data.sources.typed_values import json_text
from gossip.errors import DataError
from gossip.util.name_lists import join_first_names
from gossip.util.strict_json import parse_json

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
KEY_DEPTH_MAX = 8  # objects that are nested more deeply stay whole
KEY_SHARE_MIN = 0.05  # share of a column's objects that must have a key for it to become a column


class Table(NamedTuple):
    """A table's columns, and how they were read from its file."""

    headers: Sequence[str]  # the header's cells; all "" if there is none
    columns: Sequence[Cells]
    dialect: Dialect = Dialect()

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


def is_listed(title: str, wanted: Collection[str]) -> bool:
    """Return whether `wanted` names a column, or its parts."""
    return bool(find_title(title, wanted)) or f"{title} 1" in wanted or any(n.startswith(f"{title}.") for n in wanted)


def value_in(record: Mapping[str, Any], name: str) -> Any:
    """Return a record's value or None. The name may be that of a part, such as "embedding 3" or "address.city"."""
    if title := find_title(name, record):
        return record[title]
    for key, value in record.items():
        if name.startswith(f"{key}.") and (inner := _as_object(value)):
            return value_in(inner, name[len(key) + 1 :])
    base_name, _, position = name.rpartition(" ")
    if not position.isdecimal() or not (title := find_title(base_name, record)):
        return None
    value = record[title]
    is_flat_list = isinstance(value, list) and not any(isinstance(entry, list) for entry in value[:1])
    numbers = value if is_flat_list else split_cell(json_text(value))
    return numbers[int(position) - 1] if 0 < int(position) <= len(numbers) else None


def _as_object(value: Any) -> dict[str, Any]:
    """Return an object, parse a cell that holds one, or return {}."""
    if isinstance(value, str) and value[:1] == "{":
        with suppress(ValueError):
            value = parse_json(value)
    return value if isinstance(value, dict) else {}


def _split_objects(columns: Mapping[str, Cells], keys_by_title: Mapping[str, Sequence[str]]) -> dict[str, Cells]:
    """Replace each column that has keys in `keys_by_title` by one column for each key."""
    result: dict[str, Cells] = {}
    for title, cells in columns.items():
        if keys := keys_by_title.get(title):
            objects = [*map(_as_object, cells)]
            result |= {f"{title}.{key}": [json_text(value_in(entry, key)) for entry in objects] for key in keys}
        else:
            result[title] = cells
    return result


def _guess_keys(cells: Cells) -> list[str]:
    """Return the frequent keys of a column of objects, with nested keys joined by dots; [] for any other column."""
    if isinstance(cells, np.ndarray):
        return []
    sample = [cell for cell in cells[:: 1 + len(cells) // SAMPLED_CELLS] if cell.casefold() not in MISSING]
    objects = [*filter(None, map(_as_object, sample))]
    if 2 * len(objects) <= len(sample):
        return []
    counts = Counter(key for entry in objects for key in _nested_keys(entry))
    count_min = max(2, KEY_SHARE_MIN * len(objects))
    return sorted(key for key, count in counts.items() if count >= count_min and " = " not in key)


def _nested_keys(entry: dict[str, Any], depth: int = 1) -> Iterator[str]:
    for key, value in entry.items():
        if isinstance(value, dict) and depth < KEY_DEPTH_MAX:
            yield from (f"{key}.{inner}" for inner in _nested_keys(value, depth + 1))
        elif value is not None:
            yield key


def split_named_compounds(columns: Mapping[str, Cells], wanted: Collection[str]) -> dict[str, Cells]:
    """Split the compound columns whose components are named in `wanted`: "bp" becomes "bp 1" and "bp 2"."""
    dotted = [name for name in wanted if "." in name and not find_title(name, columns)]
    keys_by_title = {
        title: [name[len(title) + 1 :] for name in dotted if name.startswith(f"{title}.")]
        for title in columns
        if dotted and title not in wanted and f"{title} 1" not in wanted
    }
    columns = _split_objects(columns, keys_by_title)
    lengths: dict[str, int] = {}
    for name in wanted:
        base_title, _, position = name.rpartition(" ")
        is_component_name = position.isdecimal() and len(position) <= 4 and name not in columns
        if is_component_name and (title := find_title(base_title, columns)) and not find_title(name, columns):
            lengths[title] = max(lengths.get(title, 0), int(position))
    return _split(columns, lengths)


def split_compounds(columns: Mapping[str, Cells], unsplit_titles: Collection[str]) -> dict[str, Cells]:
    """Split each column whose cells hold objects or several numbers, such as 120/80, except `unsplit_titles`."""
    keys_by_title = {
        title: [key for key in keys if not find_title(f"{title}.{key}", columns)]
        for title, cells in columns.items()
        if (keys := _guess_keys(cells)) and not find_title(title, unsplit_titles)
    }
    columns = _split_objects(columns, keys_by_title)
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
        has_words = "'" in example or '"' in example
        return length if not has_words and np.isfinite(parse_numbers(split_cell(example))).any() else 0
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
        for position, part in enumerate([*zip(*padded_rows, strict=True)] or [()] * length, 1):
            result[f"{title} {position}"] = parse_numbers(part)
    return result
