"""Reads large CSV files with a compiled kernel, as fast as pandas and with little memory.

Irregular tables, such as those with lines above the header or extra cells, fall back to text_table.py. So do small
files, for which compiling the kernel is not worthwhile.

Opening 100,000 rows of 31 numbers takes a fifth of the CPU time of text_table.py, and half of its memory. pyarrow.csv
is nearly as fast, but needs 1.5 times the memory, and is an optional package of 190 MB (analysis/bench/csv_readers.py).
"""

from __future__ import annotations

import csv
from functools import cache

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.column import LONG_INTEGER, Cells
from gossip.data.sources.dialects import ARFF, SNIFFED_ROWS, guess_separator
from gossip.data.sources.numerals import MISSING, has_thousands_points
from gossip.data.sources.schema import Dialect, Schema
from gossip.data.sources.table import Table, unique_titles
from gossip.data.sources.text_table import CELL_PADDING, is_header_row
from gossip.util.text import normalised

FAST_READER_BYTES_MIN = 4 << 20
HEAD_BYTES = 1 << 20  # leading bytes from which the dialect is inferred


def read_columns(data: bytes, schema: Schema | None = None) -> Table | None:
    """Read a CSV file with the compiled kernel. A number may differ from `float(cell)` in its 16th digit.

    Args:
        data: The file's content.
        schema: The user's description of the file format and columns, or None to infer them.

    Returns:
        The table, or None if the general reader is needed because the file is irregular or may not match the schema.
    """
    from gossip.kernels import cells as kernels

    begin = 3 if data.startswith(b"\xef\xbb\xbf") else 0  # skip a UTF-8 byte-order mark
    head = data[begin : begin + HEAD_BYTES]
    head = head if len(data) <= begin + HEAD_BYTES else head[: head.rfind(b"\n") + 1]
    try:
        lines = head.decode().split("\n", SNIFFED_ROWS)[:SNIFFED_ROWS]
        separator = guess_separator("\n".join(lines))
        names, *sample_rows = csv.reader(lines, delimiter=separator or ",") if lines[0] else [[]]
    except (UnicodeDecodeError, csv.Error):
        return None
    names = [normalised("NFC", name).strip(CELL_PADDING) for name in names]
    if "\0" in lines[0] or lines[0].lstrip()[:1] in ("{", "[") or not separator or len(names) < 2:
        return None
    if ARFF.match("\n".join(lines).replace("\r", "")):
        return None
    has_header = is_header_row(names, sample_rows)
    # A mostly empty first line is a caption above the table, not its header.
    if has_header and sum(map(bool, names)) <= max(1, len(names) // 2):
        return None
    header_bytes = len(lines[0].encode()) + 1 if has_header else 0
    buffer = np.frombuffer(data, np.uint8)[begin + header_bytes :]
    has_decimal_commas = separator != "," and head.count(b",") > head.count(b".")
    decimal_byte = ord(",") if has_decimal_commas else ord(".")
    separator_byte = ord(separator)
    # The kernel recognises missing-value markers such as "NA" by an integer encoding of their bytes.
    codes = [kernels.word_code(np.frombuffer(word.encode(), np.uint8), 0, len(word)) for word in MISSING if word]
    column_flags = np.zeros(len(names), np.uint8)
    numbers = np.empty((len(names), data.count(b"\n") + 1))
    rows = kernels.read_numbers(
        buffer, separator_byte, decimal_byte, np.array([c for c in codes if c >= 0]), numbers, column_flags
    )
    if rows < 1:
        return None
    # The comma in 1,234 may separate thousands. Such a column is read as text unless another cell has a clear decimal
    # comma.
    is_unambiguous = (column_flags & kernels.HAS_UNCLEAR_COMMA == 0) | (column_flags & kernels.HAS_COMMA != 0)
    is_text = (column_flags & kernels.HAS_TEXT != 0) | (column_flags & kernels.HAS_NUMBERS == 0) | ~is_unambiguous
    # Columns of very long integers are IDs, which float64 could round to the same value.
    is_text |= (numbers[:, : min(rows, SNIFFED_ROWS)] >= LONG_INTEGER).mean(axis=1) > 0.5
    is_text |= [has_thousands_points([row[n] for row in sample_rows if n < len(row)]) for n in range(len(names))]
    if schema:
        fields = [schema.columns.get(title) for title in unique_titles(names if has_header else [""] * len(names))]
        is_text |= [not field or (field.type, field.decimal) != ("number", chr(decimal_byte)) for field in fields]
    if is_text.all():  # a second header row may make every column look like text
        return None
    spans = np.empty((rows, int(is_text.sum()), 2), np.int64)
    if is_text.any():
        kernels.find_cells(buffer, separator_byte, is_text, spans)
    columns: list[Cells] = [*numbers[:, :rows]]
    try:
        for text_index, column_index in enumerate(np.flatnonzero(is_text)):
            columns[column_index] = _texts(buffer, spans[:, text_index])
    except UnicodeDecodeError:
        return None
    while not names[-1] and not column_flags[-1] and not any(columns[-1]):  # a separator at each line's end
        names = names[:-1]
        columns = columns[:-1]
        column_flags = column_flags[:-1]
    has_line_breaks = any("\n" in "".join(cells) for cells in columns if isinstance(cells, list))
    dialect = Dialect(delimiter=separator, header=has_header, multiline=has_line_breaks)
    table = Table(names if has_header else [""] * len(names), columns, dialect, "," if has_decimal_commas else ".")
    if schema and (dialect != schema.dialect or list(schema.columns) != unique_titles(table.headers)):
        return None
    return table


def _texts(buffer: NDArray[np.uint8], spans: NDArray[np.int64]) -> list[str]:
    """Decode the cells at `spans`, an int64[n, 2] array of start and end offsets. Equal cells share one string."""

    @cache
    def decode_cell(cell: bytes) -> str:
        text = normalised("NFC", cell.decode()).strip("\r")
        return (text[1:-1].replace('""', '"') if text[:1] == '"' else text).strip(CELL_PADDING)

    return [decode_cell(buffer[begin:end].tobytes()) for begin, end in zip(*spans.T.tolist(), strict=True)]
