"""Labels picture files from a table, such as a CSV or JSON file, that lists their names.

The result is one `Item` (name, label, split, group) per picture. A column's title is its name in the header.
"""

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
    SPLIT_TITLES,
    UNLABELLED,
    declared_labels,
    label_column,
    normalise_title,
    unify_label_spellings,
)
from gossip.data.sources.other_tasks import (
    CAPTIONS,
    IMAGE_TO_IMAGE,
    MULTI_LABEL,
    are_sentences,
    check_labels,
    other_task_error,
)
from gossip.data.sources.parts import HELD_OUT_BY_SPLIT, is_held_out_path
from gossip.data.sources.picture_files import is_picture
from gossip.data.sources.schema import Dialect, Field, ReadOptions, Role, Schema
from gossip.data.sources.schema_inference import resolve_group_option
from gossip.data.sources.source import DIGITS_MAX, DataDiagnostics, Item
from gossip.data.sources.split_flags import held_out_by_cell, is_flag_column
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.table import unique_titles
from gossip.data.sources.text_table import Rows, guess_rows
from gossip.data.sources.trees import Tree
from gossip.errors import DataError

# A column lists the files if this fraction of its cells name a picture, or if it names this fraction of the pictures.
MATCHED_SHARE_MIN = 0.5
FILE_WORDS = {"file", "filename", "image", "img", "picture", "pic", "photo", "scan", "path"}
SAMPLED_ROWS = 1_000  # rows that are checked for picture names
EVIDENCE_MIN = 10  # with fewer pictures, any numeric column could match their names by chance


