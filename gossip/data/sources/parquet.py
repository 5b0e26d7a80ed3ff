"""Reads labelled pictures or tabular data from Parquet files, including Hugging Face data sets.

Requires the optional pyarrow package. The columns that are read stay in memory.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.arrays import IMAGE_WORDS
from gossip.data.sources.column import LONG_INTEGER, Cells, as_text, with_decimal_mark
from gossip.data.sources.labels import (
    LABEL_WORDS,
    SPLIT_TITLES,
    UNLABELLED,
    label_column,
    normalise_integer_labels,
    normalise_title,
    unify_label_spellings,
)
from gossip.data.sources.numbers import table_source
from gossip.data.sources.other_tasks import check_labels
from gossip.data.sources.parts import is_held_out_path
from gossip.data.sources.picture_files import HEAD_BYTES, PICTURE_SIGNATURE, signature_skip_reason
from gossip.data.sources.schema import INFER, Dialect, ReadOptions, Schema
from gossip.data.sources.source import DataDiagnostics, Item, Pictures, Source
from gossip.data.sources.table import Table, find_title, split_named_compounds, unique_titles
from gossip.data.sources.typed_values import cell_text, plain_value
from gossip.errors import DataError, MissingExtraError
from gossip.platforms.shell import install_extra
from gossip.util.strict_json import parse_json
from gossip.util.text import normalised

# Hive uses this value in a partition's folder name if the partition column is null.
HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
UNNAMED_INDEX = re.compile(r"__(index_level_\d+|null_dask_index)__")
SAMPLED_ROWS = 20  # leading values that show whether a binary column holds pictures


def from_parquet(files: Mapping[str, Path], label_option: str = "", options: ReadOptions = INFER) -> Source:
    """Build one source from the rows of several Parquet files.

    Args:
        files: The paths, keyed by their names within the data set. A name may indicate a split, such as "train".
        label_option: The label column, or "" to infer it.
        options: The user's column settings (--schema), and the column of patient or object IDs (--group).

    Raises:
        DataError: If a file is unreadable or there are no usable labels.
        MissingExtraError: If pyarrow is not installed.
    """
    diagnostics = DataDiagnostics()
    if options.schema and options.schema.columns and not options.schema.column_with("file"):
        return _from_feature_table(files, diagnostics, label_option, options)
    items = []
    locations = []  # (column, row) of each item's picture
    all_class_names: list[str] = []
    for name, path in files.items():
        with _translate_errors(path):
            schema = _schema(name, path)
            pictures = _picture_column(schema, path, label_option)
            if not pictures:
                return _from_feature_table(files, diagnostics, label_option, options)
            label = _label_column(schema, name, label_option, diagnostics)
            if label is None:
                diagnostics.add("files without a column of labels, left out", name)
                continue
            table = _read(name, path, [pictures, label])
            values = _values(table[label])
        names = _class_names(schema).get(label, [])
        contents = _picture_bytes_column(table[pictures])
        all_class_names += names
        is_held_out = is_held_out_path(
            "/".join(component for component in name.split("/") if not component.startswith(f"{label}="))
        )
        for row, (value, has_picture) in enumerate(zip(values, contents.is_valid(), strict=True)):
            item = Item(f"{name} row {row + 1}", _label_text(value, names), is_held_out)
            if not has_picture.as_py():
                diagnostics.add("rows that hold no picture, left out", item.name)
            elif item.label.casefold() in UNLABELLED:
                diagnostics.add("rows without a label, left out", item.name)
            else:
                items.append(item)
                locations.append((contents, row))
    first_name = next(iter(files))
    labels = [item.label for item in items]
    labels = (
        normalise_integer_labels(labels) if all_class_names else unify_label_spellings(labels, first_name, diagnostics)
    )
    if len({*labels}) < 2:
        problem = f"one, {labels[0]}" if labels else "; ".join(diagnostics.lines()) or "no rows"
        raise DataError(f"{first_name}: expected pictures of two classes at least, but found {problem}")
    if not (all_class_names or options.known_classes or options.schema):
        check_labels(labels, first_name, diagnostics, title=label or "")

    def content(index: int) -> bytes:
        column, row = locations[index]
        return bytes(column[row].as_py())

    items = [item._replace(label=label_text) for item, label_text in zip(items, labels, strict=True)]
    return Source(items, Pictures(content, [item.name for item in items]), diagnostics)


def read_parquet_rows(files: Mapping[str, Path]) -> list[list[str]]:
    """Return the header and the rows of all files as text. See `from_parquet` for `files` and the errors."""
    titles, columns = _table(files)
    return [titles, *map(list, zip(*map(as_text, columns), strict=True))]


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    try:
        from pyarrow import ArrowException
    except ImportError as error:
        raise MissingExtraError(f"Parquet files need pyarrow: {install_extra('parquet')}") from error
    try:
        yield
    except (ArrowException, OSError, ValueError, OverflowError) as error:
        raise DataError(f"{path}: cannot be read as Parquet ({error})") from error


def _partitions(name: str) -> dict[str, str]:
    """Parse the Hive partition columns and their values from a path such as site=north/year=2024/0.parquet."""
    pairs = (normalised("NFC", folder).partition("=") for folder in name.split("/")[:-1])
    return {
        unquote(header): "" if cell == HIVE_NULL else unquote(cell)
        for header, is_pair, cell in pairs
        if header and is_pair
    }


def _schema(name: str, path: Path) -> Any:
    """Return a file's Arrow schema, including its partition columns."""
    from pyarrow import field, parquet, string

    schema = parquet.read_schema(path)
    for header in _partitions(name):
        schema = schema if header in schema.names else schema.append(field(header, string()))
    return schema


