"""Reads CSV with any delimiter, JSON, ARFF and spreadsheets as rows of text.

A dialect is a file's format settings, such as its encoding and delimiter. "Private" data are trained on with
differential privacy (the option --epsilon). For such data, no row may affect how the other rows are read.
"""

import csv
import heapq
import io
import re
from collections.abc import Iterable, Sequence
from itertools import chain, count, islice, pairwise

from msgspec.structs import replace

from gossip.data.sources.dialects import (
    SNIFFED_ROWS,
    decode_table,
    guess_dialect,
    guess_encoding,
    guess_separator,
    split_rows,
)
from gossip.data.sources.groups import group_ids
from gossip.data.sources.json_table import json_records, refuse_sparse_table, rows_from_json, rows_from_records
from gossip.data.sources.labels import normalise_title
from gossip.data.sources.numerals import MISSING, is_number
from gossip.data.sources.schema import INFER, MIXED_ENCODING, Dialect, ReadOptions, Schema
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.spreadsheets import HEADER_SEARCH_ROWS, SPREADSHEET_MAGIC, read_spreadsheet
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.stability import UnstableGuessError, refuse_unstable
from gossip.data.sources.table import Table, find_title, split_named_compounds, unique_titles
from gossip.data.sources.trees import find_decompressor, read_at_most
from gossip.data.zips import ARCHIVE_READ_ERRORS
from gossip.errors import DataError, cause
from gossip.util.units import format_bytes

SUFFIXES = (".csv", ".tsv", ".txt", ".jsonl", ".ndjson", ".json", *SPREADSHEETS)
MALFORMED_LINES_HEADING = "malformed lines of {}, such as with an unclosed quote, left out"
CELL_PADDING = " \t\u00a0\ufeff"  # characters stripped from both ends of a cell
# A first row of 0, 1, 2 ... counts as a header only if it has at least this many columns.
NUMBERED_COLUMNS_MIN = 8
INTERNED_CELLS_MAX = 50_000  # interning stops after this many distinct cell strings
WIDTH_RATIO_MAX = 1_000  # reject a row this many times wider than all others, since padding them would be slow
DECOMPRESSED_BYTES_MAX = 1 << 30  # the maximum size of a table after decompression, in bytes
RECURRING_SHARE = 0.8  # the first row is data if this share of its cells recurs in their columns
UNNAMED_COLUMN = re.compile(r"column (\d{1,4})")  # the title of a column whose header cell is empty

Rows = list[list[str]]


def read_table(
    data: bytes, name: str, diagnostics: DataDiagnostics, schema: Schema, *, is_private: bool = False
) -> Table:
    """Read a file by a schema's dialect. A malformed row is reported and left out, and affects no other row.

    Raises:
        DataError: If the file is not in the dialect's format, or if private data may have line breaks in cells.
    """
    dialect = schema.dialect
    if is_private and dialect.multiline:
        raise DataError(
            f"{name}: with multiline = true, one stray quote could change other rows, which --epsilon rules out; "
            "remove the line breaks from the cells, or save the table as Parquet, JSON Lines or a spreadsheet"
        )
    if is_private and dialect.format == "spreadsheet" and not dialect.header:  # one row could shift all columns
        raise DataError(f"{name}: with --epsilon and --schema, a spreadsheet needs a header; add one")
    data = decompress_table(data, name)
    titles = list(schema.columns)
    malformed: list[str] = []
    records: Iterable[Sequence[str]]
    if dialect.format == "spreadsheet":
        is_header = (lambda row: not _count_absent_columns(row, schema)) if is_private else None
        _, records = read_spreadsheet(data, name, diagnostics, schema.column_with("label"), dialect.sheet, is_header)
    elif dialect.format in ("json", "jsonl"):
        text = decode_table(data, dialect.encoding)
        objects = json_records(text, name, by_line=dialect.format == "jsonl")
        if objects is not None:
            records = chain([titles], rows_from_records(objects, titles, malformed))
        elif is_private:
            raise DataError(
                f"{name}: with --epsilon and --schema, JSON must be a list of objects; save it in that form, or as CSV"
            )
        else:
            records = rows_from_json(text, name)
    else:
        records = split_rows(decode_table(data, dialect.encoding), dialect, malformed)
    rows = _strip_rows(records, name)
    if dialect.header and rows:
        if is_private and dialect.format == "spreadsheet":
            rows = _below_header(rows, schema)
        header_index = _header_index(rows, schema)
        # In a space-separated file, the header may be a comment line whose first cell is "#".
        titles = (
            rows[header_index][1:] if dialect.delimiter == " " and rows[header_index][0] == "#" else rows[header_index]
        )
        # Restore the empty titles of trailing columns, which the schema calls "column N".
        titles += [""] * sum(f"column {n + 1}" in schema.columns for n in range(len(titles), len(schema.columns)))
        rows = rows[header_index + 1 :]
    width = len(titles)
    row_count = len(rows) + len(malformed)
    diagnostics.add_row_warning(MALFORMED_LINES_HEADING.format(name), malformed, row_count)
    overlong_rows = [", ".join(row) for row in rows if _trimmed_length(row) > width]
    diagnostics.add_row_warning(f"rows of {name} with more than {width} cells, left out", overlong_rows, row_count)
    body = (_with_width(row, width) for row in rows if _trimmed_length(row) <= width)
    return Table(titles, list(zip(*body, strict=True)) or [()] * width, dialect)


