"""Finds the labels of picture files in a table that names the files: a CSV or JSON of any origin."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import PurePosixPath

from msgspec.structs import replace

from gossip.data.sources.column import Cells, TableColumn
from gossip.data.sources.groups import group_ids, guess_group
from gossip.data.sources.labels import (
    LABEL_WORDS,
    PART_WORDS,
    UNLABELLED,
    declared_labels,
    label_column,
    labels_of,
    plain,
)
from gossip.data.sources.parts import PARTS, part_of
from gossip.data.sources.picture_files import is_picture
from gossip.data.sources.schema import Dialect, Field, ReadOptions, Role, Schema
from gossip.data.sources.schema_inference import named_group
from gossip.data.sources.source import DIGITS_MAX, Item, Oddities
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.table import unique_titles
from gossip.data.sources.text_table import Rows, guess_rows
from gossip.data.sources.trees import Tree
from gossip.errors import DataError

FOUND_LEAST = 0.5  # a file column matches this share of its cells, or of the pictures
FILE_WORDS = {"file", "filename", "image", "img", "picture", "pic", "photo", "scan", "path"}
SAMPLED = 1_000  # rows that are checked for picture names
SOME = 10  # with fewer pictures, any numeric column could match their names by chance


def label_by_table(
    rows: Rows, pictures: Sequence[str], table: str, odd: Oddities, wanted: str, dialect: Dialect, options: ReadOptions
) -> list[Item]:
    """Label pictures from a table that lists their file names.

    Names are looked up in the table's folder first, then in its split, then everywhere, because train.csv and
    test.csv may both list 1.jpg.

    Args:
        rows: The table's rows.
        pictures: The paths of all pictures.
        table: The table's path, relative to the same root.
        diagnostics: Receives warnings and the inferred schema.
        label_option: The title of the label column, or "" to infer it.
        dialect: The table's dialect.
        options: The grouping settings.

    Returns:
        An item for each listed picture, or [] if no column lists pictures.

    Raises:
        DataError: If the table lists pictures but has no usable labels.
    """
    part = part_of(table)
    folder = table.rpartition("/")[0]
    beside = [name for name in pictures if name.startswith(f"{folder}/")] if folder else []
    of_part = [name for name in pictures if part_of(name) is part] if part is not None else []
    found = (
        _label_among(rows, some, table, odd, wanted, dialect, options) for some in (beside, of_part, pictures) if some
    )
    items: list[Item] = next(filter(None, found), [])
    return [item if item.is_held_out is not None else item._replace(is_held_out=part) for item in items]


def names_pictures(rows: Sequence[Sequence[str]], pictures: Sequence[str]) -> bool:
    """Return whether a column refers to pictures, possibly without a suffix, such as S1004 for S1004.png.

    Integers are ambiguous, so they only count if the column's header has a word such as "file" or "image".
    """
    find = cache(_Names(pictures).find)
    for cells in zip(*rows, strict=True) if pictures else ():
        different = {*cells[:SAMPLED]}
        if SOME * len(different) < len(cells[:SAMPLED]):  # a category, such as the label beside ill.jpg and well.jpg
            continue
        found = {cell for cell in different if find(cell)}
        speaks = not FILE_WORDS.isdisjoint(re.findall(r"[a-z]+", cells[0].casefold()))
        if len(found) > FOUND_LEAST * len(different) and (speaks or not all(map(str.isdecimal, found))):
            return True
    return False


def _label_among(
    rows: Rows, pictures: Sequence[str], table: str, odd: Oddities, wanted: str, dialect: Dialect, options: ReadOptions
) -> list[Item]:
    find = cache(_Names(pictures).find)
    found = [[find(row[column]) for row in rows] for column in range(len(rows[0]))]
    counts = [len({*names} - {None}) for names in found]  # a column of numbers may name 0.jpg again and again
    column = max(range(len(counts)), key=counts.__getitem__)
    distinct = len({row[column] for row in rows}) - 1
    # Most of the cells are pictures; or most pictures are in the table, which may name others that are not here.
    if counts[column] < max(1, FOUND_LEAST * min(distinct, max(len(pictures), SOME))):
        return []
    heads, first = _heads(rows, found[column], column)
    body = rows[first:]
    named = found[column][first:]
    missing = [row[column] for row, name in zip(body, named, strict=True) if name is None and row[column]]
    odd.add(f"files that {table} names and that are not there, left out", *missing)
    cells, label_index = _labels(heads, body, column, table, wanted, odd)
    labels = labels_of(cells, table, odd)
    titles = unique_titles(heads)
    columns = dict(zip(titles, map(TableColumn, zip(*body, strict=True)), strict=True))
    label = "" if label_index is None else titles[label_index]
    split = next((title for title in titles if plain(title) in PART_WORDS), "")
    others = {title: cells for title, cells in columns.items() if title not in (titles[column], label, split)}
    group = named_group(options.group, titles, label, table) if options.group else guess_group(others, labels)
    roles: dict[str, Role] = {split: "split", group: "group", label: "label", titles[column]: "file"}
    fields = {title: Field(role=roles.get(title, "ignore")) for title in titles}
    schema = Schema(dialect=replace(dialect, header=any(heads)), columns=fields)
    labels = ["" if text.casefold() in UNLABELLED else text for text in labels]
    items = _items(named, labels, columns, schema, odd)
    if not items:
        raise DataError(f"{table}: names pictures, but its column of labels is empty")
    several = [name for name, rows_of_name in items.items() if len({item.label for item in rows_of_name}) > 1]
    if len(several) * 2 > len(items):
        raise DataError(
            f"{table}: names several classes for most pictures, such as {several[0]}; gossip learns one for each"
        )
    odd.table_schema = schema
    return _of_one_class(items, table, odd)


def label_by_schema(
    cells: Mapping[str, Cells], name: str, pictures: Sequence[str], schema: Schema, odd: Oddities, *, is_private: bool
) -> list[Item]:
    """Return an item for each row that names a picture and one of the schema's classes.

    For private data, a path must match as a whole. Otherwise one new 7/left.jpg would stand in for every absent one.

    Raises:
        DataError: If a name fits several pictures.
    """
    columns = {title: TableColumn(column) for title, column in cells.items()}
    files = columns[schema.column_with("file")].text
    index = _Names(pictures, whole_paths=is_private)
    exact_paths = set(pictures)
    paths = (posixpath.join(posixpath.dirname(name), cell.replace("\\", "/")) for cell in files)
    named = [path if path in exact_paths else index.find(cell) for path, cell in zip(paths, files, strict=True)]
    absent = [cell for cell, picture in zip(files, named, strict=True) if cell and not picture]
    if ambiguous := next(filter(index.is_ambiguous, absent), ""):
        raise DataError(f"{name}: several pictures are called {ambiguous}; list their paths from the table's folder")
    odd.add(f"files that {name} names and that are not there, left out", *absent)
    label = schema.column_with("label")
    odd.classes_from = f"the column {label} of {name}, as the schema says"
    labels = declared_labels(columns[label].text, schema.classes)
    return _of_one_class(_items(named, labels, columns, schema, odd), name, odd)


def _items(
    pictures: Sequence[str | None],
    labels: Sequence[str],
    columns: Mapping[str, TableColumn],
    schema: Schema,
    odd: Oddities,
) -> dict[str, set[Item]]:
    """Collect what the rows say about each picture. A row without a label has ""."""

    def cells(role: Role) -> Sequence[str]:
        title = schema.column_with(role)
        return columns[title].words(schema.columns[title]) if title else [""] * len(labels)

    items: dict[str, set[Item]] = {}
    for name, label, part, group in zip(pictures, labels, cells("split"), group_ids(cells("group")), strict=True):
        if name and label:
            items.setdefault(name, set()).add(Item(name, label, PARTS.get(part.casefold()), group))
    odd.leave_out("files without a label", *dict.fromkeys(name for name in pictures if name and name not in items))
    return items


def _heads(rows: Rows, named: Sequence[str | None], column: int) -> tuple[Sequence[str], int]:
    """Return the column names (all "" without a header) and the index of the row after the header.

    A title or a row of units may surround the header, so a row with a label-like name or the most cells is chosen.
    """
    begin = next(number for number, name in enumerate(named) if name is not None)
    above = [number for number in range(begin) if not is_picture(rows[number][column])]
    if not above:
        return [""] * len(rows[0]), 0
    best = max(above, key=lambda n: (any(plain(cell) in LABEL_WORDS for cell in rows[n]), sum(map(bool, rows[n]))))
    return rows[best], best + 1


def _of_one_class(by_picture: dict[str, set[Item]], table: str, odd: Oddities) -> list[Item]:
    """Return one item for each picture and group, without those that have several classes."""
    items = []
    for name, rows in by_picture.items():
        for group in sorted({item.group for item in rows}):
            in_group = [item for item in rows if item.group == group]
            if len({item.label for item in in_group}) > 1:
                odd.leave_out(f"pictures with several classes in {table}", name)
            else:
                items.append(min(in_group, key=str))
    return items


def _labels(
    heads: Sequence[str], body: Rows, files: int, table: str, wanted: str, odd: Oddities
) -> tuple[list[str], int | None]:
    """Return each row's label, and the index of their column; None if each class has a column."""
    column = label_column(heads, wanted, table)
    if wanted:
        why = "as --label says"
    elif column is None:
        why = "its only other one"
    else:
        why = "because of its name"
    if column is None:
        others = [number for number in range(len(heads)) if number != files and any(row[number] for row in body)]
        if len(others) == 1:
            column = others[0]
            if 2 * len({row[column] for row in body}) > max(len(body), SOME):
                raise DataError(
                    f"{table}: {heads[column] or 'its only other column'} differs in most rows, as captions do; "
                    "expected a column of classes"
                )
        elif len(others) > 1 and all(row[n].removesuffix(".0") in ("0", "1") for row in body for n in others):
            odd.classes_from = f"the columns of {table}, which has one for each class"
            return _one_of_many(heads, body, others, table), None
        else:
            names = ", ".join(heads[number] or f"column {number + 1}" for number in others) or "no other column"
            raise DataError(f"{table}: which column is the label? Say it with --label; it has {names}")
    odd.classes_from = f"the column {heads[column] or column + 1} of {table}, {why}"
    return [row[column] for row in body], column


