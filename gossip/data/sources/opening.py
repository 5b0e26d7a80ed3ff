"""Recognises what somebody gives as data, and opens it."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path, PurePosixPath

from gossip.data.sources.arrays import from_cifar, from_idx, from_npz
from gossip.data.sources.from_names import label_by_folder, label_by_only_folder, label_by_own_name
from gossip.data.sources.from_table import SAMPLED, label_by_table, label_by_tables, names_pictures, tidy
from gossip.data.sources.numbers import from_columns, from_number_table
from gossip.data.sources.parts import are_numbered_parts
from gossip.data.sources.quick_table import BYTES_LEAST, read_columns
from gossip.data.sources.recognising import is_parquet, is_table, parquet_files, tables_by_content
from gossip.data.sources.source import Item, Oddities, Pictures, Source
from gossip.data.sources.spreadsheets import SUFFIXES as SPREADSHEETS
from gossip.data.sources.spreadsheets import about_sheets
from gossip.data.sources.text_table import SUFFIXES, read_rows, unpacked
from gossip.data.sources.trees import (
    ARCHIVE_SUFFIXES,
    FILES_MAX,
    PICTURE_SUFFIXES,
    FolderTree,
    Tree,
    is_picture,
    open_tree,
)
from gossip.errors import DataError
from gossip.util.text import parse_json

HUGGING_FACE_TABLES = ("metadata.csv", "metadata.jsonl")  # beside the pictures, as its ImageFolder has it
LABEL_FILES = (".cls", ".json", ".txt")  # beside each picture, as WebDataset has it
CIFAR_FILES = ("data_batch_1", "batches.meta", "test_batch", "meta", "train", "test")
IDX_FILE = "-ubyte"
UNREADABLE = {".heic", ".heif", ".cr2", ".nef", ".arw", ".dng", ".psd", ".svg", ".eps"}
EXPECTED = "expected pictures in a folder per class, called .jpg, .png or the like"
# What a folder without pictures holds, by the ends of its files' names -> what to do.
ADVICE = {
    tuple(UNREADABLE): "export them as JPEG",
    (*ARCHIVE_SUFFIXES, ".rar", ".7z", ".gz"): "unpack it first",
    (".parquet",): "unpack it first",
    (*SUFFIXES[:2], *SPREADSHEETS): "give the path of one table",
}
NAMED_WITHIN = 20  # rows in which a table of pictures names one
HEAD_BYTES = 1 << 16  # of a table, in which it does
PICTURE_NAME = re.compile(rb"\.(" + "|".join(sorted(end[1:] for end in PICTURE_SUFFIXES)).encode() + rb")\b", re.I)
AROUND_MOST = 20_000  # files around any other table, among which the pictures may be that it names without ".jpg"
TABLES_MOST = 50  # that are opened, in a folder
SHOWN = 3
READING = b"3"  # changes when the same data are read otherwise, so that what was prepared before is not used


def open_source(path: Path, label: str = "", classes: Sequence[str] = ()) -> Source:
    """The labelled data in a folder, an archive, a table or an array file. Raises DataError, one sentence.

    label: the table's column that has it, by heading or number; "" to find it. classes: that others have; then pictures
    of a single class are enough.
    """
    source = _open(path, label, classes)
    if not classes and source.label and len(source.classes) < 2:
        raise DataError(f"{path.name}: {source.label} is the same in all rows; expected two classes at least")
    return source


def _open(path: Path, label: str, classes: Sequence[str]) -> Source:
    if not path.exists():
        raise DataError(
            f"{path}: no such file or folder; expected pictures in a folder per class, or a table of labels"
        )
    if path.is_file() and path.suffix.lower() == ".npz":
        return from_npz(path.read_bytes(), path.name)
    if path.is_file() and is_parquet(path):
        from gossip.data.sources.parquet import from_parquet

        return from_parquet({path.name: path}, label)
    if is_table(path):
        return _from_table(path, label)
    return _from_tree(open_tree(path), path, label, classes)


def is_own_data(path: Path) -> bool:
    """Whether `open_source` may make something of a path, by its name, its kind and its first bytes."""
    path = path.expanduser()
    is_packed = path.is_file() and path.name.lower().endswith((*ARCHIVE_SUFFIXES, ".npz"))
    return path.is_dir() or is_packed or is_table(path)


def stamp(path: Path) -> bytes:
    """Differs where the data do: of the names, sizes and times of all files that `open_source` may read."""
    files = FolderTree(path).paths if path.is_dir() else {path.name: path}
    if is_table(path) and not is_parquet(path) and (tree := _around(path)):
        files |= {name: file for name, file in tree.paths.items() if is_picture(name)}
    told = hashlib.sha256(READING + os.fsencode(path.resolve()))
    for name, file in sorted(files.items()):
        with contextlib.suppress(OSError):
            status = file.stat()
            told.update(f"{name}\0{status.st_size}\0{status.st_mtime_ns}\n".encode(errors="surrogatepass"))
    return told.digest()


def _around(table: Path) -> FolderTree | None:
    """The files among which a table's pictures may be; None where these are too many, as in a home folder."""
    with table.open("rb") as file:
        begin = file.read(HEAD_BYTES).replace(b"\0", b"")
    try:
        return FolderTree(table.parent, FILES_MAX if PICTURE_NAME.search(begin) else AROUND_MOST)
    except DataError:
        return None


