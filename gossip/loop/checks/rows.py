"""Finds the rows of a program's datasets without loading a sample, which could be slow or draw random numbers.

A row is what a dataset holds for a sample: a line of an array, a text, or a file's name without its folder.
"""

import re
import sys
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import numpy as np
from numpy.typing import NDArray

ROWS_MAX = 200_000  # of one dataset, so that hashing its rows takes seconds at most
BYTES_MAX = 1 << 28  # of data that may have to be read from a disk
COLUMNS_MAX = 64  # of an array's rows, evenly spaced
TEXT_MAX = 4096  # the bytes of a row that are hashed
DISTINCT_SHARE_MIN = 0.9  # a column with more repeats, such as labels, does not identify samples
PROBED_ROWS = 256
HOLDER_DEPTH = 3  # reaches a trainer's data module's datasets
HOLDER_ITEMS_MAX = 8  # a longer list or dict holds samples, and not datasets
_EXTENSION = re.compile(r"\.[A-Za-z]\w*$")
_HOLDER_ATTRIBUTES = ("eval_dataset", "val_dataloaders", "datamodule", "dataset")
# What a user's object may raise when it is asked for a length or for values.
_UNREADABLE = (AttributeError, TypeError, ValueError, LookupError, RuntimeError, NotImplementedError)

# float32[rows, columns] for an array, and otherwise each row's checksum, uint32[rows].
Rows = NDArray[Any]


def rows_of(data: Any) -> Rows | None:
    """Return the rows of a dataset's widest column that tells its samples apart, or None if there is none."""
    with suppress(*_UNREADABLE):
        if hasattr(data, "shape") and not _is_table(data):
            return _column_rows(data)
        if is_subset(data := unwrapped(data)):
            return None if (rows := rows_of(data.dataset)) is None else rows[np.asarray(data.indices, int)]
        if isinstance(parts := getattr(data, "datasets", None), list):  # a ConcatDataset
            return np.concatenate([rows_of(part) for part in parts])
        columns = [(_width(column), at, column) for at, column in enumerate(_columns(data))]
        for _, _, column in sorted(columns, key=lambda entry: (-entry[0], entry[1])):
            if (rows := _column_rows(column)) is not None and is_distinct(checksums(rows)):
                return rows
    return None


def unwrapped(data: Any) -> Any:
    """Return the dataset inside wrappers that only transform its samples."""
    with suppress(*_UNREADABLE):
        inner = [value for value in vars(data).values() if _has_base(value, "Dataset") and len(value) == len(data)]
        if len(inner) == 1 and not is_subset(data):
            return unwrapped(inner[0])
    return data


def is_subset(data: Any) -> bool:
    return _has_base(data, "Subset") and hasattr(data, "indices")


def checksums(rows: Rows) -> NDArray[np.uint32]:
    """Return a checksum of each row."""
    return rows if rows.ndim == 1 else np.fromiter(map(zlib.crc32, np.ascontiguousarray(rows)), np.uint32, len(rows))


def is_distinct(keys: NDArray[Any]) -> bool:
    return len(np.unique(keys)) >= DISTINCT_SHARE_MIN * len(keys) > 0


def program_data() -> Iterator[Any]:
    """Yield the datasets and arrays that the callers' variables hold, innermost first. Each comes once."""
    seen: dict[int, Any] = {}

    def search(value: Any, depth: int) -> Iterator[Any]:
        if id(value) in seen or depth < 0:
            return
        seen[id(value)] = value
        is_array = _has_base(value, "ndarray", "Tensor") and not _has_base(value, "Parameter")
        if _has_base(value, "Dataset", "PyDataset", "DataFrame") or (is_array and value.ndim > 1):
            yield unwrapped(value)
            return
        parts: list[Any] = []
        if issubclass(type(value), dict | list | tuple) and len(value) <= HOLDER_ITEMS_MAX:
            parts = list(value.values() if isinstance(value, dict) else value)
        elif _has_base(value, "LightningDataModule"):
            parts = list(vars(value).values())
        elif _has_base(value, "Trainer", "DataLoader", "DataLoaderAdapter"):
            with suppress(*_UNREADABLE):
                parts = [getattr(value, name, None) for name in _HOLDER_ATTRIBUTES]
        for part in parts:
            yield from search(part, depth - 1)

    frame: Any = sys._getframe()
    while (frame := frame.f_back) is not None:
        if not (module := frame.f_globals.get("__name__", "")).startswith("gossip."):
            variables = {**(frame.f_globals if module == "__main__" else {}), **frame.f_locals}
            for name, value in variables.items():
                if not name.startswith("_"):  # as in `train, _ = random_split(...)`
                    yield from search(value, HOLDER_DEPTH)