def _one_of_many(heads: Sequence[str], body: Rows, columns: Sequence[int], table: str) -> list[str]:
    """Decode labels from one-hot columns."""
    marked = [[number for number in columns if row[number].startswith("1")] for row in body]
    if any(len(each) > 1 for each in marked):
        raise DataError(f"{table}: some rows have 1 in several columns; expected one class for each picture")
    return [heads[each[0]] if each else "" for each in marked]


def label_by_tables(
    tree: Tree, tables: Iterable[str], pictures: Sequence[str], odd: Oddities, wanted: str, options: ReadOptions
) -> list[Item]:
    """Merge the items of all tables that list pictures of two or more classes, such as train.csv and val.csv.

    The arguments are as for `label_by_table`.

    Raises:
        DataError: If a table was rejected and no other table provides labels.
    """
    found: dict[str, Item] = {}
    refused: list[str] = []
    useless: list[str] = []
    disputed: dict[str, None] = {}
    for table in tables:
        notes = Oddities()
        rows = None
        is_table = table.lower().endswith((".csv", ".tsv", *SPREADSHEETS))  # other text may be anything
        try:
            rows, dialect = guess_rows(tree.read(table), table, notes)
            items = label_by_table(rows, pictures, table, notes, wanted, dialect, options)
        except DataError as error:
            if rows is not None or is_table:
                refused.append(str(error))
            continue
        if len({item.label for item in items}) > 1:  # a competition's sample submission has a single label
            odd.extend(notes)
            disputed |= {item.name: None for item in items if found.get(item.name, item).label != item.label}
            found = {item.name: item for item in items} | found
        elif is_table:
            what = f"has one class, {items[0].label}" if items else "names hardly any of the pictures"
            useless.append(f"{table} {what if rows[1:] else 'has no rows'}")
    if refused and not found:
        raise DataError(refused[0])
    odd.add("tables that are not used", *(refused if found else useless))
    odd.add("pictures that have another class in a second table, which is ignored", *disputed)
    return list(found.values())