def label_by_table(
    rows: Rows,
    pictures: Sequence[str],
    table: str,
    diagnostics: DataDiagnostics,
    label_option: str,
    dialect: Dialect,
    options: ReadOptions,
) -> list[Item]:
    """Label pictures from a table that lists their file names.

    Names are looked up in the table's folder first, then in its split (train or test), then everywhere, because
    train.csv and test.csv may both list 1.jpg.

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
    is_held_out = is_held_out_path(table)
    folder = table.rpartition("/")[0]
    in_same_folder = [name for name in pictures if name.startswith(f"{folder}/")] if folder else []
    in_same_split = (
        [name for name in pictures if is_held_out_path(name) is is_held_out] if is_held_out is not None else []
    )
    attempts = (
        _label_candidate_pictures(rows, candidates, table, diagnostics, label_option, dialect, options)
        for candidates in (in_same_folder, in_same_split, pictures)
        if candidates
    )
    items: list[Item] = next(filter(None, attempts), [])
    return [item if item.is_held_out is not None else item._replace(is_held_out=is_held_out) for item in items]


def has_picture_column(rows: Sequence[Sequence[str]], pictures: Sequence[str]) -> bool:
    """Return whether a column refers to pictures, possibly without a suffix, such as S1004 for S1004.png.

    Integers are ambiguous, so they only count if the column's header has a word such as "file" or "image".
    """
    find = cache(_PictureIndex(pictures).find)
    for cells in zip(*rows, strict=True) if pictures else ():
        distinct_cells = {*cells[:SAMPLED_ROWS]}
        # Skip columns with few distinct values. The labels "ill" and "well" could match ill.jpg and well.jpg.
        if EVIDENCE_MIN * len(distinct_cells) < len(cells[:SAMPLED_ROWS]):
            continue
        matches = {cell for cell in distinct_cells if find(cell)}
        has_file_header = not FILE_WORDS.isdisjoint(re.findall(r"[a-z]+", cells[0].casefold()))
        if len(matches) > MATCHED_SHARE_MIN * len(distinct_cells) and (
            has_file_header or not all(map(str.isdecimal, matches))
        ):
            return True
    return False


def _label_candidate_pictures(
    rows: Rows,
    pictures: Sequence[str],
    table: str,
    diagnostics: DataDiagnostics,
    label_option: str,
    dialect: Dialect,
    options: ReadOptions,
) -> list[Item]:
    find = cache(_PictureIndex(pictures).find)
    matches = [[find(row[column]) for row in rows] for column in range(len(rows[0]))]
    # Count distinct pictures, because a numeric column with many zeros would match 0.jpg in many rows.
    counts = [len({*names} - {None}) for names in matches]
    column = max(range(len(counts)), key=counts.__getitem__)
    listed_count = len({row[column] for row in rows}) - 1  # without the header
    # The table may list more pictures than exist on disk, or fewer, so compare with the smaller of the two counts.
    if counts[column] < max(1, MATCHED_SHARE_MIN * min(listed_count, max(len(pictures), EVIDENCE_MIN))):
        return []
    headers, first_body_row = _find_header(rows, matches[column], column)
    body = rows[first_body_row:]
    row_pictures = matches[column][first_body_row:]
    missing = [row[column] for row, name in zip(body, row_pictures, strict=True) if name is None and row[column]]
    diagnostics.add(f"files that {table} names and that are not there, left out", *missing)
    titles = unique_titles(headers)
    columns = dict(zip(titles, map(TableColumn, zip(*body, strict=True)), strict=True))
    flags = _flag_column(columns, column, label_column(headers, label_option, table))
    cells, label_index = _labels(headers, body, {column, flags}, table, label_option, diagnostics)
    labels = unify_label_spellings(cells, table, diagnostics)
    label = "" if label_index is None else titles[label_index]
    split = next((title for title in titles if normalise_title(title) in SPLIT_TITLES), "")
    names_parts = split and any(cell.casefold() in HELD_OUT_BY_SPLIT for cell in columns[split].counts)
    if flags is not None and not names_parts:
        split = titles[flags]
    others = {title: cells for title, cells in columns.items() if title not in (titles[column], label, split)}
    group = resolve_group_option(options.group, titles, label, table) if options.group else guess_group(others, labels)
    roles: dict[str, Role] = {split: "split", group: "group", label: "label", titles[column]: "file"}
    fields = {title: Field(role=roles.get(title, "ignore")) for title in titles}
    schema = Schema(dialect=replace(dialect, header=any(headers)), columns=fields)
    labels = ["" if text.casefold() in UNLABELLED else text for text in labels]
    items = _items_by_picture(row_pictures, labels, columns, schema, diagnostics)
    if not items:
        raise DataError(f"{table}: names pictures, but its column of labels is empty")
    multi_label_names = [name for name, rows_of_name in items.items() if len({item.label for item in rows_of_name}) > 1]
    if len(multi_label_names) * 2 > len(items):
        evidence = f"{table}: names several classes for most pictures, such as {multi_label_names[0]}"
        raise other_task_error(evidence, CAPTIONS if are_sentences(set(labels)) else MULTI_LABEL)
    diagnostics.table_schema = schema
    return _single_label_items(items, table, diagnostics)


def label_by_schema(
    cells: Mapping[str, Cells],
    name: str,
    pictures: Sequence[str],
    schema: Schema,
    diagnostics: DataDiagnostics,
    *,
    is_private: bool,
) -> list[Item]:
    """Return an item for each row that names a picture and one of the schema's classes.

    With differential privacy (`is_private`), the entire path in a cell must match. Otherwise a new picture 7/left.jpg
    would also match every row whose own left.jpg is missing, so one picture could affect many samples.

    Raises:
        DataError: If a name fits several pictures.
    """
    columns = {title: TableColumn(column) for title, column in cells.items()}
    files = columns[schema.column_with("file")].text
    index = _PictureIndex(pictures, whole_paths=is_private)
    exact_paths = set(pictures)
    paths = (posixpath.join(posixpath.dirname(name), cell.replace("\\", "/")) for cell in files)
    row_pictures = [path if path in exact_paths else index.find(cell) for path, cell in zip(paths, files, strict=True)]
    absent = [cell for cell, picture in zip(files, row_pictures, strict=True) if cell and not picture]
    if ambiguous := next(filter(index.is_ambiguous, absent), ""):
        raise DataError(f"{name}: several pictures are called {ambiguous}; list their paths from the table's folder")
    diagnostics.add(f"files that {name} names and that are not there, left out", *absent)
    label = schema.column_with("label")
    diagnostics.classes_from = f"the column {label} of {name}, as the schema says"
    labels = declared_labels(columns[label].text, schema.classes)
    return _single_label_items(_items_by_picture(row_pictures, labels, columns, schema, diagnostics), name, diagnostics)


def _items_by_picture(
    pictures: Sequence[str | None],
    labels: Sequence[str],
    columns: Mapping[str, TableColumn],
    schema: Schema,
    diagnostics: DataDiagnostics,
) -> dict[str, set[Item]]:
    """Map each picture to the items from all rows that list it. Rows whose label is "" are skipped."""

    def cells(role: Role) -> Sequence[str]:
        title = schema.column_with(role)
        return columns[title].words(schema.columns[title]) if title else [""] * len(labels)

    items: dict[str, set[Item]] = {}
    meanings = held_out_by_cell(schema.column_with("split"))
    for name, label, part, group in zip(pictures, labels, cells("split"), group_ids(cells("group")), strict=True):
        if name and label:
            items.setdefault(name, set()).add(Item(name, label, meanings.get(part.casefold()), group))
    diagnostics.leave_out(
        "files without a label", *dict.fromkeys(name for name in pictures if name and name not in items)
    )
    return items


def _find_header(rows: Rows, row_pictures: Sequence[str | None], column: int) -> tuple[Sequence[str], int]:
    """Return the column names (all "" without a header) and the index of the row after the header.

    A caption or a row of units may be next to the header. So the header is taken to be the row that has a name such
    as "label", or else the row with the most filled cells.
    """
    begin = next(index for index, name in enumerate(row_pictures) if name is not None)
    above = [index for index in range(begin) if not is_picture(rows[index][column])]
    if not above:
        return [""] * len(rows[0]), 0
    best = max(
        above, key=lambda n: (any(normalise_title(cell) in LABEL_WORDS for cell in rows[n]), sum(map(bool, rows[n])))
    )
    return rows[best], best + 1


def _single_label_items(by_picture: dict[str, set[Item]], table: str, diagnostics: DataDiagnostics) -> list[Item]:
    """Return one item per picture and group. Pictures with conflicting labels are reported and left out."""
    items = []
    for name, rows in by_picture.items():
        for group in sorted({item.group for item in rows}):
            in_group = [item for item in rows if item.group == group]
            if len({item.label for item in in_group}) > 1:
                diagnostics.leave_out(f"pictures with several classes in {table}", name)
            else:
                items.append(min(in_group, key=str))
    return items


def _flag_column(columns: Mapping[str, TableColumn], file_column: int, label: int | None) -> int | None:
    """Return the index of a column such as is_valid, unless it has to be the label."""
    is_flag = [is_flag_column(title, column, label is not None) for title, column in columns.items()]
    indices = (index for index in range(len(columns)) if is_flag[index] and index not in (file_column, label))
    return next(indices, None) if len(columns) > 2 else None


def _labels(
    headers: Sequence[str],
    body: Rows,
    taken: set[int | None],
    table: str,
    label_option: str,
    diagnostics: DataDiagnostics,
) -> tuple[list[str], int | None]:
    """Return each row's label, and the index of the label column. The index is None for one-hot columns."""
    column = label_column(headers, label_option, table)
    if label_option:
        explanation = "as --label says"
    elif column is None:
        explanation = "the only column besides the file names"
    else:
        explanation = "because of its name"
    if column is None:
        others = [index for index in range(len(headers)) if index not in taken and any(row[index] for row in body)]
        if len(others) == 1:
            column = others[0]
            _refuse_unique_cells([row[column] for row in body], headers[column] or "its only other column", table)
        elif len(others) > 1 and all(row[n].removesuffix(".0") in ("0", "1") for row in body for n in others):
            diagnostics.classes_from = f"the columns of {table}, which has one column per class"
            return _decode_one_hot(headers, body, others, table), None
        else:
            names = ", ".join(headers[index] or f"column {index + 1}" for index in others) or "no other column"
            raise DataError(f"{table}: which column is the label? Say it with --label; it has {names}")
    diagnostics.classes_from = f"the column {headers[column] or column + 1} of {table}, {explanation}"
    return [row[column] for row in body], column