def _header_index(rows: Rows, schema: Schema) -> int:
    """Find the first row that names the most of the schema's used columns. Captions and comments may precede it."""
    absent_counts = []
    for row in rows[:SNIFFED_ROWS]:
        absent_counts.append(_count_absent_columns(row, schema))
        if not absent_counts[-1]:
            break
    return absent_counts.index(min(absent_counts))


def _count_absent_columns(row: Sequence[str], schema: Schema) -> int:
    """Count the schema's used columns that a header lacks. Unnamed columns count only if no column has a name."""
    used = [title for title, field in schema.columns.items() if field.role != "ignore"]
    named = [title for title in used if not UNNAMED_COLUMN.fullmatch(title)] or used
    titles = split_named_compounds(dict.fromkeys(unique_titles(row), ()), named)
    normalised_titles = set(map(normalise_title, titles))
    return sum(normalise_title(title) not in normalised_titles for title in named)


def _below_header(rows: Rows, schema: Schema) -> Rows:
    """Cut a sheet to its header and the cells below it, so that a cell beside the table shifts no column."""
    rows = rows[_header_index(rows, schema) :]
    unnamed = {int(match[1]) for title in schema.columns if (match := UNNAMED_COLUMN.fullmatch(title))}
    leading_unnamed = next(position for position in count() if position + 1 not in unnamed)
    begin = max(0, next(index for index, title in enumerate(rows[0]) if title) - leading_unnamed)
    width = max([_trimmed_length(rows[0]) - begin, *unnamed])
    return [_with_width(row[begin:], width) for row in rows]


