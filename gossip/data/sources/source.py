"""What every kind of data becomes: numbered items with a name and a label, whose pixels can be asked for."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.images import Fit, Shape, picture_shape, read_image, resize_pixels
from gossip.data.recipes import Dtype
from gossip.data.sources.account import NAMES_KEPT, ROUTINE, Account, LeftOut, as_kind, line_of, some
from gossip.data.sources.scaling import as_levels
from gossip.data.sources.schema import Field, Schema
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat

HELD_OUT_FROM = 5  # a class with fewer items is trained on whole
CELL_CHARS_SHOWN = 40
DIGITS_MAX = 100  # of a number in a label; Python reads 4,300 at most

ROWS_IN_BYTES_MAX, KEPT_APART_MIN = 128, 2 / 3  # see `Source.as_published`


class Item(NamedTuple):
    """One labelled sample."""

    name: str
    label: str
    is_held_out: bool | None = None  # whether the data reserve it for testing; None if they do not say
    group: str = ""  # the patient or object that it belongs to, if any


class Oddities:
    """What is odd in the data, by kind, with the names that show it. Training goes on without these, or with them.

    For picture files it also collects their account. found, classes_from: as in `Account`.
    """

    def __init__(self) -> None:
        self.found, self.classes_from = 0, ""
        self.table_schema: Schema | None = None  # of the table that gave the pictures their classes
        self.left_out: dict[str, list[str]] = {}
        self._names: dict[str, list[str]] = {}
        self._of_features: set[str] = set()
        self._row_counts: dict[str, int] = {}  # for kinds that are reported with their share of the rows

    def add(self, kind: str, *names: str) -> None:
        """kind: words that go before a count, such as "pictures that cannot be read"."""
        if names:
            self._names.setdefault(kind, []).extend(names)

    def leave_out(self, reason: str, *names: str) -> None:
        """Note files that are not read, with one name for each. Advice may follow the reason, after a semicolon."""
        if names:
            self.left_out.setdefault(reason, []).extend(names)
        if reason not in ROUTINE:
            self.add(as_kind(reason), *names)

    def take_left_out(self) -> dict[str, str]:
        """Remove what `leave_out` has added, and return one reason for each name."""
        taken, self.left_out = self.left_out, {}
        for reason in taken:
            self._names.pop(as_kind(reason), None)
        return {name: reason for reason, names in taken.items() for name in names}

    def account(self, read: int) -> Account:
        """read: how many pictures were decoded and used."""
        left_out = (
            LeftOut(reason, len(names), (*dict.fromkeys(names),)[:NAMES_KEPT])
            for reason, names in self.left_out.items()
        )
        return Account(self.found, read, self.classes_from, (*left_out,))

    def add_of_features(self, kind: str, *names: str) -> None:
        """`add` what holds only while a table's own columns decide its features."""
        self._of_features.add(kind)
        self.add(kind, *names)

    def add_share(self, kind: str, names: Sequence[str], rows: int) -> None:
        """Report one name for each affected row, with their share of `rows`. Replaces a report of the same kind."""
        if names:
            self._names[kind] = list(names)
            self._row_counts[kind] = rows

    def add_loss(self, kind: str, cells: Sequence[str], rows: int) -> None:
        """Call `add_share` for cells that lose information while a table's own columns decide its features."""
        self._of_features.add(kind)
        self.add_share(kind, cells, rows)

    def forget_features(self) -> None:
        """Remove what `add_of_features` has added."""
        self._names = {kind: names for kind, names in self._names.items() if kind not in self._of_features}

    def forget_left_out(self, titles: Collection[str]) -> None:
        """These columns have features after all."""
        for kind in [kind for kind in self._names if kind in self._of_features and kind.endswith("left out")]:
            self.add(kind, *(name for name in self._names.pop(kind) if name not in titles))

    def extend(self, other: Oddities) -> None:
        self._of_features |= other._of_features
        self.table_schema = self.table_schema or other.table_schema
        self._row_counts |= other._row_counts
        self.classes_from = self.classes_from or other.classes_from
        for reason, names in other.left_out.items():
            self.left_out.setdefault(reason, []).extend(names)
        for kind, names in other._names.items():
            self.add(kind, *names)

    def lines(self) -> list[str]:
        """A line for each kind: how many, and the first few names, each once."""
        return [self._line(kind, names) for kind, names in self._names.items()]

    def large_losses(self, share: float) -> list[str]:
        """Return the lines that concern more than this share of the rows."""
        return [
            self._line(kind, names)
            for kind, names in self._names.items()
            if kind in self._row_counts and len(names) > share * self._row_counts[kind]
        ]

    def _line(self, kind: str, names: Sequence[str]) -> str:
        if kind.startswith("columns"):
            return f"{kind}: {len(names):,} ({some(names, NAMES_KEPT)})"
        if kind not in self._row_counts:
            return line_of(kind, len(names), names)
        percent = 100 * len(names) / self._row_counts[kind]
        share = f"{percent:.0f}" if percent >= 9.95 else f"{percent:.2g}"
        examples = [name[:CELL_CHARS_SHOWN] for name in dict.fromkeys(names)]
        return f"{line_of(kind, len(names), examples)}, {share} % of the rows"

    def counts(self) -> dict[str, int]:
        return {kind: len(names) for kind, names in self._names.items()}