def _read(name: str, path: Path, headers: list[str] | None = None) -> Any:
    """Read the given columns of a file (all by default), and append its partition columns."""
    from pyarrow import parquet, repeat

    with parquet.ParquetFile(path) as file:
        table = file.read(headers and [header for header in headers if header in file.schema_arrow.names])
    for header, cell in _partitions(name).items():
        table = table if header in table.column_names else table.append_column(header, repeat(cell, len(table)))
    return table


def _index_columns(schema: Any) -> list[str]:
    """Return the columns that store a pandas index. A RangeIndex is stored only as metadata."""
    try:
        index_names = [*parse_json((schema.metadata or {})[b"pandas"])["index_columns"]]
    except KeyError, ValueError, TypeError:
        index_names = []
    return [header for header in schema.names if header in index_names or UNNAMED_INDEX.fullmatch(header)]


def _values(column: Any) -> list[Any]:
    """Convert a column to Python objects. A value that Python cannot represent, such as the year 10000, is None."""
    kind = _without_nanoseconds(column.type)
    column = column if kind == column.type else column.cast(kind, safe=False)
    with suppress(ValueError, OverflowError):
        return list(column.to_pylist())
    values: list[Any] = [None] * len(column)
    for row, scalar in enumerate(column):
        with suppress(ValueError, OverflowError):
            values[row] = scalar.as_py()
    return values


def _without_nanoseconds(kind: Any) -> Any:
    """Return an Arrow type with microseconds in place of nanoseconds, which `datetime` cannot represent."""
    from pyarrow import duration, large_list, map_, struct, time64, timestamp, types

    if "[ns" not in str(kind):
        return kind
    if types.is_struct(kind):
        return struct([field.with_type(_without_nanoseconds(field.type)) for field in kind])
    if types.is_map(kind):
        return map_(_without_nanoseconds(kind.key_type), _without_nanoseconds(kind.item_type))
    if types.is_dictionary(kind):
        return _without_nanoseconds(kind.value_type)
    if _is_list(kind):
        return large_list(_without_nanoseconds(kind.value_type))
    if types.is_timestamp(kind):
        return timestamp("us", kind.tz)
    return time64("us") if types.is_time(kind) else duration("us") if types.is_duration(kind) else kind


def _is_list(kind: Any) -> bool:
    from pyarrow import types

    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _picture_column(schema: Any, path: Path, label_option: str) -> str:
    """Return the name of the binary or struct column that holds the pictures, or "" if there is none."""
    from pyarrow import types

    # Prefer a struct column, as Hugging Face writes it, and then a column that is named like an image.
    scores = {
        field.name: (types.is_struct(field.type), normalise_title(field.name) in IMAGE_WORDS)
        for field in schema
        if types.is_binary(field.type)
        or types.is_large_binary(field.type)
        or (types.is_struct(field.type) and field.type.get_field_index("bytes") >= 0)
        if normalise_title(field.name) not in (*LABEL_WORDS, normalise_title(label_option))
        if normalise_title(field.name) in IMAGE_WORDS or _begins_with_pictures(path, field.name)
    }
    return max(scores, key=scores.__getitem__, default="")