def _refuse_unique_cells(cells: Sequence[str], title: str, table: str) -> None:
    """Raise DataError if a column differs in most rows, and say which task it may be for."""
    if 2 * len(set(cells)) <= max(len(cells), EVIDENCE_MIN):
        return
    if all(map(is_picture, cells)):
        raise other_task_error(f"{table}: {title} names a second picture in each row", IMAGE_TO_IMAGE)
    evidence = f"{table}: {title} differs in most rows"
    if are_sentences(cells):
        raise other_task_error(evidence, CAPTIONS)
    check_labels(cells, table, DataDiagnostics(), title=title)
    raise DataError(f"{evidence}, as captions do; expected a column of classes")


def _decode_one_hot(headers: Sequence[str], body: Rows, columns: Sequence[int], table: str) -> list[str]:
    """Decode labels from one-hot columns."""
    marked = [[number for number in columns if row[number].startswith("1")] for row in body]
    if any(len(hot_columns) > 1 for hot_columns in marked):
        evidence = f"{table}: some rows have 1 in several columns"
        raise other_task_error(evidence, MULTI_LABEL, f"--label {headers[columns[0]] or columns[0] + 1} chooses one")
    return [headers[hot_columns[0]] if hot_columns else "" for hot_columns in marked]


def label_by_tables(
    tree: Tree,
    tables: Iterable[str],
    pictures: Sequence[str],
    diagnostics: DataDiagnostics,
    label_option: str,
    options: ReadOptions,
) -> list[Item]:
    """Merge the items of all tables that list pictures of two or more classes, such as train.csv and val.csv.

    The arguments are as for `label_by_table`.

    Raises:
        DataError: If a table was rejected and no other table provides labels.
    """
    item_by_name: dict[str, Item] = {}
    errors: list[str] = []
    unused_tables: list[str] = []
    conflicting_names: dict[str, None] = {}
    for table in tables:
        table_diagnostics = DataDiagnostics()
        rows = None
        is_table = table.lower().endswith((".csv", ".tsv", *SPREADSHEETS))  # .txt and .json may not be tables
        try:
            rows, dialect = guess_rows(tree.read(table), table, table_diagnostics)
            items = label_by_table(rows, pictures, table, table_diagnostics, label_option, dialect, options)
        except DataError as error:
            if rows is not None or is_table:
                errors.append(str(error))
            continue
        if len({item.label for item in items}) > 1:  # a competition's sample submission has a single label
            diagnostics.extend(table_diagnostics)
            conflicting_names |= {
                item.name: None for item in items if item_by_name.get(item.name, item).label != item.label
            }
            item_by_name = {item.name: item for item in items} | item_by_name
        elif is_table:
            problem = f"has one class, {items[0].label}" if items else "names hardly any of the pictures"
            unused_tables.append(f"{table} {problem if rows[1:] else 'has no rows'}")
    if errors and not item_by_name:
        raise DataError(errors[0])
    diagnostics.add("tables that are not used", *(errors if item_by_name else unused_tables))
    diagnostics.add("pictures that have another class in a second table, which is ignored", *conflicting_names)
    return list(item_by_name.values())