def _has_base(value: Any, *names: str) -> bool:
    return any(base.__name__ in names for base in type(value).__mro__)


def _is_table(data: Any) -> bool:
    return _has_base(data, "DataFrame") or (_has_base(data, "Dataset") and hasattr(data, "column_names"))


def _columns(data: Any) -> Iterator[Any]:
    """Yield the sequences in which a dataset has an entry for each sample."""
    if _has_base(data, "DataFrame"):
        numbers = data.select_dtypes("number")
        yield from (numbers.to_numpy(), *(data[name].to_numpy() for name in data.columns.difference(numbers.columns)))
    elif _is_table(data):  # of Hugging Face; Arrow's format leaves pictures undecoded, and transforms unused
        if len(data) <= ROWS_MAX and data.data.nbytes <= BYTES_MAX:
            yield from (column.to_numpy() for column in data.with_format("arrow")[:].columns)
    elif isinstance(data, list):
        yield data
    else:
        is_group = isinstance(data, Mapping | tuple)
        values = data.values() if isinstance(data, Mapping) else data if is_group else vars(data).values()
        for value in list(values):
            if _is_table(value) or (isinstance(value, tuple | Mapping) and len(value) <= HOLDER_ITEMS_MAX):
                yield from _columns(value)
            elif _has_base(value, "list", "ndarray", "Tensor") and getattr(value, "ndim", 1) > 0:
                is_per_sample = is_group or _has_base(data, "PyDataset") or len(value) == len(data)
                yield from [value] if is_per_sample else []


def _width(column: Any) -> int:
    """Return the bytes in a row, as a power of 2 so that all parts of a dataset agree."""
    with suppress(*_UNREADABLE):
        if getattr(column, "ndim", 1) > 1:
            return (4 * int(np.prod(column.shape[1:]))).bit_length()
        return int(np.mean([len(_row_bytes(row)) for row in column[:PROBED_ROWS]])).bit_length()
    return 0


def _column_rows(column: Any) -> Rows | None:
    is_in_memory = type(column) is np.ndarray or _has_base(column, "Tensor")
    if not 0 < len(column) <= ROWS_MAX or (not is_in_memory and getattr(column, "nbytes", 0) > BYTES_MAX):
        return None
    with suppress(*_UNREADABLE):
        if getattr(column, "ndim", 1) == 1:
            rows = column.tolist() if hasattr(column, "tolist") else column
            if isinstance(rows[0], int):  # row numbers, of which two datasets have the same
                return None
            return np.fromiter((zlib.crc32(_row_bytes(row)) for row in rows), np.uint32, len(rows))
        size = int(np.prod(column.shape[1:]))
        places = np.unravel_index(np.linspace(0, size - 1, min(size, COLUMNS_MAX), dtype=int), tuple(column.shape[1:]))
        values = column[(slice(None), *(place.tolist() for place in places))]
        return np.asarray(values.detach().float().cpu() if hasattr(values, "detach") else values, np.float32)
    return None


def _row_bytes(row: Any) -> bytes:
    """Raises TypeError for objects whose content is unknown."""
    if isinstance(row, str | PurePath):
        text = str(row)
        is_path = _EXTENSION.search(text[-8:])
        row = (text.replace("\\", "/").rpartition("/")[2] if is_path else text).encode(errors="replace")
    if isinstance(row, bytes):
        return row[:TEXT_MAX]
    if isinstance(row, Mapping):
        row = list(row.values())
    if row is None or isinstance(row, int | float | np.number):
        return str(row).encode()
    if _has_base(row, "ndarray", "Tensor"):
        flat = np.asarray(row.detach().cpu() if hasattr(row, "detach") else row).ravel()[:TEXT_MAX]
        return _row_bytes(flat.tolist()) if flat.dtype == object else flat.tobytes()
    if isinstance(row, list | tuple):
        is_numbers = row and isinstance(row[0], int | float) and isinstance(row[-1], int | float)
        return ascii(row[:COLUMNS_MAX]).encode() if is_numbers else b" ".join(map(_row_bytes, row[:COLUMNS_MAX]))
    raise TypeError(type(row).__name__)