def _begins_with_pictures(path: Path, header: str) -> bool:
    """Return whether at least half of a column's first values are pictures, and not hashes, text or sound."""
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        batch = next(file.iter_batches(SAMPLED_ROWS, columns=[header]), None)
    values = _values(_picture_bytes_column(batch[0])) if batch else []
    heads = [value[:HEAD_BYTES] for value in values if isinstance(value, bytes)]
    return 2 * sum(bool(PICTURE_SIGNATURE.match(head) or signature_skip_reason(head)) for head in heads) >= len(heads)


def _picture_bytes_column(column: Any) -> Any:
    from pyarrow import compute, types

    return compute.struct_field(column, "bytes") if types.is_struct(column.type) else column


def _label_column(schema: Any, name: str, label_option: str, diagnostics: DataDiagnostics) -> str | None:
    """Return the requested or label-like column, or else the first with class names, or None. Raises DataError."""
    index = label_column(schema.names, label_option, name)
    if index is not None:
        return str(schema.names[index])
    class_columns = [title for title in schema.names if _class_names(schema).get(title)]
    if len(class_columns) > 1:
        diagnostics.add(
            f"column used as the label, out of {', '.join(class_columns)} (--label chooses another)", class_columns[0]
        )
    return next(iter(class_columns), None)


