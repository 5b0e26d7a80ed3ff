"""Defines `Source`, the common form of all input data: labelled items and a reader that loads them by index."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.images import Fit, Shape, picture_shape, read_image, resize_pixels
from gossip.data.recipes import Dtype
from gossip.data.sources.account import (
    NAMES_KEPT,
    ROUTINE_REASONS,
    FileSummary,
    LeftOut,
    format_count_line,
    format_examples,
    left_out_heading,
)
from gossip.data.sources.scaling import quantise_features
from gossip.data.sources.schema import Field, Schema
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat

HELD_OUT_SHARE = 0.2  # the default fraction of the samples that is held out for testing
HELD_OUT_CLASS_SIZE_MIN = 5  # smaller classes are used entirely for training
CELL_CHARS_SHOWN = 40  # example cells in a warning are truncated to this length
DIGITS_MAX = 100  # longest digit string that is parsed; Python's own limit is 4,300

# A table with at most this many rows is stored as uint8, if each column keeps this fraction of its distinct values.
QUANTISED_ROWS_MAX = 128
DISTINCT_SHARE_MIN = 2 / 3


class Item(NamedTuple):
    """One labelled sample."""

    name: str
    label: str
    is_held_out: bool | None = None  # whether the data reserve it for testing; None if they do not say
    group: str = ""  # the patient or object that it belongs to, if any


class TimeOrder(NamedTuple):
    """The order in time of a table's items (time_order.py)."""

    evidence: str  # completes "rows ..." in messages
    times: NDArray[np.floating[Any]]  # one for each item, in any unit; NaN if it is unknown


class DataDiagnostics:
    """Collects non-fatal warnings about the data, grouped by kind, with the affected files, rows or columns.

    For picture files it also collects the fields of the `FileSummary`: `file_count` is the number of files found, and
    `classes_from` tells the user where the labels came from.
    """

    def __init__(self) -> None:
        self.file_count = 0
        self.classes_from = ""
        self.table_schema: Schema | None = None  # the schema of the table that gave the pictures their classes
        self.left_out: dict[str, list[str]] = {}  # reason -> the files that are skipped for it
        self._names: dict[str, list[str]] = {}  # kind of warning -> the affected files, rows or columns
        self._feature_warning_kinds: set[str] = set()
        self._row_counts: dict[str, int] = {}  # kind of warning -> total rows, for kinds shown with a percentage

    def add(self, kind: str, *names: str) -> None:
        """Record `names` under the heading `kind`, such as "pictures that cannot be read"."""
        if names:
            self._names.setdefault(kind, []).extend(names)

    def leave_out(self, reason: str, *names: str) -> None:
        """Record files that are skipped. `reason` may end with advice after a semicolon."""
        if names:
            self.left_out.setdefault(reason, []).extend(names)
        if reason not in ROUTINE_REASONS:
            self.add(left_out_heading(reason), *names)

    def take_left_out(self) -> dict[str, str]:
        """Remove the records of skipped files, and return them as a mapping from file name to reason."""
        names_by_reason = self.left_out
        self.left_out = {}
        for reason in names_by_reason:
            self._names.pop(left_out_heading(reason), None)
        return {name: reason for reason, names in names_by_reason.items() for name in names}

    def file_summary(self, read: int) -> FileSummary:
        """Build the file summary, given the number of pictures that were decoded and used."""
        left_out = (
            LeftOut(reason, len(names), (*dict.fromkeys(names),)[:NAMES_KEPT])
            for reason, names in self.left_out.items()
        )
        return FileSummary(self.file_count, read, self.classes_from, (*left_out,))

    def add_feature_warning(self, kind: str, *names: str) -> None:
        """Record a warning about this table's features. It is withdrawn if a model's features are used instead."""
        self._feature_warning_kinds.add(kind)
        self.add(kind, *names)

    def add_row_warning(self, kind: str, names: Sequence[str], rows: int) -> None:
        """Record a warning that is shown with the percentage of rows that it affects.

        Args:
            kind: The heading. An earlier warning with the same heading is replaced.
            names: One name or cell for each affected row.
            rows: The total number of rows.
        """
        if names:
            self._names[kind] = list(names)
            self._row_counts[kind] = rows

    def add_encoding_warning(self, kind: str, cells: Sequence[str], rows: int) -> None:
        """Record cells that lose information when encoded. `clear_feature_warnings` removes these warnings too."""
        self._feature_warning_kinds.add(kind)
        self.add_row_warning(kind, cells, rows)

    def clear_feature_warnings(self) -> None:
        """Remove what `add_feature_warning` has added."""
        self._names = {kind: names for kind, names in self._names.items() if kind not in self._feature_warning_kinds}

    def clear_left_out_warnings(self, titles: Collection[str]) -> None:
        """Withdraw the "left out" warnings for columns that have since been given features."""
        for kind in [kind for kind in self._names if kind in self._feature_warning_kinds and kind.endswith("left out")]:
            self.add(kind, *(name for name in self._names.pop(kind) if name not in titles))

    def extend(self, other: DataDiagnostics) -> None:
        self._feature_warning_kinds |= other._feature_warning_kinds
        self.table_schema = self.table_schema or other.table_schema
        self._row_counts |= other._row_counts
        self.classes_from = self.classes_from or other.classes_from
        for reason, names in other.left_out.items():
            self.left_out.setdefault(reason, []).extend(names)
        for kind, names in other._names.items():
            self.add(kind, *names)

    def lines(self) -> list[str]:
        """Format one line per kind of warning, with a count and a few example names."""
        return [self._line(kind, names) for kind, names in self._names.items()]

    def warnings_affecting_more_than(self, share: float) -> list[str]:
        """Return the formatted warnings that affect more than the fraction `share` of the rows."""
        return [
            self._line(kind, names)
            for kind, names in self._names.items()
            if kind in self._row_counts and len(names) > share * self._row_counts[kind]
        ]

    def _line(self, kind: str, names: Sequence[str]) -> str:
        if kind.startswith("columns"):
            return f"{kind}: {len(names):,} ({format_examples(names, NAMES_KEPT)})"
        if kind not in self._row_counts:
            return format_count_line(kind, len(names), names)
        percent = 100 * len(names) / self._row_counts[kind]
        share = f"{percent:.0f}" if percent >= 9.95 else f"{percent:.2g}"
        examples = [name[:CELL_CHARS_SHOWN] for name in dict.fromkeys(names)]
        return f"{format_count_line(kind, len(names), examples)}, {share} % of the rows"

    def counts(self) -> dict[str, int]:
        return {kind: len(names) for kind, names in self._names.items()}


