"""Reads a table with named columns from a program: a DataFrame, a structured array, or rows such as dicts.

It does not import pandas. The columns are read as those of a CSV file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np

from gossip.data.sources.column import LONG_INTEGER, Cells
from gossip.data.sources.numbers import table_source
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.sources.source import Oddities, Source
from gossip.data.sources.table import Table
from gossip.errors import DataError

LABEL = "label"


def is_frame(given: Any) -> bool:
    """Return whether `data` behaves like a pandas DataFrame."""
    return hasattr(given, "columns") and hasattr(given, "iloc")


def has_named_columns(given: Any) -> bool:
    """Return whether this is a table for `from_frame`, and neither a single row nor images."""
    if isinstance(given, list | tuple):
        return bool(given) and any(isinstance(name, str) for name in _by_name(given[0]) or ())
    return is_frame(given) or (not hasattr(given, "iloc") and _by_name(given) is not None)


def from_frame(frame: Any, labels: Any = None, options: ReadOptions = INFER) -> tuple[Source, bytes]:
    """Build a source from an in-memory table.

    Args:
        frame: A table with named columns.
        labels: One label per row, or None if the table has a label column.
        options: The user's schema and group.

    Returns:
        The source, and a fingerprint of the data and options for caching.

    Raises:
        DataError: If the labels do not match the rows, or the table cannot be used.
    """
    heads, columns = columns_of(frame)
    wanted = ""
    rows = len(columns[0]) if columns else 0
    if labels is not None:
        words = [_text(label) for label in np.asarray(labels, object).ravel().tolist()]
        if len(words) != rows:
            raise DataError(f"table: {rows:,} rows and {len(words):,} labels; expected as many of both")
        title = options.schema.column_with("label") if options.schema else getattr(labels, "name", None)
        heads = [*heads, str(title or LABEL)]
        columns = [*columns, words]
        wanted = "" if options.schema else f"column {len(heads)}"
    told = hashlib.sha256("\0".join([*heads, wanted]).encode(errors="surrogatepass"))
    for cells in columns:
        content = cells.tobytes() if isinstance(cells, np.ndarray) else "\0".join(cells).encode(errors="surrogatepass")
        told.update(content)
    return table_source(
        Table(heads, columns), "table", Oddities(), wanted, options
    ), told.digest() + options.cache_key()


def columns_of(given: Any) -> tuple[list[str], list[Cells]]:
    """Return the column names and columns of a table or single row. Both are empty if it has no names.

    A key that only some rows have becomes a missing cell in the others.

    Raises:
        DataError: If the columns differ in length, or only some rows have names.
    """
    if is_frame(given):
        return [*map(str, given.columns)], [_cells(given.iloc[:, number]) for number in range(given.shape[1])]
    named = _by_name(given)
    is_of_columns = isinstance(given, Mapping) or not hasattr(given, "index")  # no Series or namedtuple
    if named and is_of_columns and all(np.iterable(each) and not np.isscalar(each) for each in named.values()):
        columns = [[*map(_text, each.values() if isinstance(each, Mapping) else each)] for each in named.values()]
        if len(lengths := {*map(len, columns)}) > 1:
            raise DataError(f"table: columns of {min(lengths):,} to {max(lengths):,} cells; expected one length")
        return [*map(str, named)], [*columns]
    is_listed = isinstance(given, list | tuple) or (isinstance(given, np.ndarray) and given.ndim == 1)
    found = [*map(_by_name, given)] if named is None and is_listed else [named]
    rows = [row for row in found if row is not None]
    if 0 < len(rows) < len(found):
        raise DataError(f"table: row {found.index(None) + 1} has no column names, but others do; name all, or none")
    names = dict.fromkeys(name for row in rows for name in row)
    return [*map(str, names)], [[_text(row.get(name)) for row in rows] for name in names]


def _by_name(given: Any) -> dict[Any, Any] | None:
    """Convert a row or table to a dict keyed by column name, or return None if it has no names."""
    if names := getattr(getattr(given, "dtype", None), "names", None):
        return {name: given[name] for name in names}
    if isinstance(given, tuple) and hasattr(given, "_fields"):
        return dict(zip(given._fields, given, strict=True))
    if is_dataclass(given):
        return {each.name: getattr(given, each.name) for each in fields(given)}
    if hasattr(given, "keys"):  # a dict, a Series, a row of sqlite3
        return dict(given)
    if names := getattr(given, "column_names", None) or getattr(given, "columns", None):  # Arrow, Polars
        return {name: np.asarray(given[name]) for name in names}
    return None


def _cells(column: Any) -> Cells:
    if getattr(column.dtype, "kind", "O") not in "iuf":
        return [_text(cell) for cell in column.tolist()]
    numbers = np.array(column.to_numpy(np.float64, na_value=np.nan))
    if column.dtype.kind != "f" and (np.abs(numbers) >= LONG_INTEGER).any():
        return [_text(cell) for cell in column.tolist()]
    numbers[np.isinf(numbers)] = np.nan
    return numbers


def _text(cell: Any) -> str:
    """Convert a cell to text. All of pandas' missing-value markers become ""."""
    if isinstance(cell, bytes):
        return cell.decode(errors="replace")
    text = str(cell.tolist() if isinstance(cell, np.ndarray) else cell)
    return "" if cell is None or text in ("nan", "NaT", "<NA>") else text
