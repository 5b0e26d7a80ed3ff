"""Detects the format of a user's data and opens them as a `Source`.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

import contextlib
import hashlib
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath

from gossip.data.sources.account import HIDDEN, format_count_line
from gossip.data.sources.arrays import from_cifar, from_idx, from_npz
from gossip.data.sources.from_pictures import NoListedPicturesError, from_pictures
from gossip.data.sources.from_table import has_picture_column
from gossip.data.sources.numbers import table_source
from gossip.data.sources.other_tasks import check_file_types
from gossip.data.sources.parquet import from_parquet
from gossip.data.sources.picture_files import ARCHIVE_SUFFIXES, PICTURE_SUFFIXES, UNREADABLE_PHOTO_REASONS, is_picture
from gossip.data.sources.recognising import (
    is_archive,
    is_parquet,
    is_table,
    may_be_table,
    parquet_files,
    tables_by_content,
)
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.data.sources.source import DataDiagnostics, Source
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.spreadsheets import sheet_choice_hint
from gossip.data.sources.stability import UnstableGuessError
from gossip.data.sources.text_table import SUFFIXES, decompress_table, guess_header, guess_rows, read_table
from gossip.data.sources.time_order import without_time_order
from gossip.data.sources.trees import FILES_MAX, FolderTree, Tree, open_tree
from gossip.errors import DataError
from gossip.util.text import normalised

CIFAR10_FILE = re.compile(r"data_batch_\d+|test_batch|batches\.meta")
CIFAR100_FILES = {"meta", "train", "test"}
IDX_SUFFIX = "-ubyte"
EXPECTED_PICTURES_TEXT = "expected pictures in a folder per class, called .jpg, .png or the like"
# Advice for a folder without pictures, by the suffixes of the files in it.
ADVICE_BY_SUFFIXES = {
    (*ARCHIVE_SUFFIXES, ".rar", ".7z", ".gz"): "unpack it first",
    (".parquet",): "unpack it first",
    (*SUFFIXES[:2], *SPREADSHEETS): "give the path of one table",  # SUFFIXES[:2] are .csv and .tsv
}
PICTURE_SEARCH_ROWS = 20  # leading rows of a table that are searched for picture names
HEAD_BYTES = 1 << 16  # leading bytes of a table that are searched for picture names
PICTURE_NAME = re.compile(rb"\.(" + "|".join(sorted(end[1:] for end in PICTURE_SUFFIXES)).encode() + rb")\b", re.I)
NEARBY_FILES_MAX = 20_000  # files to scan near a table that has no picture suffix such as ".jpg" in its cells
# A folder with a table may hold this many unreadable pictures, such as illustrations. With more, the table probably
# holds the pictures' labels, so the unreadable pictures are an error.
UNREADABLE_PICTURES_MAX = 10
EXAMPLES_SHOWN = 3
READER_VERSION = b"9"  # increase when the same data are read differently, to invalidate cached data sets


def open_source(path: Path, label: str = "", classes: Sequence[str] = (), options: ReadOptions = INFER) -> Source:
    """Open the labelled data in a folder, an archive, a table or an array file.

    Args:
        path: The data.
        label: A table's label column, by title or number, or a value for `from_pictures`; "" to find it.
        classes: The classes of an existing run or model. If they are given, data of a single class are accepted.
        options: The user's column settings (--schema), and the column of patient or object IDs (--group).

    Raises:
        DataError: If the data cannot be read.
        SpecError: If the schema cannot be read.
    """
    source = _open(path, label, replace(options, known_classes=tuple(classes)))
    refuse_unused_options(source, options, str(path))
    if not classes and not options.schema and source.label and len(source.classes) < 2:
        raise DataError(f"{path.name}: {source.label} is the same in all rows; expected two classes at least")
    return without_time_order(source) if options.is_private else source


def refuse_unused_options(source: Source, options: ReadOptions, name: str) -> None:
    """Raise DataError if a schema or group was given for data that cannot have one."""
    if options.schema and not source.schema:
        raise DataError(f"{name}: --schema describes tables and picture files, not arrays; leave it out")
    has_groups = any(item.group for item in source.items) or (source.schema and source.schema.column_with("group"))
    if options.has_explicit_group and not has_groups:
        raise DataError(
            f"--group {options.group}: the classes of {name} do not come from a table with that column; list the "
            "photos with their label and group in a CSV file beside them, and give that file"
        )


def _open(path: Path, label: str, options: ReadOptions) -> Source:
    if not path.exists():
        raise DataError(
            f"{path}: no such file or folder; expected pictures in a folder per class, or a table of labels"
        )
    if path.is_file() and path.suffix.lower() == ".npz":
        return from_npz(path.read_bytes(), path.name, are_classes_known=bool(options.known_classes))
    if path.is_file() and is_parquet(path):
        return from_parquet({path.name: path}, label, options)
    # With a schema, the rows do not decide whether a file is a table.
    if is_table(path) or (options.schema and options.schema.columns and path.is_file() and not is_archive(path)):
        return _from_table(path, label, options)
    tree = open_tree(path, with_archives=options.is_private)
    return (
        from_pictures(tree, path, label, options)
        if tree.pictures
        else _open_without_pictures(tree, path, label, options)
    )


def is_own_data(path: Path) -> bool:
    """Return whether a path looks like data for `open_source`, judging by its name, type and first bytes."""
    path = path.expanduser()
    is_packed = path.is_file() and path.name.lower().endswith((*ARCHIVE_SUFFIXES, ".npz"))
    return path.is_dir() or is_packed or is_table(path)


def source_fingerprint(path: Path) -> bytes:
    """Return a hash of the names, sizes and modification times of all files that `open_source` may read."""
    folder = FolderTree(path) if path.is_dir() else None
    files = folder.paths if folder else {path.name: path}
    if is_table(path) and not is_parquet(path) and (tree := _nearby_files(path)):
        files |= {name: file for name, file in tree.paths.items() if is_picture(name)}
    hasher = hashlib.sha256(READER_VERSION + os.fsencode(path.resolve()))
    hasher.update(ascii([name for name, reason in (folder.skipped if folder else ()) if reason != HIDDEN]).encode())
    for name, file in sorted(files.items()):
        with contextlib.suppress(OSError):
            status = file.stat()
            hasher.update(f"{name}\0{status.st_size}\0{status.st_mtime_ns}\n".encode(errors="surrogatepass"))
    return hasher.digest()


def _nearby_files(table: Path) -> FolderTree | None:
    """Return the files in and below a table's folder, or None if there are too many, as in a home folder."""
    with table.open("rb") as file:
        first_bytes = file.read(HEAD_BYTES).replace(b"\0", b"")
    try:
        return FolderTree(table.parent, FILES_MAX if PICTURE_NAME.search(first_bytes) else NEARBY_FILES_MAX)
    except DataError:
        return None


