"""Labels the pictures of a folder or an archive, and accounts for each of its files (`account.py`)."""

from __future__ import annotations

import contextlib
import copy
import re
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path, PurePosixPath

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.class_names import in_one_spelling, meant, same_class
from gossip.data.images import has_more_frames
from gossip.data.sources.account import some
from gossip.data.sources.copies import without_copies
from gossip.data.sources.from_folders import LEVELS, Folders
from gossip.data.sources.from_names import label_as_teachable, label_by_own_name
from gossip.data.sources.from_table import label_by_schema, label_by_table, label_by_tables
from gossip.data.sources.groups import settle_groups
from gossip.data.sources.labels import tidy
from gossip.data.sources.parts import are_repeated
from gossip.data.sources.photo_schema import is_in_test_folder, label_by_layout, schema_of_photos
from gossip.data.sources.picture_files import MISSED
from gossip.data.sources.recognising import tables_by_content
from gossip.data.sources.schema import Field, PhotoLayout, ReadOptions, Schema
from gossip.data.sources.schema_inference import with_options
from gossip.data.sources.source import Item, Oddities, Pictures, Source, in_order
from gossip.data.sources.stability import refuse_unstable
from gossip.data.sources.table import columns_in_schema
from gossip.data.sources.text_table import SUFFIXES, guess_rows, read_table
from gossip.data.sources.trees import JoinedTree, Tree
from gossip.data.zips import is_hidden
from gossip.errors import DataError
from gossip.util.text import parse_json

HUGGING_FACE_TABLES = ("metadata.csv", "metadata.jsonl")  # beside the pictures, as its ImageFolder has it
LABEL_FILES = (".cls", ".json", ".txt")  # beside each picture, as WebDataset has it
BOX = re.compile(r"\d+( [\d.]+){4}")  # a bounding box in a YOLO label file
MASK = re.compile(r"(.+)[_.-](mask|seg|segmentation|gt|thumb|thumbnail)(_\d+)?\.\w+", re.IGNORECASE)
TABLES_MOST = 50  # candidate label tables that are opened per folder
WITH_FRAMES = (".tif", ".tiff", ".gif", ".webp")
OPENED_MOST = 200  # files that are checked for additional frames
FILE_NAME = "filename"  # a value of --label
LOOSE = "pictures that lie in no class's folder"
UNNAMED = "pictures that no table names"
UNLABELLED = "pictures without a class"
NOT_IN_SCHEMA = "pictures without a class that the schema lists"

Labelling = tuple[list[Item], Oddities, str]
"""The labelled pictures, notes on them, and the reason why the others are left out."""
Way = tuple[Callable[[Oddities], list[Item]], str]
"""A labelling function, and the reason to report for pictures that it does not label."""