def _class_names(schema: Any) -> dict[str, list[str]]:
    """Return the class names of each integer label column, from the Hugging Face metadata."""
    try:
        features = parse_json((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {column: [*metadata["names"]] for column, metadata in features.items() if "names" in metadata}
    except KeyError, ValueError, TypeError, AttributeError:
        return {}


def _label_text(value: Any, names: list[str]) -> str:
    """Convert a label to text, or to "" if it is missing. Hugging Face writes -1 for withheld labels."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if value is None or isinstance(value, list | dict):
        return ""
    if names and isinstance(value, int):
        return names[value] if 0 <= value < len(names) else ""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _from_feature_table(
    files: Mapping[str, Path], diagnostics: DataDiagnostics, label_option: str, options: ReadOptions
) -> Source:
    """Read tabular data. The pandas index is dropped, because it reveals the order in which rows were collected."""
    first_name, path = next(iter(files.items()))
    with _translate_errors(path):
        schema = _schema(first_name, path)
    label = (
        label_column(schema.names, label_option, first_name)
        if normalise_title(label_option) in {"", *map(normalise_title, schema.names)}
        else None
    )
    index = [
        header
        for header in _index_columns(schema)
        if normalise_title(header) not in SPLIT_TITLES and (label is None or header != schema.names[label])
        if header != options.group and not (options.schema and header in options.schema.columns)
    ]
    diagnostics.add(
        f"columns of {first_name} that are pandas' index, left out (reset_index() makes them features)", *index
    )
    if options.schema:
        titles, columns = _table_in_schema(files, index, options.schema, is_private=options.is_private)
    else:
        titles, columns = _table(files, index, is_private=options.is_private)
    table = Table(titles, columns, Dialect(format="parquet"))
    return table_source(table, first_name, diagnostics, label_option, options)


def _table_in_schema(
    files: Mapping[str, Path], excluded: Collection[str], schema: Schema, *, is_private: bool
) -> tuple[list[str], list[Cells]]:
    """Concatenate files that are each read by the schema. A column that a file lacks is empty in its rows."""
    tables: list[tuple[int, dict[str, Cells]]] = []
    for name, path in files.items():
        columns: dict[str, Cells] = {}
        with _translate_errors(path):
            table = _read(name, path)
            names = _class_names(table.schema)
            for header, title, column in zip(
                table.column_names, unique_titles(table.column_names), table.columns, strict=True
            ):
                if not find_title(title, schema.columns) and not _filter_headers([header], excluded):
                    continue
                parts = [] if is_private else _list_positions(column)
                if f"{title} {len(parts)}" in schema.columns and f"{title} {len(parts) + 1}" not in schema.columns:
                    columns |= {f"{title} {position}": part for position, part in enumerate(parts, 1)}
                else:
                    columns[title] = _cells(column, names.get(header, []), _decimal_mark(title, schema))
        columns = split_named_compounds(columns, schema.columns)
        listed = {wanted: found for wanted in schema.columns if (found := find_title(wanted, columns))}
        unlisted = {title: cells for title, cells in columns.items() if title not in listed.values()}
        tables.append((len(table), unlisted | {wanted: columns[title] for wanted, title in listed.items()}))
    titles = list(dict.fromkeys(title for _, columns in tables for title in columns))
    return titles, [
        _concatenate([columns.get(title, [""] * rows) for rows, columns in tables], _decimal_mark(title, schema))
        for title in titles
    ]


def _decimal_mark(title: str, schema: Schema) -> str:
    listed_title = find_title(title, schema.columns)
    return schema.columns[listed_title].decimal if listed_title else "."


def _table(
    files: Mapping[str, Path], excluded: Collection[str] = (), *, is_private: bool = False
) -> tuple[list[str], list[Cells]]:
    """Concatenate the files and return the column names and columns. Raises DataError.

    Private lists stay whole, so that their length is guessed later, where each guess is checked.
    """
    first_name, path = next(iter(files.items()))
    with _translate_errors(path):
        headers = _filter_headers(_schema(first_name, path).names, excluded)
    column_parts: list[list[list[Cells]]] = [[] for _ in headers]  # indexed by column, then by file
    for name, path in files.items():
        with _translate_errors(path):
            table = _read(name, path)
            if (file_headers := _filter_headers(table.column_names, excluded)) != headers:
                raise DataError(f"{name}: has the columns {', '.join(file_headers)}; expected {', '.join(headers)}")
            names = _class_names(table.schema)
            columns = [
                column for header, column in zip(table.column_names, table.columns, strict=True) if header in headers
            ]
            del table  # so that each column's memory is free once it is read
            for header, parts in zip(reversed(headers), reversed(column_parts), strict=True):
                column = columns.pop()
                positions = [] if is_private else _list_positions(column)
                parts.append(positions or [_cells(column, names.get(header, []))])
    titles: list[str] = []
    joined: list[Cells] = []
    for header, parts in zip(headers, column_parts, strict=True):
        width = len(parts[0])
        if any(len(part) != width for part in parts):
            raise DataError(f"{first_name}: the lists in {header} differ in length between files; expected one length")
        titles += [header] if width == 1 else [f"{header} {position + 1}" for position in range(width)]
        joined += [_concatenate([part[position] for part in parts]) for position in range(width)]
    if not joined or not len(joined[0]):
        raise DataError(f"{first_name}: a table without rows")
    return titles, joined


def _filter_headers(headers: Sequence[str], excluded: Collection[str]) -> list[str]:
    """Drop the excluded columns and any unnamed index, which may be present in only some of the files."""
    return [header for header in headers if header not in excluded and not UNNAMED_INDEX.fullmatch(header)]


def _concatenate(parts: list[Cells], decimal: str = ".") -> Cells:
    if len(parts) == 1:
        return parts[0]
    arrays = [part for part in parts if isinstance(part, np.ndarray)]
    if len(arrays) == len(parts):
        return np.concatenate(arrays)
    return [cell for part in parts for cell in with_decimal_mark(part, decimal)]


def _list_positions(column: Any) -> list[Cells]:
    """Split numeric lists of one length, such as embeddings, into columns. Return [] for any other column.

    This is a faster way to the numbers that table.py finds in the lists' text.
    """
    from pyarrow import compute, types

    kind = column.type
    if not _is_list(kind) or not (types.is_floating(kind.value_type) or types.is_integer(kind.value_type)):
        return []
    lengths = compute.unique(compute.list_value_length(column)).to_pylist()
    if len(lengths) != 1 or (lengths[0] or 0) < 2:
        return []
    return [*_numbers(compute.list_flatten(column)).reshape(-1, lengths[0]).T]


def _numbers(column: Any) -> NDArray[np.float64]:
    numbers: NDArray[np.float64] = column.to_numpy().astype(np.float64)
    numbers[np.isinf(numbers)] = np.nan
    return numbers


def _cells(column: Any, names: list[str], decimal: str = ".") -> Cells:
    """Convert each value of an Arrow column by itself. `names` holds the class names if it has integer labels."""
    from pyarrow import types

    kind = column.type
    if (types.is_floating(kind) or types.is_integer(kind) or types.is_decimal(kind)) and not names:
        numbers = _numbers(column)
        if types.is_floating(kind) or not (np.abs(numbers) >= LONG_INTEGER).any():
            return numbers

    def text(value: Any) -> str:
        if isinstance(value, list) and len(value) <= 1:
            value = value[0] if value else None
        return _label_text(value, names) if names and isinstance(value, int) else cell_text(value, decimal)

    return [text(plain_value(value)) for value in _values(column)]