class Reader(Protocol):
    """Gives the pixels of items, by number. Several threads call it at once."""

    def shape(self, number: int) -> Shape:
        """The item's own size, without decoding more than its header. Raises DataError."""

    def content(self, number: int) -> bytes:
        """What the item is stored as: equal for copies of it, whatever their names. Raises DataError."""

    def pixels(self, number: int, shape: Shape, fit: Fit) -> Inputs:
        """uint8[shape], or its float32 features of this shape. fit: as for `read_image`. Raises DataError."""


class Photos(NamedTuple):
    """Where a source's features come from.

    load: gets the backbone ready, which may take a download. is_new: whether an item's features are not cached yet.
    """

    reader: Reader
    backbone: str
    backbone_sha256: str
    load: Callable[[], None]
    is_new: Callable[[int], bool]


@dataclass(frozen=True, eq=False)
class Source:
    """Labelled data of any origin.

    columns: (name, low, high) of each number of a table; () for pictures. label: the table's column with the classes.
    cells: gives the items' cells by title, without the label; None for pictures. dtype: of the reader's samples.
    photos: where the samples are features that a backbone computes.
    """

    items: Sequence[Item]
    reader: Reader
    odd: Oddities = field(default_factory=Oddities)
    columns: tuple[tuple[str, float, float], ...] = ()
    label: str = ""
    cells: Callable[[], Mapping[str, Sequence[str]]] | None = None
    dtype: Dtype = "uint8"
    photos: Photos | None = None
    schema: Schema | None = None  # how the data were read; None for formats that no schema describes
    formats: tuple[ColumnFormat, ...] = ()  # of the columns that are not plain numbers

    @property
    def classes(self) -> tuple[str, ...]:
        """The labels that occur, in the order in which people count: 2 before 10."""
        return in_order({item.label for item in self.items})

    @property
    def fields(self) -> Mapping[str, Field]:
        """How each of `cells` is read. An array's columns have no schema, and are plain numbers."""
        if self.schema:
            return self.schema.columns
        return {name: Field(type="number") for name, _, _ in self.columns}

    def sampled(self, count: int) -> range:
        """The numbers of about so many items, evenly spread."""
        return range(0, len(self.items), max(1, len(self.items) // count))

    def shapes(self, count: int) -> list[Shape]:
        """Of `sampled` items. Unreadable ones are skipped here, and named when they are prepared."""
        shapes = []
        for number in self.sampled(count):
            with suppress(DataError):
                shapes.append(self.reader.shape(number))
        return shapes

    def by_class(self, numbers: Iterable[int]) -> dict[str, list[int]]:
        """The numbers of these items by label, in the given order."""
        found: dict[str, list[int]] = {}
        for number in numbers:
            found.setdefault(self.items[number].label, []).append(number)
        return found

    def as_published(self) -> Source:
        """A small table in bytes, where these tell most of each column's numbers apart; any other source unchanged.

        All versions then prepare the same files, whose checksum an experiment may state.
        """
        if not self.columns or self.dtype == "uint8" or len(self.items) > ROWS_IN_BYTES_MAX:
            return self
        exact = np.stack([self.reader.pixels(row, self.reader.shape(row), "crop") for row in range(len(self.items))])
        columns = exact.reshape(len(exact), -1).T[: len(self.columns)]
        if any(len({*as_levels(column)}) < max(2, KEPT_APART_MIN * len({*column})) for column in columns):
            return self
        return replace(self, reader=Pixels(as_levels(exact)), dtype="uint8")


class Pictures:
    """Reads picture files. content: the file of an item, by number; names: for errors."""

    def __init__(self, content: Callable[[int], bytes], names: Sequence[str]) -> None:
        self._content, self._names = content, names

    def shape(self, number: int) -> Shape:
        return picture_shape(self._content(number), self._names[number])

    def content(self, number: int) -> bytes:
        return self._content(number)

    def pixels(self, number: int, shape: Shape, fit: Fit) -> NDArray[np.uint8]:
        return read_image(self._content(number), shape, name=self._names[number], fit=fit)


class Pixels:
    """Reads an array. images: [n, height, width, channels]. Features become pixels if they must be resized."""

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
        return resize_pixels(image if image.dtype == np.uint8 else as_levels(image), shape, fit)


class Selection:
    """Reads items of other readers. For each item, readers has its reader, and numbers its number there."""

    def __init__(self, readers: Sequence[Reader], numbers: Sequence[int]) -> None:
        self._readers, self._numbers = readers, numbers

    def shape(self, number: int) -> Shape:
        return self._readers[number].shape(self._numbers[number])

    def content(self, number: int) -> bytes:
        return self._readers[number].content(self._numbers[number])

    def pixels(self, number: int, shape: Shape, fit: Fit) -> Inputs:
        return self._readers[number].pixels(self._numbers[number], shape, fit)


def in_order(labels: Iterable[str]) -> tuple[str, ...]:
    """Sorted, with numbers inside by their value."""
    return tuple(sorted(labels, key=lambda label: ([_part(part) for part in re.split(r"(\d+)", label)], label)))


def _part(text: str) -> tuple[int, int, str]:
    return (0, int(text), "") if text.isdecimal() and len(text) <= DIGITS_MAX else (1, 0, text.casefold())