class NoListedPicturesError(DataError):
    """No column of a table names the pictures around it."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path}: names pictures that are not in its folder; put the table beside them")


def from_pictures(tree: Tree, path: Path, label: str, options: ReadOptions, table: str = "") -> Source:
    """Label the pictures of a folder or archive, by the user's schema or else by guessing.

    Args:
        tree: The files.
        path: Their origin, for messages.
        label: A table's column, "filename", levels of folders as in "folder:2" and "folder:1+2", or "" to guess.
        options: With `known_classes`, pictures of a single class are enough.
        table: The file that lists the pictures, if the user has named one.

    Raises:
        DataError: If too few classes are found, or one private picture decides how the others are labelled.
    """
    if options.schema:
        items, notes, reason = _label_by_schema(tree, path, label, options, table)
    else:
        items, notes, reason = _guess_labels(tree, path, label, options, table)
        if options.is_private:
            _refuse_unstable_labels(tree, items, lambda subset: _guess_labels(subset, path, label, options, table)[0])
            options.on_guess(f"where the classes come from: {notes.classes_from}")
    return _source_of(tree, items, notes, path, reason, options)


def _label_by_schema(tree: Tree, path: Path, label: str, options: ReadOptions, table: str) -> Labelling:
    schema = options.schema
    assert schema is not None
    notes = Oddities()
    if schema.photos and not schema.columns:
        notes.classes_from = f"{schema.photos.label}, as the schema says"
        return label_by_layout(tree, tree.pictures, schema.photos, schema.classes), notes, NOT_IN_SCHEMA
    if not schema.column_with("file"):
        raise DataError(
            f'{path}: holds pictures, but no column of the schema has role = "file"; give the table\'s path'
        )
    schema = notes.table_schema = with_options(schema, path.name, label, options.group)
    items: list[Item] = []
    for name in [table] if table else _tables(tree.names, tree.pictures):
        try:
            rows = read_table(tree.read(name), name, notes, schema, is_private=options.is_private)
            cells = columns_in_schema(rows, schema, name)
        except DataError as error:
            if table:
                raise
            notes.add("tables that are not used", str(error))
            continue
        listed = label_by_schema(cells, name, tree.pictures, schema, notes, is_private=options.is_private)
        if schema.photos and schema.photos.split:
            listed = [
                item._replace(is_held_out=is_in_test_folder([*item.name.split("/")[:-1], name])) for item in listed
            ]
        items += listed
    return items, notes, UNNAMED


def _refuse_unstable_labels(tree: Tree, items: list[Item], label_all: Callable[[Tree], list[Item]]) -> None:
    """Raise UnstableGuessError if the other pictures are labelled or split differently without a single one."""

    def guess(indices: NDArray[np.intp]) -> dict[str, object]:
        subset = copy.copy(tree)
        subset.pictures = [tree.pictures[index] for index in indices]
        try:
            labelled = label_all(subset)
        except DataError:
            return {}
        names = set(subset.pictures)
        return {
            "how the other photos are labelled": set(labelled) == {item for item in items if item.name in names},
            "whether there is a test part": len({bool(item.is_held_out) for item in labelled}) > 1,
        }

    refuse_unstable(guess, len(tree.pictures), tree.pictures.__getitem__)


def _guess_labels(tree: Tree, path: Path, label: str, options: ReadOptions, table: str) -> Labelling:
    if table:
        notes = Oddities()
        rows, dialect = guess_rows(tree.read(table), table, notes, label)
        items = label_by_table(rows, tree.pictures, table, notes, label, dialect, options)
        if not items:
            raise NoListedPicturesError(path)
        reason = UNNAMED
    else:
        items, notes, reason = _first_labelling(tree, path, label, options)
    return (items if reason == LOOSE else _with_splits(items, notes)), notes, reason


def _first_labelling(tree: Tree, path: Path, label: str, options: ReadOptions) -> Labelling:
    """Return the result of the first labelling strategy that finds two or more classes. Raises DataError."""
    known = options.known_classes
    refused: list[DataError] = []
    single: list[Labelling] = []
    notes = Oddities()
    for way, reason in _ways(tree, label, options):
        odd = Oddities()
        try:
            items = way(odd)
        except DataError as error:
            refused.append(error if reason == UNNAMED else DataError(f"{path}: {error}"))
            continue
        if len({item.label for item in items}) > 1:
            return items, odd, reason
        if items:
            single.append((items, odd, reason))
        elif reason == UNNAMED and not notes.lines():
            notes = odd
    if known:
        odd = Oddities()
        paths = {name: tree.with_archive(name) for name in tree.pictures}
        single.append((Folders(paths, known).label_as_known(path.resolve().name, odd), odd, LOOSE))
        matching = [each for each in single if any(same_class(name, known) for name in {i.label for i in each[0]})]
        single, refused = (matching, []) if matching else (single, refused)
    if refused:
        raise refused[-1]
    if label and not single:
        raise DataError(
            f"{path}: --label {label} gives the pictures no classes; expected a column of a table that names them, "
            f"a level of folders such as folder:2, or {FILE_NAME}"
        )
    return single[0] if single else ([], notes, UNNAMED)


def _ways(tree: Tree, label: str, options: ReadOptions) -> Iterator[Way]:
    """Yield the labelling strategies in order of preference."""
    pictures = tree.pictures
    known = options.known_classes
    names = {tree.with_archive(name): name for name in pictures}
    packed = {name: path for path, name in names.items()}
    # Archives with folders inside are read as if they were unpacked; the others count as folders.
    have_folders = any("/" in name for name in pictures)
    paths = {name: path if "/" not in name and have_folders else name for name, path in packed.items()}

    def by_name(label_them: Callable[..., list[Item]], **flags: bool) -> Way:
        return lambda odd: [i._replace(name=names[i.name]) for i in label_them([*names], odd, **flags)], UNLABELLED

    def by_tables(tables: list[str]) -> Way:
        return lambda odd: label_by_tables(tree, tables, pictures, odd, label, options), UNNAMED

    if LEVELS.fullmatch(label):
        yield partial(Folders(paths if have_folders else packed, known).label_at, label), LOOSE
        return
    if label == FILE_NAME:
        yield by_name(label_by_own_name, is_wanted=True)
        return
    yield by_tables([name for name in tree.names if name.rpartition("/")[2].lower() in HUGGING_FACE_TABLES])
    yield partial(_label_by_neighbour, tree, label), UNLABELLED
    tables = _tables(tree.names, pictures)
    if not label:
        yield by_name(label_as_teachable, is_packed="manifest.json" in tree.sizes)
        is_only_way = not tables and not label_by_own_name(pictures, Oddities())
        yield partial(Folders(paths, known).label, is_only_way=is_only_way), LOOSE
    yield by_tables(tables)
    if not label:
        yield by_name(label_by_own_name)
        if isinstance(tree, JoinedTree):
            yield Folders(packed, known).label, LOOSE
    yield by_tables([name for name in tables_by_content(tree) if not name.lower().endswith(SUFFIXES)])


def _source_of(tree: Tree, items: list[Item], notes: Oddities, path: Path, reason: str, options: ReadOptions) -> Source:
    """Build a source from labelled pictures, removing duplicates. Raises DataError if too few classes remain.

    `notes` holds the diagnostics from labelling. Unlabelled pictures are reported with `reason`, unless `notes` has
    a more specific one.
    """
    known = options.known_classes or options.schema
    odd = tree.survey()
    labelled = {item.name for item in items}
    told = notes.take_left_out()  # one table may label what another one leaves out
    odd.extend(notes)
    for name in tree.pictures if items else ():
        if name not in labelled:
            odd.leave_out(told.get(name, reason), name)
    if reason == LOOSE:
        odd.add("folders without a picture that can be read, so not classes", *_empty_folders(tree, odd))
        if tables := [name for name in tree.names if name.lower().endswith(SUFFIXES[:2])]:
            odd.classes_from += f"; for those in {some(tables)}: --label COLUMN"
        odd.classes_from += _hint_at_names(items)
    if reason in (LOOSE, NOT_IN_SCHEMA):
        items = _without_masks(items, odd, by_name_alone=options.is_private)
    schema = _schema_of(tree, items, notes.table_schema, options)
    items = settle_groups(items, notes.table_schema.column_with("group") if notes.table_schema else "", options, odd)
    if not known:
        _refuse_typing_errors(items, path)
    sizes = [tree.sizes[item.name] for item in items]
    kept = [items[at] for at in without_copies(items, sizes, lambda at: tree.read(items[at].name), odd, options)]
    classes = {item.label for item in kept}
    if len(classes) < (1 if known else 2):
        only = f"of one class, {min(classes)}" if classes else "without a class"
        found = odd.account(len(kept)).lines(odd.lines())[1:]
        raise DataError(
            f"{path}: pictures {only}; expected a folder for each of two classes at least, a table that names the "
            f"files and their labels, or names such as cat_1.jpg with --label {FILE_NAME}"
            + "".join(f"; {line}" for line in found)
        )
    odd.add("labels of which no picture is left", *sorted({item.label for item in items} - classes))
    names = [item.name for item in kept]
    for name in [name for name in names if name.lower().endswith(WITH_FRAMES)][:OPENED_MOST]:
        with contextlib.suppress(DataError):  # the error is reported when the file is decoded
            if has_more_frames(tree.read(name)):
                odd.add("files with several pages or frames, of which only the first is read", name)
    return Source(kept, Pictures(lambda number: tree.read(names[number]), names), odd, schema=schema)


def _schema_of(tree: Tree, items: list[Item], of_table: Schema | None, options: ReadOptions) -> Schema | None:
    if options.schema:
        return of_table or options.schema
    if of_table is None:
        return schema_of_photos(tree, items)
    has_split = len({bool(item.is_held_out) for item in items}) > 1
    columns = dict(of_table.columns)
    if (split := of_table.column_with("split")) and not has_split:
        columns[split] = Field(role="ignore")
    layout = PhotoLayout(split=True) if has_split and not split else None
    return replace(of_table, classes=in_order({item.label for item in items}), columns=columns, photos=layout)


def _without_masks(items: list[Item], odd: Oddities, *, by_name_alone: bool) -> list[Item]:
    """Leave out 7_mask.png if 7.jpg is beside it. With `by_name_alone`, no other picture affects that."""
    stems = {item.name.rpartition(".")[0] for item in items}
    masks = {
        item.name for item in items if (found := MASK.fullmatch(item.name)) and (by_name_alone or found[1] in stems)
    }
    odd.leave_out("masks and thumbnails of other pictures", *sorted(masks))
    return [item for item in items if item.name not in masks]


def _hint_at_names(items: list[Item]) -> str:
    """Suggest --label filename if the file names imply other classes than the folders, as in anna/cat_1.jpg."""
    folders = {item.name: item.label for item in items}
    inside: dict[str, set[str]] = {}
    named = label_by_own_name([*folders], Oddities())
    for item in named:
        inside.setdefault(folders[item.name], set()).add(item.label)
    hint = f"; for those in the files' names ({some([item.label for item in named])}): --label {FILE_NAME}"
    return hint if are_repeated(inside.values()) and min(map(len, inside.values())) > 1 else ""


def _refuse_typing_errors(items: list[Item], path: Path) -> None:
    """Raise DataError if a test class looks like a misspelt training class, such as test/lotsu for train/lotus."""
    trained, tested = ({item.label for item in items if bool(item.is_held_out) == part} for part in (False, True))
    for label, near in meant(sorted(tested - trained), sorted(trained - tested), {}).unsure.items():
        if near:
            raise DataError(
                f"{path}: {label} is only held out, and {near} is only trained on; if they are one class, give them "
                f"one name; otherwise add pictures of {label} to train on"
            )


def _with_splits(items: list[Item], odd: Oddities) -> list[Item]:
    """Assign splits from folder names if the items have none, and unify the class spellings across splits."""
    if all(item.is_held_out is None for item in items):
        folders = Folders({item.name: item.name for item in items})
        items = [item._replace(is_held_out=folders.is_held_out(item.name)) for item in items]
    usual = in_one_spelling({i.label: None for i in items if bool(i.is_held_out) == part} for part in (False, True))
    odd.add("labels taken for the same class", *(f"{a} as {b}" for a, b in usual.items() if a != b))
    return [item._replace(label=usual[item.label]) for item in items]


def _empty_folders(tree: Tree, odd: Oddities) -> list[str]:
    """Return the folders that are empty or hold only unreadable pictures, except subfolders of a class."""

    def above(names: Collection[str]) -> set[str]:
        folders = {name.rpartition("/")[0] for name in names}
        return {str(parent) for folder in folders for parent in PurePosixPath(folder, "file").parents}

    missed = above([name for reason in MISSED for name in odd.left_out.get(reason, ())])
    filled = above(tree.pictures)
    outer = above(filled)
    found = map(PurePosixPath, (missed | {*tree.folders} - above(tree.names)) - filled - {""})
    return sorted(str(folder) for folder in found if str(folder.parent) in outer and not is_hidden(folder.name))


def _tables(names: list[str], pictures: list[str]) -> list[str]:
    """Return the files that may be label tables, excluding per-picture sidecar files."""
    known = {*names}
    beside = {_neighbour(name, suffix, known) for name in pictures for suffix in LABEL_FILES}
    tables = [name for name in names if name.lower().endswith(SUFFIXES) and name not in beside]
    return sorted(tables, key=lambda name: not name.lower().endswith(SUFFIXES[:2]))[:TABLES_MOST]


def _label_by_neighbour(tree: Tree, key: str, odd: Oddities) -> list[Item]:
    """Label each picture from its sidecar file, such as 7.cls for 7.png. Returns [] if most have none."""
    known = set(tree.names)
    pictures = tree.pictures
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
        if all(words) and not any(map(BOX.match, words)) and len(set(words)) * 2 <= len(words):
            odd.classes_from = f"the {suffix} file beside each picture"
            return [Item(name, word) for name, word in zip(texts, words, strict=True)]
    return []


def _neighbour(name: str, suffix: str, known: Collection[str]) -> str:
    """Return a picture's sidecar file name: 7.cls for 7.png, and also for 7.left.png unless 7.left.cls exists."""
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