class _PictureIndex:
    """Looks up pictures by full path, partial path or file name, with or without the file extension.

    With `whole_paths`, leading folders are never dropped from the path that is looked up.
    """

    def __init__(self, pictures: Sequence[str], *, whole_paths: bool = False) -> None:
        self._whole_paths = whole_paths
        self._by_path_suffix: dict[str, str | None] = {}  # None marks an ambiguous path suffix
        self._by_number: dict[int, str | None] = {}  # 7 for 0007.jpg, since spreadsheets drop leading zeros
        for picture in pictures:
            for partial_path in _path_suffixes(picture.casefold()):
                for spelling in (partial_path, str(PurePosixPath(partial_path).with_suffix(""))):
                    self._by_path_suffix[spelling] = (
                        picture if self._by_path_suffix.get(spelling, picture) == picture else None
                    )
            if (stem := PurePosixPath(picture).stem).isdecimal() and len(stem) < DIGITS_MAX:
                number = int(stem)
                self._by_number[number] = picture if self._by_number.get(number, picture) == picture else None

    def is_ambiguous(self, cell: str) -> bool:
        """Return whether `find` fails because several pictures have this name."""
        name = cell.casefold().replace("\\", "/")
        digits = name.removesuffix(".0")
        if self._whole_paths and digits.isdecimal() and len(digits) < DIGITS_MAX and int(digits) in self._by_number:
            return True  # such as 7 for both 07.jpg and 007.jpg
        return name in self._by_path_suffix and self._by_path_suffix[name] is None

    def find(self, cell: str) -> str | None:
        text = cell.casefold().replace("\\", "/").removeprefix("file://")
        if not text or len(text) > 4096:
            return None
        partial_paths = (
            _path_suffixes(text) if is_picture(text) and not self._whole_paths else [text.removeprefix("./")]
        )
        picture = next(filter(None, map(self._by_path_suffix.get, partial_paths)), None)
        if picture is None and (digits := text.removesuffix(".0")).isdecimal() and len(digits) < DIGITS_MAX:
            return self._by_number.get(int(digits))
        return picture


def _path_suffixes(path: str) -> Iterator[str]:
    """Yield the suffixes of a path: a/b/c.jpg, b/c.jpg, c.jpg."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return ("/".join(parts[first:]) for first in range(len(parts)))
