"""Labels the pictures of a folder or an archive, and accounts for each of its files (`account.py`)."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path, PurePosixPath

from gossip.data.class_names import in_one_spelling, meant, same_class
from gossip.data.images import has_more_frames
from gossip.data.sources.account import some
from gossip.data.sources.copies import without_copies
from gossip.data.sources.from_folders import LEVELS, Folders
from gossip.data.sources.from_names import label_as_teachable, label_by_own_name
from gossip.data.sources.from_table import label_by_tables, tidy
from gossip.data.sources.parts import are_repeated
from gossip.data.sources.picture_files import MISSED
from gossip.data.sources.recognising import tables_by_content
from gossip.data.sources.source import Item, Oddities, Pictures, Source
from gossip.data.sources.text_table import SUFFIXES
from gossip.data.sources.trees import JoinedTree, Tree
from gossip.data.zips import is_hidden
from gossip.errors import DataError
from gossip.util.text import parse_json

HUGGING_FACE_TABLES = ("metadata.csv", "metadata.jsonl")  # beside the pictures, as its ImageFolder has it
LABEL_FILES = (".cls", ".json", ".txt")  # beside each picture, as WebDataset has it
BOX = re.compile(r"\d+( [\d.]+){4}")  # in such a file of YOLO
MASK = re.compile(r"(.+)[_.-](mask|seg|segmentation|gt|thumb|thumbnail)(_\d+)?\.\w+", re.IGNORECASE)
TABLES_MOST = 50  # that are opened, in a folder
WITH_FRAMES, OPENED_MOST = (".tif", ".tiff", ".gif", ".webp"), 200  # so many of these are checked for further frames
FILE_NAME = "filename"  # a value of --label
LOOSE = "pictures that lie in no class's folder"
UNNAMED = "pictures that no table names"
UNLABELLED = "pictures without a class"

Way = tuple[Callable[[Oddities], list[Item]], str]
"""A way of labelling pictures, and why those are left out to which it gives no label."""


def from_pictures(tree: Tree, path: Path, label: str, known: Sequence[str]) -> Source:
    """The pictures, labelled in the first way that gives two classes. Raises DataError.

    label: a table's column, "filename", or levels of folders as in "folder:2" and "folder:1+2"; "" to find out.
    known: classes that others have; then one class is enough.
    """
    refused: list[DataError] = []
    single: list[tuple[list[Item], Oddities, str]] = []
    notes = Oddities()
    for way, reason in _ways(tree, label, known):
        odd = Oddities()
        try:
            items = way(odd)
        except DataError as error:
            refused.append(error if reason == UNNAMED else DataError(f"{path}: {error}"))
            continue
        if len({item.label for item in items}) > 1:
            return source_of(tree, items, odd, path, reason, known)
        if items:
            single.append((items, odd, reason))
        elif reason == UNNAMED and not notes.lines():
            notes = odd
    if known:
        odd, paths = Oddities(), {name: tree.with_archive(name) for name in tree.pictures}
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
    items, odd, reason = single[0] if single else ([], notes, UNNAMED)
    return source_of(tree, items, odd, path, reason, known)


def _ways(tree: Tree, label: str, known: Sequence[str]) -> Iterator[Way]:
    """In the order in which they are tried."""
    pictures = tree.pictures
    names = {tree.with_archive(name): name for name in pictures}
    packed = {name: path for path, name in names.items()}
    # Archives with folders inside are read as if they were unpacked; the others count as folders.
    have_folders = any("/" in name for name in pictures)
    paths = {name: path if "/" not in name and have_folders else name for name, path in packed.items()}

    def by_name(label_them: Callable[..., list[Item]], **options: bool) -> Way:
        return lambda odd: [i._replace(name=names[i.name]) for i in label_them([*names], odd, **options)], UNLABELLED

    def by_tables(tables: list[str]) -> Way:
        return lambda odd: label_by_tables(tree, tables, pictures, odd, label), UNNAMED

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


def source_of(
    tree: Tree, items: list[Item], notes: Oddities, path: Path, reason: str, known: Sequence[str] = ()
) -> Source:
    """The source of labelled pictures, without copies. Raises DataError where too few classes remain.

    notes: made while they were labelled. reason: why the tree's other pictures are left out, unless the notes say.
    """
    odd, labelled = tree.survey(), {item.name for item in items}
    told = notes.take_left_out()  # one table may label what another one leaves out
    odd.extend(notes)
    for name in tree.pictures if items else ():
        if name not in labelled:
            odd.leave_out(told.get(name, reason), name)
    if reason == LOOSE:
        odd.add("folders without a picture that can be read, so not classes", *_empty_folders(tree, odd))
        if tables := [name for name in tree.names if name.lower().endswith(SUFFIXES[:2])]:
            odd.classes_from += f"; for those in {some(tables)}: --label COLUMN"
        items = _without_masks(items, odd)
        odd.classes_from += _hint_at_names(items)
    else:
        items = _with_splits(items, odd)
    if not known:
        _refuse_typing_errors(items, path)
    sizes = [tree.sizes[item.name] for item in items]
    kept = [items[at] for at in without_copies(items, sizes, lambda at: tree.read(items[at].name), odd)]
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
        with contextlib.suppress(DataError):  # named when it is decoded
            if has_more_frames(tree.read(name)):
                odd.add("files with several pages or frames, of which only the first is read", name)
    return Source(kept, Pictures(lambda number: tree.read(names[number]), names), odd)


def _without_masks(items: list[Item], odd: Oddities) -> list[Item]:
    """Leave out 7_mask.png where 7.jpg is beside it."""
    stems = {item.name.rpartition(".")[0] for item in items}
    masks = {item.name for item in items if (found := MASK.fullmatch(item.name)) and found[1] in stems}
    odd.leave_out("masks and thumbnails of other pictures", *sorted(masks))
    return [item for item in items if item.name not in masks]


def _hint_at_names(items: list[Item]) -> str:
    """Words for the account where the files' names give other classes than their folders, as in anna/cat_1.jpg."""
    folders, inside = {item.name: item.label for item in items}, dict[str, set[str]]()
    for item in (named := label_by_own_name([*folders], Oddities())):
        inside.setdefault(folders[item.name], set()).add(item.label)
    hint = f"; for those in the files' names ({some([item.label for item in named])}): --label {FILE_NAME}"
    return hint if are_repeated(inside.values()) and min(map(len, inside.values())) > 1 else ""