def _from_table(path: Path, label: str) -> Source:
    """A table that names pictures beside it, or one of numbers."""
    odd, data = Oddities(), unpacked(path.read_bytes(), path.name)
    tree = _around(path)
    pictures = [name for name in tree.names if is_picture(name)] if tree else []
    if len(data) >= BYTES_LEAST and (quick := read_columns(data)):
        heads, columns = quick
        words = [[head, *each[:SAMPLED]] for head, each in zip(heads, columns, strict=True) if isinstance(each, list)]
        if not _name_pictures([*zip(*words, strict=True)], pictures):
            del data, quick, words  # for the memory
            return from_columns(heads, columns, path.name, odd, label)
    rows = read_rows(data, path.name, odd, label)
    refused = DataError(f"{path}: names pictures that are not in its folder; put the table beside them")
    if not _name_pictures(rows, pictures):
        try:
            return from_number_table(rows, path.name, odd, label)
        except DataError as error:
            refused = DataError(f"{error}{about_sheets(path.name, odd)}")
    if tree and pictures and (items := label_by_table(rows, pictures, path.name, odd, label)):
        return _of_pictures(tree, items, odd, path)
    raise refused


def _name_pictures(rows: Sequence[Sequence[str]], pictures: list[str]) -> bool:
    """Whether a table names pictures; `pictures` are those around it."""
    return any(is_picture(cell) for row in rows[:NAMED_WITHIN] for cell in row) or names_pictures(rows, pictures)


def _from_tree(tree: Tree, path: Path, label: str, known: Sequence[str]) -> Source:
    odd, names = tree.odd, tree.names
    pictures = [name for name in names if is_picture(name)]
    bases = {name: PurePosixPath(name).name.lower() for name in names}
    others = [name for name in names if PurePosixPath(name).suffix.lower() in UNREADABLE]
    odd.add("pictures of kinds that cannot be read here, left out; export them as JPEG", *others)
    if not pictures:
        return _of_arrays(tree, path, bases, label)
    own = [name for name in names if bases[name] in HUGGING_FACE_TABLES]
    with contextlib.suppress(DataError):  # such a table may have captions: then the folders say more
        if own and (items := label_by_tables(tree, own, pictures, odd, label)):
            return _of_pictures(tree, items, odd, path)
    items = _label_by_neighbour(tree, pictures, label)
    items = items if len({item.label for item in items}) > 1 else label_by_folder(pictures, odd)
    classes = {item.label for item in items}
    if len(classes) > 1 and not label and not are_numbered_parts(classes):
        return _of_pictures(tree, items, odd, path)
    found = label_by_tables(tree, _tables(names, pictures), pictures, odd, label) or label_by_own_name(pictures, odd)
    if not found and len(classes) < 2:
        with contextlib.suppress(DataError):  # a list of the pictures, without labels
            found = label_by_tables(tree, tables_by_content(tree), pictures, odd, label)
    if known and len({item.label for item in found}) < 2:
        found = found or label_by_only_folder(pictures, path.resolve().name.partition(".")[0], known)
        return _source_of(tree, found, odd)
    return _of_pictures(tree, found or items, odd, path)