class Reader(Protocol):
    """Loads samples by their index, `number`. Implementations must be thread-safe."""

    def shape(self, number: int) -> Shape:
        """Return an item's original shape, decoding only its header. Raises DataError."""

    def content(self, number: int) -> bytes:
        """Return an item's stored bytes, which are equal for duplicates. Raises DataError."""

    def pixels(self, number: int, shape: Shape, fit: Fit) -> Inputs:
        """Return uint8 pixels or float32 features of this shape. See `read_image` for `fit`. Raises DataError."""


class Photos(NamedTuple):
    """The photos and the backbone from which a source's features are computed.

    Attributes:
        reader: Reads the original photos.
        backbone: The backbone's name.
        backbone_sha256: The backbone's checksum.
        load: Loads the backbone, downloading it if necessary.
        is_uncached: Returns whether an item's features are missing from the cache.
    """

    reader: Reader
    backbone: str
    backbone_sha256: str
    load: Callable[[], None]
    is_uncached: Callable[[int], bool]


@dataclass(frozen=True, eq=False)
class Source:
    """Labelled data from any input format.

    Attributes:
        items: The name, label and split of each sample.
        reader: Loads the samples.
        diagnostics: Warnings about the data.
        columns: (name, low, high) for each feature of a table; () for pictures.
        label: The title of a table's label column.
        cells: Returns a table's cells by column title, without the label; None for pictures.
        dtype: The type of the reader's samples.
        photos: Set if the samples are features computed by a backbone.
    """

    items: Sequence[Item]
    reader: Reader
    diagnostics: DataDiagnostics = field(default_factory=DataDiagnostics)
    columns: tuple[tuple[str, float, float], ...] = ()
    label: str = ""
    cells: Callable[[], Mapping[str, Sequence[str]]] | None = None
    dtype: Dtype = "uint8"
    photos: Photos | None = None
    schema: Schema | None = None  # how the data were read; None for formats that no schema describes
    formats: tuple[ColumnFormat, ...] = ()  # the units and missing-value codes of columns that have any
    time_order: TimeOrder | None = None  # set if the rows of a table are a time series

    @property
    def classes(self) -> tuple[str, ...]:
        """The distinct labels in natural order (2 before 10)."""
        return natural_sorted({item.label for item in self.items})

    @property
    def fields(self) -> Mapping[str, Field]:
        """How each column of `cells` is read. An array's columns have no schema, and are plain numbers."""
        if self.schema:
            return self.schema.columns
        return {name: Field(type="number") for name, _, _ in self.columns}

    def evenly_spaced_indices(self, count: int) -> range:
        """Return about `count` evenly spaced item indices."""
        return range(0, len(self.items), max(1, len(self.items) // count))

    def shapes(self, count: int) -> list[Shape]:
        """Return the shapes of about `count` items. Unreadable items are skipped; `prepare` reports them."""
        shapes = []
        for number in self.evenly_spaced_indices(count):
            with suppress(DataError):
                shapes.append(self.reader.shape(number))
        return shapes

    def by_class(self, indices: Iterable[int]) -> dict[str, list[int]]:
        """Group item indices by label, preserving their order."""
        indices_by_label: dict[str, list[int]] = {}
        for number in indices:
            indices_by_label.setdefault(self.items[number].label, []).append(number)
        return indices_by_label

    def quantised_if_small(self) -> Source:
        """Quantise a small table to uint8 if most values in each column stay distinct; otherwise return `self`.

        Early versions of gossip stored all tables as uint8. Doing the same here gives identical files, so the checksums
        in published experiments stay valid.
        """
        if not self.columns or self.dtype == "uint8" or len(self.items) > QUANTISED_ROWS_MAX:
            return self
        exact = np.stack([self.reader.pixels(row, self.reader.shape(row), "crop") for row in range(len(self.items))])
        columns = exact.reshape(len(exact), -1).T[: len(self.columns)]
        if any(len({*quantise_features(column)}) < max(2, DISTINCT_SHARE_MIN * len({*column})) for column in columns):
            return self
        return replace(self, reader=Pixels(quantise_features(exact)), dtype="uint8")


class Pictures:
    """Reads picture files. `content` returns a file's bytes by index, and `names` are used in errors."""

    def __init__(self, content: Callable[[int], bytes], names: Sequence[str]) -> None:
        self._content = content
        self._names = names

    def shape(self, number: int) -> Shape:
        return picture_shape(self._content(number), self._names[number])

    def content(self, number: int) -> bytes:
        return self._content(number)

    def pixels(self, number: int, shape: Shape, fit: Fit) -> NDArray[np.uint8]:
        return read_image(self._content(number), shape, name=self._names[number], fit=fit)


class Pixels:
    """Reads from an [n, height, width, channels] array. Float features are quantised if they must be resized."""

    def __init__(self, images: Inputs) -> None:
        self._images = images

    def shape(self, number: int) -> Shape:
        height, width, channels = self._images.shape[1:]
        return height, width, channels

    def content(self, number: int) -> bytes:
        return repr(self.shape(number)).encode() + self._images[number].tobytes()

    def pixels(self, number: int, shape: Shape, fit: Fit) -> Inputs:
        image: Inputs = self._images[number]
        if image.shape == shape:
            return image
        return resize_pixels(image if image.dtype == np.uint8 else quantise_features(image), shape, fit)


class Selection:
    """Combines items of other readers: item i is read from `readers[i]` at `indices[i]`."""

    def __init__(self, readers: Sequence[Reader], indices: Sequence[int]) -> None:
        self._readers = readers
        self._indices = indices

    def shape(self, number: int) -> Shape:
        return self._readers[number].shape(self._indices[number])

    def content(self, number: int) -> bytes:
        return self._readers[number].content(self._indices[number])

    def pixels(self, number: int, shape: Shape, fit: Fit) -> Inputs:
        return self._readers[number].pixels(self._indices[number], shape, fit)


def natural_sorted(labels: Iterable[str]) -> tuple[str, ...]:
    """Sort labels in natural order, comparing embedded numbers by value."""
    return tuple(
        sorted(labels, key=lambda label: ([_natural_sort_key(part) for part in re.split(r"(\d+)", label)], label))
    )


def _natural_sort_key(text: str) -> tuple[int, int, str]:
    return (0, int(text), "") if text.isdecimal() and len(text) <= DIGITS_MAX else (1, 0, text.casefold())