def guess_header(rows: Rows, dialect: Dialect = Dialect(), label: str = "") -> Table:  # noqa: B008 - immutable
    """Separate the header, if there is one, from the rows. Captions above it are dropped.

    A row that contains the column name `label` is the header even if it has numbers, such as years.
    """
    width = len(rows[0])
    headers = [""] * width
    for index, row in enumerate(rows[:HEADER_SEARCH_ROWS]):
        if sum(map(bool, row)) > max(1, width // 2):  # a row with fewer filled cells is a caption
            if _groups_titles_below(row, rows[index + 1 : index + SNIFFED_ROWS]):
                continue
            if (label and not is_number(label) and label in row) or is_header_row(
                row, rows[index + 1 : index + SNIFFED_ROWS]
            ):
                headers = row
            rows = rows[index + 1 :] if any(headers) else rows[index:]
            break
    return Table(headers, list(zip(*rows, strict=True)), replace(dialect, header=any(headers)))


def _groups_titles_below(row: Sequence[str], next_rows: Rows) -> bool:
    """Return whether a row is the upper line of a two-line header, whose merged cells each span several columns."""
    has_merged_cells = any(left and not right for left, right in pairwise(row))
    if not has_merged_cells or len(next_rows) < 2 or any(map(is_number, row)):
        return False
    titles, *samples = next_rows
    # A row of units would repeat a unit or leave a cell empty, and a row of data would have numbers or missing values.
    are_distinct_words = len({title.casefold() for title in titles} - MISSING) == len(titles)
    return are_distinct_words and not any(map(is_number, titles)) and any(map(is_number, samples[0]))


def read_rows(data: bytes, name: str, diagnostics: DataDiagnostics, column: str = "") -> Rows:
    """Read a file like `guess_rows`, but return the rows without the dialect."""
    return guess_rows(data, name, diagnostics, column)[0]


def guess_rows(
    data: bytes, name: str, diagnostics: DataDiagnostics, column: str = "", options: ReadOptions = INFER
) -> tuple[Rows, Dialect]:
    """Read a file whose dialect is unknown.

    Args:
        data: The file's content, which may be compressed.
        name: Its name.
        diagnostics: Receives warnings about skipped rows and sheets, and about a guessed encoding.
        column: A title by which to choose among a spreadsheet's sheets.
        options: For private data, no single row or group may determine the dialect or the number of columns.

    Returns:
        The non-empty rows and the dialect. The rows include the header, have equal lengths, and have stripped cells.

    Raises:
        DataError: If the file is not a table.
    """
    data = decompress_table(data, name)
    malformed: list[str] = []
    records: Iterable[Sequence[str]]
    if data[:4] in SPREADSHEET_MAGIC:
        sheet, records = read_spreadsheet(data, name, diagnostics, column)
        dialect = Dialect(format="spreadsheet", sheet=sheet)
    else:
        dialect, records = _guess_dialect_and_split(data, name, malformed, options.is_private)
    if dialect.encoding == MIXED_ENCODING:
        diagnostics.add(
            "not saved as UTF-8, so read as Western European: if letters look wrong, save it as UTF-8", name
        )
    rows = _strip_rows(records, name)
    diagnostics.add_row_warning(MALFORMED_LINES_HEADING.format(name), malformed, len(rows) + len(malformed))
    if options.is_private and len(rows) > 2:
        _refuse_unstable_width(rows, name, options.group if options.has_explicit_group else "")
    widths = [_trimmed_length(row) for row in rows]
    width = max(widths, default=0)  # without the empty columns that a separator at each line's end makes
    if not width:
        raise DataError(f"{name}: an empty table")
    refuse_sparse_table(len(rows), width, sum(widths), name)
    if len(rows) > 1 and width > WIDTH_RATIO_MAX * (second_width := heapq.nlargest(2, widths)[1]):
        raise DataError(
            f"{name}: row {widths.index(width) + 1} has {width:,} cells, the others {second_width:,} at most; "
            "expected the same columns in all rows"
        )
    return [_with_width(row, width) for row in rows], dialect


def _refuse_unstable_width(rows: Rows, name: str, group: str) -> None:
    """Raise UnstableGuessError if one row, or one group of the column `group`, has more cells than all others."""
    headers = (row for row in rows[:HEADER_SEARCH_ROWS] if group)
    column = next((row.index(title) for row in headers if (title := find_title(group, row))), None)
    groups = group_ids([row[column] if column is not None and column < len(row) else "" for row in rows])
    longest = max(range(len(rows)), key=lambda index: len(rows[index]))
    others = (row for n, row in enumerate(rows) if n != longest and not (groups[n] and groups[n] == groups[longest]))
    if longest and _trimmed_length(rows[longest]) > max(map(len, others), default=0):
        sample = f"{group} {groups[longest]}" if groups[longest] else f"line {longest + 1}"
        raise UnstableGuessError(f"{name}: {sample}", "the number of columns")


def _guess_dialect_and_split(
    data: bytes, name: str, malformed: list[str], is_private: bool
) -> tuple[Dialect, Iterable[Sequence[str]]]:
    encoding = guess_encoding(data)
    text = decode_table(data, encoding)
    if name.lower().endswith((".jsonl", ".ndjson", ".json")) or text.lstrip()[:1] in ("{", "["):
        rows = rows_from_json(text, name, is_private=is_private)
        is_json_lines = re.match(r"\s*\{.*\}\s*\n\s*\{", text)
        return Dialect(format="jsonl" if is_json_lines else "json", encoding=encoding), rows
    try:
        dialect, text = guess_dialect(text)
    except csv.Error as error:
        raise DataError(f"{name}: cannot be read as a table ({error})") from error
    if is_private and dialect.format == "csv":
        first, *lines = text.split("\n", SNIFFED_ROWS)[:SNIFFED_ROWS]
        refuse_unstable(
            lambda indices: {
                "the delimiter": guess_separator("\n".join([first, *(lines[index] for index in indices)]))
            },
            len(lines),
            lambda index: f"{name}: line {index + 2}",
        )
    return replace(dialect, encoding=encoding), split_rows(text, dialect, malformed)


def _strip_rows(records: Iterable[Sequence[str]], name: str) -> Rows:
    """Strip each cell, and drop empty rows. Raises DataError."""
    interned = _CellInterner()
    try:
        return list(filter(any, map(interned.strip_row, records)))
    except csv.Error as error:
        raise DataError(f"{name}: cannot be read as a table ({error})") from error


def _with_width(row: list[str], width: int) -> list[str]:
    return row if len(row) == width else row[:width] + [""] * (width - len(row))


def decompress_table(data: bytes, name: str) -> bytes:
    """Decompress gzip, bzip2 or xz data, and return other data unchanged. Raises DataError."""
    unpacker = find_decompressor(data)
    if unpacker is None:
        return data
    try:
        content = read_at_most(unpacker(io.BytesIO(data)), DECOMPRESSED_BYTES_MAX + 1)
    except ARCHIVE_READ_ERRORS as error:
        raise DataError(f"{name}: a damaged compressed file ({cause(error)}); copy or download it again") from error
    if len(content) > DECOMPRESSED_BYTES_MAX:
        raise DataError(f"{name}: more than {format_bytes(DECOMPRESSED_BYTES_MAX)} when unpacked; unpack it first")
    return content


def first_rows(text: str) -> list[Sequence[str]]:
    """Return the first non-empty rows without padding, or [] if the text cannot be parsed as a table."""
    try:
        dialect, text = guess_dialect(text)
        return list(islice(filter(any, split_rows(text, dialect, [])), SNIFFED_ROWS))
    except csv.Error:
        return []


def is_header_row(row: Sequence[str], next_rows: Sequence[Sequence[str]]) -> bool:
    """Return whether a row is a header: it has no numbers, or only pandas' default column names 0, 1, 2 ...

    `next_rows` is a sample of the following rows. Column names are not expected to recur in them.
    """
    numbers = [cell for cell in row if is_number(cell)]
    # A row of text is data if its values recur below it. Exact copies of the row are not counted, because concatenated
    # files repeat their header.
    if not numbers:
        stripped = ([cell.strip(CELL_PADDING) for cell in other] for other in next_rows)
        others = [other for other in stripped if other != [*row]]
        recurring_cells = [
            cell
            for column, cell in enumerate(row)
            if cell and any(cell in other[column : column + 1] for other in others)
        ]
        return len(recurring_cells) < RECURRING_SHARE * len(row)
    if numbers not in ([str(first + index) for index in range(len(numbers))] for first in (0, 1)):
        return False
    text_columns = [index for index, cell in enumerate(row) if cell and not is_number(cell)]
    if not text_columns:
        return len(numbers) >= NUMBERED_COLUMNS_MIN
    return not any(row[index] in other[index : index + 1] for other in next_rows for index in text_columns)


def _trimmed_length(row: Sequence[str]) -> int:
    """Return a row's length without its trailing empty cells."""
    length = len(row)
    while length and not row[length - 1]:
        length -= 1
    return length


class _CellInterner(dict[str, str]):
    """Strips and interns cells. Sharing one string among equal cells saves most of a table's memory."""

    def __missing__(self, cell: str) -> str:
        self[cell] = text = cell.strip(CELL_PADDING)
        return text

    def strip_row(self, row: Sequence[str]) -> list[str]:
        if len(self) > INTERNED_CELLS_MAX:  # most cells are distinct, so interning saves nothing
            return [cell.strip(CELL_PADDING) for cell in row]
        return [*map(self.__getitem__, row)]
