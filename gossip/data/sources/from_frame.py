"""Reads an in-memory table with named columns: a DataFrame, a structured array, or rows such as dicts.

It does not import pandas. The columns are read as those of a CSV file.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from itertools import repeat
from typing import Any

import numpy as np

from gossip.data.sources.column import LONG_INTEGER, Cells
from gossip.data.sources.numbers import table_source
from gossip.data.sources.schema import INFER, ReadOptions, Schema
from gossip.data.sources.source import DataDiagnostics, Source
from gossip.data.sources.table import Table, find_title, is_listed, split_named_compounds, value_in
from gossip.data.sources.typed_values import cell_text, plain_value
from gossip.errors import DataError

LABEL = "label"


def is_frame(data: Any) -> bool:
    """Return whether `data` behaves like a pandas DataFrame."""
    return hasattr(data, "columns") and hasattr(data, "iloc")


def has_named_columns(data: Any) -> bool:
    """Return whether this is a table for `from_frame`, and neither a single row nor images."""
    if isinstance(data, list | tuple):
        return bool(data) and any(isinstance(name, str) for name in _as_dict_by_column(data[0]) or ())
    return is_frame(data) or (not hasattr(data, "iloc") and _as_dict_by_column(data) is not None)


def from_frame(frame: Any, labels: Any = None, options: ReadOptions = INFER) -> tuple[Source, bytes]:
    """Build a source from an in-memory table.

    Args:
        frame: A table with named columns.
        labels: One label per row, or None if the table has a label column.
        options: The user's column settings (--schema), and the column of patient or object IDs (--group).

    Returns:
        The source, and a fingerprint of the data and options for caching.

    Raises:
        DataError: If the labels do not match the rows, or the table cannot be used.
    """
    headers, columns = extract_columns(frame, options.schema)
    label_option = ""
    rows = len(columns[0]) if columns else 0
    if labels is not None:
        label_texts = [cell_text(label) for label in np.asarray(labels, object).ravel().tolist()]
        if len(label_texts) != rows:
            raise DataError(f"table: {rows:,} rows and {len(label_texts):,} labels; expected as many of both")
        title = options.schema.column_with("label") if options.schema else getattr(labels, "name", None)
        headers = [*headers, str(title or LABEL)]
        columns = [*columns, label_texts]
        label_option = "" if options.schema else f"column {len(headers)}"
    hasher = hashlib.sha256("\0".join([*headers, label_option]).encode(errors="surrogatepass"))
    for cells in columns:
        content = cells.tobytes() if isinstance(cells, np.ndarray) else "\0".join(cells).encode(errors="surrogatepass")
        hasher.update(content)
    return table_source(
        Table(headers, columns), "table", DataDiagnostics(), label_option, options
    ), hasher.digest() + options.cache_key()


def extract_columns(data: Any, schema: Schema | None = None) -> tuple[list[str], list[Cells]]:
    """Return the column names and columns of a table or single row. Both are empty if it has no names.

    A key that only some rows have becomes a missing cell in the others. With a `schema`, numbers get its decimal
    marks, and its columns are looked up in each row.

    Raises:
        DataError: If the columns differ in length, or only some rows have names.
    """
    decimals = {title: field.decimal for title, field in schema.columns.items()} if schema else {}

    def decimal(name: object) -> str:
        return decimals.get(find_title(str(name), decimals) or "", ".")

    if is_frame(data):
        return [*map(str, data.columns)], [
            _cells(data.iloc[:, index], decimal(name)) for index, name in enumerate(data.columns)
        ]
    by_name = _as_dict_by_column(data)
    may_hold_columns = isinstance(data, Mapping) or not hasattr(data, "index")  # a Series or namedtuple is one row
    if (
        by_name
        and may_hold_columns
        and all(np.iterable(column) and not np.isscalar(column) for column in by_name.values())
    ):
        columns = [
            [*map(cell_text, column.values() if isinstance(column, Mapping) else column, repeat(decimal(name)))]
            for name, column in by_name.items()
        ]
        if len(lengths := {*map(len, columns)}) > 1:
            raise DataError(f"table: columns of {min(lengths):,} to {max(lengths):,} cells; expected equal lengths")
        return [*map(str, by_name)], [*columns]
    is_sequence = isinstance(data, list | tuple) or (isinstance(data, np.ndarray) and data.ndim == 1)
    records = [*map(_as_dict_by_column, data)] if by_name is None and is_sequence else [by_name]
    rows = [row for row in records if row is not None]
    if 0 < len(rows) < len(records):
        raise DataError(
            f"table: row {records.index(None) + 1} has no column names, but others do; name them in all rows or none"
        )
    names = dict.fromkeys(name for row in rows for name in row)
    cells = {str(name): [cell_text(row.get(name)) for row in rows] for name in names}
    if schema:
        plain_rows = [*map(plain_value, rows)]
        available = split_named_compounds(dict.fromkeys(cells, ()), decimals)
        listed = {
            title: [cell_text(value_in(row, title), mark) for row in plain_rows]
            for title, mark in decimals.items()
            if find_title(title, available)
        }
        cells = listed | {title: column for title, column in cells.items() if not is_listed(title, listed)}
    return [*cells], [*cells.values()]


def _as_dict_by_column(data: Any) -> dict[Any, Any] | None:
    """Convert a row or table to a dict keyed by column name, or return None if it has no names."""
    if names := getattr(getattr(data, "dtype", None), "names", None):
        return {name: data[name] for name in names}
    if isinstance(data, tuple) and hasattr(data, "_fields"):
        return dict(zip(data._fields, data, strict=True))
    if is_dataclass(data):
        return {field.name: getattr(data, field.name) for field in fields(data)}
    if hasattr(data, "keys"):  # a dict, a Series, a row of sqlite3
        return dict(data)
    if names := getattr(data, "column_names", None) or getattr(data, "columns", None):  # Arrow, Polars
        return {name: np.asarray(data[name]) for name in names}
    return None


def _cells(column: Any, decimal: str) -> Cells:
    if getattr(column.dtype, "kind", "O") in "iuf":
        numbers = np.array(column.to_numpy(np.float64, na_value=np.nan))
        numbers[np.isinf(numbers)] = np.nan
        if column.dtype.kind == "f" or not (np.abs(numbers) >= LONG_INTEGER).any():
            return numbers
    return [cell_text(cell, decimal) for cell in column.tolist()]