def _from_table(path: Path, label: str, options: ReadOptions) -> Source:
    """Open a table that holds either features, or the names and labels of pictures in its folder."""
    schema = options.schema
    table_name = normalised("NFC", path.name)
    if schema and schema.column_with("file"):
        return from_pictures(FolderTree(path.parent), path, label, options, table_name)
    diagnostics = DataDiagnostics()
    data = decompress_table(path.read_bytes(), path.name)
    if schema:
        return _from_table_content(data, path.name, label, options)
    tree = _nearby_files(path)
    pictures = [name for name in tree.names if is_picture(name)] if tree else []
    rows, dialect = guess_rows(data, path.name, diagnostics, label, options)
    cells = {cell.rpartition("/")[2] for row in rows[:PICTURE_SEARCH_ROWS] for cell in row}
    # Detecting pictures by content opens every file, so do that only if the table mentions a nearby file.
    if tree and any(name.rpartition("/")[2] in cells for name in tree.names):
        pictures = tree.pictures
    table_error: DataError = NoListedPicturesError(path)
    if not _lists_pictures(rows, pictures):
        table = guess_header(rows, dialect, label)
        del data, rows
        try:
            return table_source(table, path.name, diagnostics, label, options)
        except UnstableGuessError:
            raise
        except DataError as error:
            table_error = DataError(f"{error}{sheet_choice_hint(path.name, diagnostics)}")
    if tree and pictures and table_name in tree.sizes:
        with contextlib.suppress(NoListedPicturesError):
            return from_pictures(tree, path, label, options, table_name)
    raise table_error


