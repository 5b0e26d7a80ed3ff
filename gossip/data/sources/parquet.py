"""Reads Parquet files of pictures or numbers with labels, as Hugging Face hands data sets out.

Needs pyarrow, an extra. The columns that are read stay in memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from gossip.data.sources.arrays import IMAGE_WORDS
from gossip.data.sources.from_names import part_of
from gossip.data.sources.from_table import LABEL_WORDS, UNLABELLED, label_column, labels_of, plain, tidy
from gossip.data.sources.numbers import as_text, from_columns
from gossip.data.sources.quick_table import Cells
from gossip.data.sources.source import Item, Oddities, Pictures, Source
from gossip.errors import DataError, MissingExtraError
from gossip.util.text import parse_json


def from_parquet(files: Mapping[str, Path], wanted: str = "") -> Source:
    """A source of the rows of all files together. Raises DataError, MissingExtraError.

    files: by their names in the data set, which may say "train". wanted: the label's column; "" to find it.
    """
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        raise MissingExtraError("Parquet files need pyarrow: pip install 'gossip-sgd[parquet]'") from error
    odd, items, places = Oddities(), [], []  # places: the column of an item's picture, and the row there
    all_names: list[str] = []
    for name, path in files.items():
        try:
            schema = parquet.read_schema(path)
            pictures = _picture_column(schema, wanted)
            if not pictures:
                return _from_numbers(files, odd, wanted)
            label = _label_column(schema, name, wanted, odd)
            if label is None:
                odd.add("files without a column of labels, left out", name)
                continue
            table = parquet.read_table(path, columns=[pictures, label])
        except (ArrowException, OSError) as error:
            raise DataError(f"{path}: cannot be read as Parquet ({error})") from error
        names, contents = _class_names(schema, label), _contents(table[pictures])
        all_names += names
        for row, (value, is_there) in enumerate(zip(table[label].to_pylist(), contents.is_valid(), strict=True)):
            item = Item(f"{name} row {row + 1}", _word(value, names), part_of(name))
            if not is_there.as_py():
                odd.add("rows that hold no picture, left out", item.name)
            elif item.label.casefold() in UNLABELLED:
                odd.add("rows without a label, left out", item.name)
            else:
                items.append(item)
                places.append((contents, row))
    called, words = next(iter(files)), [item.label for item in items]
    words = tidy(words) if all_names else labels_of(words, called, odd)
    if len({*words}) < 2:
        found = f"one, {words[0]}" if words else "; ".join(odd.lines()) or "no rows"
        raise DataError(f"{called}: expected pictures of two classes at least, but found {found}")

    def content(number: int) -> bytes:
        column, row = places[number]
        return bytes(column[row].as_py())

    items = [item._replace(label=word) for item, word in zip(items, words, strict=True)]
    return Source(items, Pictures(content, [item.name for item in items]), odd)


def _picture_column(schema: Any, wanted: str) -> str:
    """The column with the pictures' bytes, by themselves or beside a path; "" where there is none."""
    from pyarrow import types

    found = {
        field.name: (types.is_struct(field.type), plain(field.name) in IMAGE_WORDS)
        for field in schema
        if types.is_binary(field.type)
        or types.is_large_binary(field.type)
        or (types.is_struct(field.type) and field.type.get_field_index("bytes") >= 0)
        if plain(field.name) not in (*LABEL_WORDS, plain(wanted))
    }
    return max(found, key=found.__getitem__, default="")


def _contents(column: Any) -> Any:
    from pyarrow import compute, types

    return compute.struct_field(column, "bytes") if types.is_struct(column.type) else column


def _label_column(schema: Any, name: str, wanted: str, odd: Oddities) -> str | None:
    """The column that is called like a label, or else the first whose classes have names. Raises DataError."""
    found = label_column(schema.names, wanted, name)
    if found is not None:
        return str(schema.names[found])
    named = [each for each in schema.names if _class_names(schema, each)]
    if len(named) > 1:
        odd.add(f"column used as the label, out of {', '.join(named)} (--label chooses another)", named[0])
    return next(iter(named), None)


def _class_names(schema: Any, column: str) -> list[str]:
    """Of the labels 0, 1, ..., from Hugging Face's notes in the file."""
    return _all_class_names(schema).get(column, [])


def _all_class_names(schema: Any) -> dict[str, list[str]]:
    """The same by column."""
    try:
        features = parse_json((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {column: [*notes["names"]] for column, notes in features.items() if "names" in notes}
    except (KeyError, ValueError, TypeError, AttributeError):
        return {}


def _word(value: Any, names: list[str]) -> str:
    """A label as text, "" for none: Hugging Face writes -1 where labels are kept secret."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if value is None or isinstance(value, list | dict):
        return ""
    if names and isinstance(value, int):
        return names[value] if 0 <= value < len(names) else ""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _from_numbers(files: Mapping[str, Path], odd: Oddities, wanted: str) -> Source:
    """Tables without pictures, one below the other."""
    from pyarrow import parquet

    called, heads = next(iter(files)), [*parquet.read_schema(next(iter(files.values()))).names]
    found: list[list[list[Cells]]] = [[] for _ in heads]  # by column and file
    for name, path in files.items():
        table = parquet.read_table(path)
        if table.column_names != heads:
            raise DataError(f"{name}: has the columns {', '.join(table.column_names)}; expected {', '.join(heads)}")
        names, columns = _all_class_names(table.schema), table.columns
        del table  # so that each column's memory is free once it is read
        for head, parts in zip(reversed(heads), reversed(found), strict=True):
            parts.append(_columns(columns.pop(), names.get(head, [])))
    titles: list[str] = []
    joined: list[Cells] = []
    for head, parts in zip(heads, found, strict=True):
        width = len(parts[0])
        if any(len(part) != width for part in parts):
            raise DataError(f"{called}: {head} has lists of other lengths than in other files; expected the same")
        titles += [head] if width == 1 else [f"{head} {place + 1}" for place in range(width)]
        joined += [_joined([part[place] for part in parts]) for place in range(width)]
    if not joined or not len(joined[0]):
        raise DataError(f"{called}: a table without rows")
    return from_columns(titles, joined, called, odd, wanted)


def _joined(parts: list[Cells]) -> Cells:
    if len(parts) == 1:
        return parts[0]
    arrays = [part for part in parts if isinstance(part, np.ndarray)]
    return np.concatenate(arrays) if len(arrays) == len(parts) else [cell for part in parts for cell in as_text(part)]


def _columns(column: Any, names: list[str]) -> list[Cells]:
    """A column's cells; those of several, where each cell is a list of as many numbers, such as an encoder's output.

    names: as for `_word`.
    """
    from pyarrow import compute, types

    kind = column.type
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        lengths = compute.unique(compute.list_value_length(column)).to_pylist()
        inner = kind.value_type
        if len(lengths) == 1 and (lengths[0] or 0) > 1 and (types.is_floating(inner) or types.is_integer(inner)):
            values = compute.list_flatten(column).to_numpy().astype(np.float64)
            return [*values.reshape(-1, lengths[0]).T]
    if (types.is_floating(kind) or types.is_integer(kind)) and not names:
        numbers = column.to_numpy().astype(np.float64)
        numbers[np.isinf(numbers)] = np.nan
        return [numbers]
    return [[_word(value, names) for value in column.to_pylist()]]