class _Names:
    """Looks up pictures by full path, partial path or file name, with or without the suffix."""

    def __init__(self, pictures: Sequence[str], *, whole_paths: bool = False) -> None:
        self._whole_paths = whole_paths
        self._by_end: dict[str, str | None] = {}  # None marks an ambiguous path suffix
        self._by_number: dict[int, str | None] = {}  # 7 for 0007.jpg, since spreadsheets drop leading zeros
        for picture in pictures:
            for end in _ends(picture.casefold()):
                for spelling in (end, str(PurePosixPath(end).with_suffix(""))):
                    self._by_end[spelling] = picture if self._by_end.get(spelling, picture) == picture else None
            if (stem := PurePosixPath(picture).stem).isdecimal() and len(stem) < DIGITS_MAX:
                number = int(stem)
                self._by_number[number] = picture if self._by_number.get(number, picture) == picture else None

    def is_ambiguous(self, cell: str) -> bool:
        """Return whether `find` fails because several pictures have this name."""
        name = cell.casefold().replace("\\", "/")
        return name in self._by_end and self._by_end[name] is None

    def find(self, cell: str) -> str | None:
        text = cell.casefold().replace("\\", "/").removeprefix("file://")
        if not text or len(text) > 4096:
            return None
        ends = _ends(text) if is_picture(text) and not self._whole_paths else [text.removeprefix("./")]
        found = next(filter(None, map(self._by_end.get, ends)), None)
        if found is None and (digits := text.removesuffix(".0")).isdecimal() and len(digits) < DIGITS_MAX:
            return self._by_number.get(int(digits))
        return found


def _ends(path: str) -> Iterator[str]:
    """Yield the suffixes of a path: a/b/c.jpg, b/c.jpg, c.jpg."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return ("/".join(parts[first:]) for first in range(len(parts)))