def _from_table_content(data: bytes, name: str, label: str, options: ReadOptions) -> Source:
    diagnostics = DataDiagnostics()
    if options.schema:
        table = read_table(data, name, diagnostics, options.schema, is_private=options.is_private)
    else:
        table = guess_header(*guess_rows(data, name, diagnostics, label, options), label)
    return table_source(table, name, diagnostics, label, options)


def _lists_pictures(rows: Sequence[Sequence[str]], pictures: list[str]) -> bool:
    """Return whether a table lists picture files. `pictures` are the pictures in and below its folder."""
    return any(is_picture(cell) for row in rows[:PICTURE_SEARCH_ROWS] for cell in row) or has_picture_column(
        rows, pictures
    )


def _open_without_pictures(tree: Tree, path: Path, label: str, options: ReadOptions) -> Source:
    """Open a folder or archive without pictures as idx, CIFAR, Parquet or .npz files, or as a single table."""
    base_names = {name: PurePosixPath(name).name.lower() for name in tree.names}
    idx = [name for name, base in base_names.items() if base.removesuffix(".gz").endswith(IDX_SUFFIX)]
    if idx:
        return from_idx(tree, idx)
    if batches := [name for name, base in base_names.items() if CIFAR10_FILE.fullmatch(base)]:
        return from_cifar(tree, batches)
    if CIFAR100_FILES <= {*base_names.values()}:
        return from_cifar(tree, [name for name, base in base_names.items() if base in CIFAR100_FILES])
    if isinstance(tree, FolderTree) and (files := parquet_files(tree, is_private=options.is_private)):
        return from_parquet(files, label, options)
    data_files = [name for name in tree.names if name.lower().endswith((".npz", *SUFFIXES[:2], *SPREADSHEETS))]
    if options.is_private and options.schema:  # one row could change which files look like tables
        data_files = data_files or [*filter(may_be_table, tree.names)]
    data_files = data_files or tables_by_content(tree)
    unreadable = {
        reason: names for reason, names in tree.survey().left_out.items() if reason in UNREADABLE_PHOTO_REASONS
    }
    if sum(map(len, unreadable.values())) > (UNREADABLE_PICTURES_MAX if data_files else 0):
        details = "; ".join(format_count_line(reason, len(names), names) for reason, names in unreadable.items())
        raise DataError(f"{path}: no pictures there that can be read, but {details}")
    if len(data_files) == 1 and data_files[0].lower().endswith(".npz"):
        return from_npz(tree.read(data_files[0]), data_files[0], are_classes_known=bool(options.known_classes))
    if len(data_files) == 1:
        return _from_table_content(tree.read(data_files[0]), data_files[0], label, options)
    check_file_types(tree.names, data_files, str(path))
    if data_files and not any(name.lower().endswith(".npz") for name in data_files):
        unpack_advice = "" if path.is_dir() else "unpack it, and "
        raise DataError(
            f"{path}: several tables, such as {', '.join(data_files[:EXAMPLES_SHOWN])}; "
            f"{unpack_advice}give the path of one table"
        )
    if not tree.names:
        raise DataError(f"{path}: nothing is in it; {EXPECTED_PICTURES_TEXT}")
    examples = ", ".join(tree.names[:EXAMPLES_SHOWN])
    advice = next(
        (
            text
            for suffixes, text in ADVICE_BY_SUFFIXES.items()
            if any(b.endswith(suffixes) for b in base_names.values())
        ),
        EXPECTED_PICTURES_TEXT,
    )
    raise DataError(f"{path}: no pictures there, but {examples}; {advice}")
