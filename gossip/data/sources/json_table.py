"""Converts common JSON layouts of picture labels or numeric records to table rows."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from gossip.data.sources.picture_files import is_picture
from gossip.data.sources.table import value_in
from gossip.data.sources.typed_values import json_text
from gossip.errors import DataError
from gossip.util.strict_json import parse_json

# Limits on empty cells: in total, and per filled cell for large tables. Without them, one long row or new keys in
# every row could expand a short file into a table that exhausts the memory.
EMPTY_CELLS_MAX = 2_000_000
EMPTY_PER_FILLED_CELL_MAX = 30
COCO_KEYS = {"images", "annotations", "categories"}  # iNaturalist and other data sets use COCO's format as well


def rows_from_json(text: str, name: str, *, is_private: bool = False) -> list[list[str]]:
    """Parse JSON or JSON Lines into rows of text, starting with the header if there is one. Raises DataError."""
    try:
        rows = _rows(_parse_document(text), name, is_private)
    except ValueError as error:
        raise DataError(f"{name}: not valid JSON ({error}); expected a list of objects, or one per line") from error
    except (KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f'{name}: JSON of an unknown form; expected a list of objects such as {{"file_name": "1.jpg", "label": '
            '"cat"}'
        ) from error
    return [[json_text(value) for value in row] for row in rows]


def json_records(text: str, name: str, *, by_line: bool) -> list[Any] | None:
    """Return the entries of a JSON list, or with `by_line` each line's value; None for another form of document.

    Raises:
        DataError: If the document is invalid. An invalid line is returned as its text instead.
    """
    if by_line:
        return [_parse_line(line) for line in text.split("\n") if line.strip()]
    try:
        document = parse_json(text)
    except ValueError as error:
        raise DataError(f"{name}: not valid JSON ({error}); check the schema's [dialect]") from error
    if not isinstance(document, list):
        return None
    kinds = Counter(map(type, document))
    return document if kinds[dict] and kinds[dict] >= kinds[list] else None


def _parse_line(line: str) -> Any:
    try:
        return parse_json(line)
    except ValueError:
        return line


def rows_from_records(records: list[Any], keys: Sequence[str], malformed: list[str]) -> Iterator[list[str]]:
    """Yield each object's values for `keys`. Entries that are not objects are added to `malformed`."""
    for record in records:
        if isinstance(record, dict):
            yield [json_text(value_in(record, key)) for key in keys]
        else:
            malformed.append(json_text(record)[:40])


def refuse_sparse_table(rows: int, columns: int, filled: int, name: str) -> None:
    """Raise DataError if a table of this size with only `filled` non-empty cells is too sparse."""
    if rows * columns - filled > max(EMPTY_CELLS_MAX, EMPTY_PER_FILLED_CELL_MAX * filled):
        raise DataError(
            f"{name}: {rows:,} rows and {columns:,} columns, but {filled / rows:.1f} cells in a row; expected the same "
            "columns in all rows"
        )


def _parse_document(text: str) -> Any:
    """Parse a JSON document, or JSON Lines as a list of values."""
    try:
        return parse_json(text)
    except json.JSONDecodeError as error:
        if error.msg != "Extra data":  # this message means that more values follow the first, as in JSON Lines
            raise
    records = []
    for number, line in enumerate(text.split("\n"), 1):
        try:
            records += [parse_json(line)] if line.strip() else []
        except json.JSONDecodeError as error:
            raise ValueError(f"line {number}: {error.msg}") from error
    return records


def _rows(document: Any, name: str, is_private: bool = False) -> list[list[Any]]:
    """Convert parsed JSON to rows.

    Raises KeyError, TypeError or AttributeError if it is not a table, and DataError if it is too sparse.
    """
    if isinstance(document, dict):
        if document.keys() >= COCO_KEYS:
            return _coco_rows(document)
        lists = [value for value in document.values() if isinstance(value, list)]
        if len(lists) < len(document) or len(document) == 1:  # {"version": 1, "data": [...]}
            records = [entries for entries in lists if entries and all(isinstance(record, dict) for record in entries)]
            document = records[0] if len(records) == 1 else document
    if isinstance(document, dict):
        return _rows_of_object(document, name)
    if all(isinstance(record, list) for record in document):
        return list(document)
    orders = Counter(tuple(record.keys()) for record in document)
    # The order of the columns is public, so it follows most private records, and not the first.
    ranked = sorted(orders, key=lambda order: (-orders[order], order)) if is_private else orders
    keys = list(dict.fromkeys(chain.from_iterable(ranked)))
    refuse_sparse_table(len(document), len(keys), sum(map(len, document)), name)
    return [keys, *([record.get(key) for key in keys] for record in document)]


def _rows_of_object(document: dict[str, Any], name: str) -> list[list[Any]]:
    """Convert a top-level JSON object, whose keys are column names, file names or classes, to rows."""
    values = list(document.values())
    if all(isinstance(value, dict) for value in values):
        if all(key.isdecimal() for value in values for key in value):  # pandas' layout: {column: {row: cell}}
            row_keys = dict.fromkeys(chain.from_iterable(values))
            refuse_sparse_table(len(row_keys), len(document), sum(map(len, values)), name)
            return [list(document), *([value.get(row_key) for value in values] for row_key in row_keys)]
        return _rows([{"": key} | value for key, value in document.items()], name)  # {"1.jpg": {"label": "cat"}}
    if all(isinstance(value, list) for value in values):
        if all(isinstance(cell, str) and is_picture(cell) for value in values for cell in value):
            return [["file", "label"], *([cell, key] for key, value in document.items() for cell in value)]
        return [list(document), *map(list, zip(*values, strict=True))]
    if any(isinstance(value, dict | list) for value in values):
        raise TypeError
    return [["file", "label"], *map(list, document.items())]  # {"1.jpg": "cat"}


def _coco_rows(document: dict[str, Any]) -> list[list[Any]]:
    """Return a header and one (file, label) row per COCO annotation."""
    files = {image["id"]: image["file_name"] for image in document["images"]}
    names = {category["id"]: category["name"] for category in document["categories"]}
    return [
        ["file", "label"],
        *([files[annotation["image_id"]], names[annotation["category_id"]]] for annotation in document["annotations"]),
    ]