def _tables(names: list[str], pictures: list[str]) -> list[str]:
    """The files that may be tables of labels; one beside each picture is none."""
    known = {*names}
    beside = {_neighbour(name, suffix, known) for name in pictures for suffix in LABEL_FILES}
    tables = [name for name in names if name.lower().endswith(SUFFIXES) and name not in beside]
    return sorted(tables, key=lambda name: not name.lower().endswith(SUFFIXES[:2]))[:TABLES_MOST]


def _label_by_neighbour(tree: Tree, pictures: list[str], key: str) -> list[Item]:
    """An item for each picture with a file of the same name beside it that holds its label; [] where most have none."""
    known = set(tree.names)
    for suffix in LABEL_FILES:
        files = {name: _neighbour(name, suffix, known) for name in pictures}
        if sum(file in known for file in files.values()) * 2 < len(pictures):
            continue
        texts = {
            name: tree.read(file).decode(errors="replace").strip() for name, file in files.items() if file in known
        }
        if suffix == ".json":
            texts = {name: _label_in(text, key) for name, text in texts.items()}
        words = tidy(list(texts.values()))
        if all(words) and len(set(words)) * 2 <= len(words):
            return [Item(name, word) for name, word in zip(texts, words, strict=True)]
    return []


def _neighbour(name: str, suffix: str, known: Collection[str]) -> str:
    """The file that may hold a picture's label: 7.cls for 7.png and, where there is no 7.left.cls, for 7.left.png."""
    own = name.rpartition(".")[0] + suffix
    folder, slash, base = name.rpartition("/")
    return own if own in known else f"{folder}{slash}{base.partition('.')[0]}{suffix}"


def _label_in(text: str, key: str) -> str:
    try:
        found = parse_json(text)
    except ValueError:
        return ""
    if not isinstance(found, dict):
        return str(found)
    return str(next((found[name] for name in (key, "label", "cls", "class", "category") if name in found), ""))


def _of_arrays(tree: Tree, path: Path, bases: dict[str, str], label: str) -> Source:
    """What a folder or an archive without pictures may hold."""
    idx = [name for name, base in bases.items() if base.removesuffix(".gz").endswith(IDX_FILE)]
    if idx:
        return from_idx(tree, idx)
    if any(base in CIFAR_FILES[:3] for base in bases.values()) or {"meta", "train", "test"} <= {*bases.values()}:
        return from_cifar(tree, [name for name, base in bases.items() if base.startswith(CIFAR_FILES)])
    if isinstance(tree, FolderTree) and (files := parquet_files(tree)):
        from gossip.data.sources.parquet import from_parquet

        return from_parquet(files, label)
    single = [name for name in tree.names if name.lower().endswith((".npz", *SUFFIXES[:2], *SPREADSHEETS))]
    single = single or tables_by_content(tree)
    if len(single) == 1 and single[0].lower().endswith(".npz"):
        return from_npz(tree.read(single[0]), single[0])
    if len(single) == 1:
        odd = Oddities()
        return from_number_table(read_rows(tree.read(single[0]), single[0], odd, label), single[0], odd, label)
    if single and not any(name.lower().endswith(".npz") for name in single):
        first = "" if path.is_dir() else "unpack it, and "
        raise DataError(
            f"{path}: several tables, such as {', '.join(single[:SHOWN])}; {first}give the path of one table"
        )
    if not tree.names:
        raise DataError(f"{path}: nothing is in it; {EXPECTED}")
    shown = ", ".join(tree.names[:SHOWN])
    advice = next((words for ends, words in ADVICE.items() if any(b.endswith(ends) for b in bases.values())), EXPECTED)
    raise DataError(f"{path}: no pictures there, but {shown}; {advice}")


def _of_pictures(tree: Tree, items: list[Item], odd: Oddities, path: Path) -> Source:
    classes = {item.label for item in items}
    if len(classes) < 2:
        only = f"of one class, {next(iter(classes))}" if classes else "without a class"
        raise DataError(
            f"{path}: pictures {only}; expected a folder for each of two classes at least, or a table that names the "
            "files and their labels"
        )
    return _source_of(tree, items, odd)


def _source_of(tree: Tree, items: list[Item], odd: Oddities) -> Source:
    names = [item.name for item in items]
    return Source(items, Pictures(lambda number: tree.read(names[number]), names), odd)