def _refuse_typing_errors(items: list[Item], path: Path) -> None:
    """A model gets no picture of test/lotsu right if it has learnt train/lotus."""
    trained, tested = ({item.label for item in items if bool(item.is_held_out) == part} for part in (False, True))
    for label, near in meant(sorted(tested - trained), sorted(trained - tested), {}).unsure.items():
        if near:
            raise DataError(
                f"{path}: {label} is only held out, and {near} is only trained on; if they are one class, give them "
                f"one name; otherwise add pictures of {label} to train on"
            )


def _with_splits(items: list[Item], odd: Oddities) -> list[Item]:
    """Items whose labels are not folders: held out as their folders say, with one name for a class in all splits."""
    if all(item.is_held_out is None for item in items):
        folders = Folders({item.name: item.name for item in items})
        items = [item._replace(is_held_out=folders.is_held_out(item.name)) for item in items]
    usual = in_one_spelling({i.label: None for i in items if bool(i.is_held_out) == part} for part in (False, True))
    odd.add("labels taken for the same class", *(f"{a} as {b}" for a, b in usual.items() if a != b))
    return [item._replace(label=usual[item.label]) for item in items]


def _empty_folders(tree: Tree, odd: Oddities) -> list[str]:
    """Those that hold nothing, or pictures of which none can be read, and that are not inside a class."""

    def above(names: Collection[str]) -> set[str]:
        folders = {name.rpartition("/")[0] for name in names}
        return {str(parent) for folder in folders for parent in PurePosixPath(folder, "file").parents}

    missed = above([name for reason in MISSED for name in odd.left_out.get(reason, ())])
    filled = above(tree.pictures)
    outer = above(filled)
    found = map(PurePosixPath, (missed | {*tree.folders} - above(tree.names)) - filled - {""})
    return sorted(str(folder) for folder in found if str(folder.parent) in outer and not is_hidden(folder.name))


def _tables(names: list[str], pictures: list[str]) -> list[str]:
    """The files that may be tables of labels; one beside each picture is none."""
    known = {*names}
    beside = {_neighbour(name, suffix, known) for name in pictures for suffix in LABEL_FILES}
    tables = [name for name in names if name.lower().endswith(SUFFIXES) and name not in beside]
    return sorted(tables, key=lambda name: not name.lower().endswith(SUFFIXES[:2]))[:TABLES_MOST]


def _label_by_neighbour(tree: Tree, key: str, odd: Oddities) -> list[Item]:
    """An item for each picture with a file of the same name beside it that holds its label; [] where most have none."""
    known, pictures = set(tree.names), tree.pictures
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
