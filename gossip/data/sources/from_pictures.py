"""Labels the pictures in a folder or archive, and records why each remaining file is left out.

Labels come from folder names, file names, a table, or a sidecar file next to each picture. The user may state which in
a schema file; otherwise each strategy is tried in turn. A `Source` is an opened data set: one `Item` (name, label,
split) per sample, and a reader for the samples.

"Private" data are trained on with differential privacy (the option --epsilon). For such data, no single picture may
decide how the other pictures are labelled.
"""

import contextlib
import copy
import re
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path, PurePosixPath

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.class_names import canonical_spellings, match_labels, same_class
from gossip.data.images import has_more_frames
from gossip.data.sources.account import format_examples
from gossip.data.sources.copies import deduplicate_pictures
from gossip.data.sources.from_folders import FOLDER_LEVELS_OPTION, Folders
from gossip.data.sources.from_names import label_by_file_name, label_teachable_machine
from gossip.data.sources.from_table import label_by_schema, label_by_table, label_by_tables
from gossip.data.sources.groups import resolve_group_splits
from gossip.data.sources.labels import normalise_integer_labels
from gossip.data.sources.other_tasks import OWN_LOOP, check_labels
from gossip.data.sources.parts import have_common_subfolders
from gossip.data.sources.photo_schema import infer_photo_schema, is_in_test_folder, label_by_layout
from gossip.data.sources.picture_files import UNREADABLE_PHOTO_REASONS
from gossip.data.sources.picture_tasks import check_boxes, check_class_folders, check_unlabelled_pictures
from gossip.data.sources.recognising import tables_by_content
from gossip.data.sources.schema import Field, PhotoLayout, ReadOptions, Schema
from gossip.data.sources.schema_inference import apply_label_and_group_options
from gossip.data.sources.source import DataDiagnostics, Item, Pictures, Source, natural_sorted
from gossip.data.sources.stability import refuse_unstable
from gossip.data.sources.table import columns_in_schema
from gossip.data.sources.text_table import SUFFIXES, guess_rows, read_table
from gossip.data.sources.trees import JoinedTree, Tree
from gossip.data.zips import is_hidden
from gossip.errors import DataError
from gossip.util.strict_json import parse_json

HUGGING_FACE_TABLES = ("metadata.csv", "metadata.jsonl")  # label tables of Hugging Face's ImageFolder format
SIDECAR_SUFFIXES = (".cls", ".json", ".txt")  # suffixes of per-picture sidecar files, as in WebDataset
BOX = re.compile(r"\d+( [\d.]+){4}")  # a bounding box in a YOLO label file
MASK = re.compile(r"(.+)[_.-](mask|seg|segmentation|gt|thumb|thumbnail)(_\d+)?\.\w+", re.IGNORECASE)
TABLES_MAX = 50  # candidate label tables that are opened per folder
MULTI_FRAME_SUFFIXES = (".tif", ".tiff", ".gif", ".webp")
FRAME_CHECKS_MAX = 200  # files that are checked for additional frames
FILE_NAME = "filename"  # a value of --label
# The reasons for leaving a picture out, as they are shown to the user.
NOT_IN_CLASS_FOLDER = "pictures outside the class folders"
NOT_IN_TABLE = "pictures that no table names"
UNLABELLED = "pictures without a class"
NOT_IN_SCHEMA = "pictures without a class that the schema lists"

Labelling = tuple[list[Item], DataDiagnostics, str]
"""The labelled pictures, their diagnostics, and the reason why the others are left out."""
Strategy = tuple[Callable[[DataDiagnostics], list[Item]], str]
"""A labelling function, and the reason to report for pictures that it does not label."""


class NoListedPicturesError(DataError):
    """Raised when no column of a table matches the pictures in its folder."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path}: names pictures that are not in its folder; put the table beside them")


def from_pictures(tree: Tree, path: Path, label: str, options: ReadOptions, table: str = "") -> Source:
    """Label the pictures of a folder or archive, by the user's schema or else by guessing.

    Args:
        tree: The files.
        path: Their origin, for messages.
        label: A table's column, "filename", levels of folders as in "folder:2" and "folder:1+2", or "" to guess.
        options: The schema, grouping and privacy settings. With `known_classes`, pictures of one class are enough.
        table: The file that lists the pictures, if the user has named one.

    Raises:
        DataError: If too few classes are found, or one private picture decides how the others are labelled.
    """
    if options.schema:
        items, labelling_report, reason = _label_by_schema(tree, path, label, options, table)
    else:
        items, labelling_report, reason = _guess_classes(tree, path, label, options, table)
        if options.is_private:
            _refuse_unstable_labels(
                tree, items, lambda subset: _guess_labels(subset, path, label, options, table)[0], options
            )
            options.on_guess(f"where the classes come from: {labelling_report.classes_from}")
    return _build_source(tree, items, labelling_report, path, reason, options)


def _label_by_schema(tree: Tree, path: Path, label: str, options: ReadOptions, table: str) -> Labelling:
    schema = options.schema
    assert schema is not None
    labelling_report = DataDiagnostics()
    if schema.photos and not schema.columns:
        labelling_report.classes_from = f"{schema.photos.label}, as the schema says"
        return label_by_layout(tree, tree.pictures, schema.photos, schema.classes), labelling_report, NOT_IN_SCHEMA
    if not schema.column_with("file"):
        raise DataError(
            f'{path}: holds pictures, but no column of the schema has role = "file"; give the table\'s path'
        )
    schema = labelling_report.table_schema = apply_label_and_group_options(schema, path.name, label, options.group)
    items: list[Item] = []
    candidates = _label_table_candidates(tree.names, tree.pictures)
    # A private picture called labels.jpg must not turn labels.json into its sidecar file.
    tried = [name for name in tree.names if name.lower().endswith(SUFFIXES)] if options.is_private else candidates
    for name in [table] if table else tried:
        try:
            rows = read_table(tree.read(name), name, labelling_report, schema, is_private=options.is_private)
            cells = columns_in_schema(rows, schema, name)
        except DataError as error:
            if table:
                raise
            if name in candidates:
                labelling_report.add("tables that are not used", str(error))
            continue
        table_items = label_by_schema(
            cells, name, tree.pictures, schema, labelling_report, is_private=options.is_private
        )
        if schema.photos and schema.photos.split:
            table_items = [
                item._replace(is_held_out=is_in_test_folder([*item.name.split("/")[:-1], name])) for item in table_items
            ]
        items += table_items
    return items, labelling_report, NOT_IN_TABLE


def _refuse_unstable_labels(
    tree: Tree, items: list[Item], label_all: Callable[[Tree], list[Item]], options: ReadOptions
) -> None:
    """Raise UnstableGuessError if removing one picture or group changes how the others are labelled or split."""
    groups = {item.name: f"{options.group} {item.group}" for item in items if item.group and options.has_explicit_group}
    units = [*dict.fromkeys(groups.get(name, name) for name in tree.pictures)]

    def guess(indices: NDArray[np.intp]) -> dict[str, object]:
        subset = copy.copy(tree)
        kept = {units[index] for index in indices}
        subset.pictures = [name for name in tree.pictures if groups.get(name, name) in kept]
        try:
            labelled = label_all(subset)
        except DataError:
            return {}
        names = set(subset.pictures)
        return {
            "how the other photos are labelled": set(labelled) == {item for item in items if item.name in names},
            "whether there is a test part": len({bool(item.is_held_out) for item in labelled}) > 1,
        }

    refuse_unstable(guess, len(units), units.__getitem__)


def _guess_classes(tree: Tree, path: Path, label: str, options: ReadOptions, table: str) -> Labelling:
    """Guess the labels. Raises DataError if they are not classes, or the pictures are laid out for another task."""
    try:
        items, labelling_report, reason = _guess_labels(tree, path, label, options, table)
    except NoListedPicturesError:
        raise
    except DataError:
        if not label:
            if_mistaken = f"If they have classes, say where with --label: a column, folder:N or {FILE_NAME}"
            check_unlabelled_pictures(tree, str(path), if_mistaken)
        raise
    labels = [item.label for item in items]
    if len(set(labels)) < (1 if options.known_classes else 2):
        check_unlabelled_pictures(tree, str(path))
    elif not options.known_classes:
        are_folders = reason == NOT_IN_CLASS_FOLDER
        if are_folders and not label:
            check_class_folders(tree, items, str(path))
        is_table_guessed = reason == NOT_IN_TABLE and not (table or label)
        check_boxes(tree, str(path), labelling_report, is_table_guessed=is_table_guessed)
        title = labelling_report.table_schema.column_with("label") if labelling_report.table_schema else ""
        check_labels(labels, str(path), labelling_report, title=title, are_called_classes=are_folders)
    return items, labelling_report, reason


def _guess_labels(tree: Tree, path: Path, label: str, options: ReadOptions, table: str) -> Labelling:
    if table:
        labelling_report = DataDiagnostics()
        rows, dialect = guess_rows(tree.read(table), table, labelling_report, label, options)
        items = label_by_table(rows, tree.pictures, table, labelling_report, label, dialect, options)
        if not items:
            raise NoListedPicturesError(path)
        reason = NOT_IN_TABLE
    else:
        items, labelling_report, reason = _first_labelling(tree, path, label, options)
    if reason != NOT_IN_CLASS_FOLDER:
        items = _with_splits(items, labelling_report)
    return items, labelling_report, reason


def _first_labelling(tree: Tree, path: Path, label: str, options: ReadOptions) -> Labelling:
    """Return the result of the first labelling strategy that finds two or more classes. Raises DataError."""
    known_classes = options.known_classes
    errors: list[DataError] = []
    single_class_results: list[Labelling] = []
    labelling_report = DataDiagnostics()
    for strategy, reason in _strategies(tree, label, options):
        diagnostics = DataDiagnostics()
        try:
            items = strategy(diagnostics)
        except DataError as error:
            errors.append(error if reason == NOT_IN_TABLE else DataError(f"{path}: {error}"))
            continue
        if len({item.label for item in items}) > 1:
            return items, diagnostics, reason
        if items:
            single_class_results.append((items, diagnostics, reason))
        elif reason == NOT_IN_TABLE and not labelling_report.lines():
            labelling_report = diagnostics
    if known_classes:
        diagnostics = DataDiagnostics()
        paths = {name: tree.path_including_archive(name) for name in tree.pictures}
        items = Folders(paths, known_classes).label_as_known(path.resolve().name, diagnostics)
        single_class_results.append((items, diagnostics, NOT_IN_CLASS_FOLDER))
        matching = [
            result
            for result in single_class_results
            if any(same_class(name, known_classes) for name in {i.label for i in result[0]})
        ]
        if matching:
            single_class_results = matching
            errors = []
    if errors:
        raise errors[-1]
    if label and not single_class_results:
        raise DataError(
            f"{path}: --label {label} gives the pictures no classes; expected a column of a table that names them, "
            f"a level of folders such as folder:2, or {FILE_NAME}"
        )
    return single_class_results[0] if single_class_results else ([], labelling_report, NOT_IN_TABLE)


def _strategies(tree: Tree, label: str, options: ReadOptions) -> Iterator[Strategy]:
    """Yield the labelling strategies in order of preference."""
    pictures = tree.pictures
    known_classes = options.known_classes
    names = {tree.path_including_archive(name): name for name in pictures}
    archive_paths = {name: path for path, name in names.items()}
    # An archive that contains folders is read as if it were unpacked. An archive without folders counts as one folder.
    have_folders = any("/" in name for name in pictures)
    paths = {name: path if "/" not in name and have_folders else name for name, path in archive_paths.items()}

    def by_name(labeller: Callable[..., list[Item]], **flags: bool) -> Strategy:
        def label_all(diagnostics: DataDiagnostics) -> list[Item]:
            return [item._replace(name=names[item.name]) for item in labeller([*names], diagnostics, **flags)]

        return label_all, UNLABELLED

    def by_tables(tables: list[str]) -> Strategy:
        return lambda diagnostics: label_by_tables(tree, tables, pictures, diagnostics, label, options), NOT_IN_TABLE

    if FOLDER_LEVELS_OPTION.fullmatch(label):
        yield (
            partial(Folders(paths if have_folders else archive_paths, known_classes).label_at, label),
            NOT_IN_CLASS_FOLDER,
        )
        return
    if label == FILE_NAME:
        yield by_name(label_by_file_name, is_requested=True)
        return
    yield by_tables([name for name in tree.names if name.rpartition("/")[2].lower() in HUGGING_FACE_TABLES])
    yield partial(_label_by_sidecar, tree, label), UNLABELLED
    tables = _label_table_candidates(tree.names, pictures)
    if not label:
        yield by_name(label_teachable_machine, is_project_archive="manifest.json" in tree.sizes)
        is_last_resort = not tables and not label_by_file_name(pictures, DataDiagnostics())
        yield partial(Folders(paths, known_classes).label, is_last_resort=is_last_resort), NOT_IN_CLASS_FOLDER
    yield by_tables(tables)
    if not label:
        yield by_name(label_by_file_name)
        if isinstance(tree, JoinedTree):
            yield Folders(archive_paths, known_classes).label, NOT_IN_CLASS_FOLDER
    yield by_tables([name for name in tables_by_content(tree) if not name.lower().endswith(SUFFIXES)])


def _build_source(
    tree: Tree, items: list[Item], labelling_report: DataDiagnostics, path: Path, reason: str, options: ReadOptions
) -> Source:
    """Build a source from labelled pictures, removing duplicates. Raises DataError if too few classes remain.

    Unlabelled pictures are reported with `reason`, unless `labelling_report` has a more specific one.
    """
    has_known_classes = options.known_classes or options.schema
    diagnostics = tree.survey()
    labelled = {item.name for item in items}
    reason_by_name = labelling_report.take_left_out()  # a picture that one table skips may be labelled by another
    diagnostics.extend(labelling_report)
    for name in tree.pictures if items else ():
        if name not in labelled:
            diagnostics.leave_out(reason_by_name.get(name, reason), name)
    if reason == NOT_IN_CLASS_FOLDER:
        diagnostics.add(
            "folders without a picture that can be read, so not classes", *_empty_folders(tree, diagnostics)
        )
        if tables := [name for name in tree.names if name.lower().endswith(SUFFIXES[:2])]:  # .csv and .tsv
            diagnostics.classes_from += f"; to use the classes in {format_examples(tables)}: --label COLUMN"
        diagnostics.classes_from += _file_name_hint(items)
    if reason in (NOT_IN_CLASS_FOLDER, NOT_IN_SCHEMA):
        items = _without_masks(items, diagnostics, even_without_original=options.is_private)
    schema = _build_schema(tree, items, labelling_report.table_schema, options)
    group_column = labelling_report.table_schema.column_with("group") if labelling_report.table_schema else ""
    items = resolve_group_splits(items, group_column, options, diagnostics)
    if not has_known_classes:
        _refuse_misspelt_classes(items, path)
    sizes = [tree.sizes[item.name] for item in items]
    indices = deduplicate_pictures(items, sizes, lambda index: tree.read(items[index].name), diagnostics, options)
    unique_items = [items[index] for index in indices]
    classes = {item.label for item in unique_items}
    if len(classes) < (1 if has_known_classes else 2):
        problem = f"of one class, {min(classes)}" if classes else "without a class"
        # The summary's first line, which only counts the files, is omitted.
        report_lines = diagnostics.file_summary(len(unique_items)).lines(diagnostics.lines())[1:]
        raise DataError(
            f"{path}: pictures {problem}; expected a folder for each of two classes at least, a table that names the "
            f"files and their labels, or names such as cat_1.jpg with --label {FILE_NAME}"
            + "".join(f"; {line}" for line in report_lines)
            + ("" if classes else f". To learn without labels, {OWN_LOOP}")
        )
    diagnostics.add("labels with no remaining pictures", *sorted({item.label for item in items} - classes))
    names = [item.name for item in unique_items]
    for name in [name for name in names if name.lower().endswith(MULTI_FRAME_SUFFIXES)][:FRAME_CHECKS_MAX]:
        with contextlib.suppress(DataError):  # the error is reported when the file is decoded
            if has_more_frames(tree.read(name)):
                diagnostics.add("files with several pages or frames, of which only the first is read", name)
    return Source(unique_items, Pictures(lambda number: tree.read(names[number]), names), diagnostics, schema=schema)


def _build_schema(tree: Tree, items: list[Item], table_schema: Schema | None, options: ReadOptions) -> Schema | None:
    if options.schema:
        return table_schema or options.schema
    if table_schema is None:
        return infer_photo_schema(tree, items)
    has_split = len({bool(item.is_held_out) for item in items}) > 1
    columns = dict(table_schema.columns)
    if (split := table_schema.column_with("split")) and not has_split:
        columns[split] = Field(role="ignore")
    layout = PhotoLayout(split=True) if has_split and not split else None
    return replace(table_schema, classes=natural_sorted({item.label for item in items}), columns=columns, photos=layout)


def _without_masks(items: list[Item], diagnostics: DataDiagnostics, *, even_without_original: bool) -> list[Item]:
    """Drop files such as 7_mask.png if 7.jpg is in the same folder, or always with `even_without_original`."""
    stems = {item.name.rpartition(".")[0] for item in items}
    masks = {
        item.name
        for item in items
        if (match := MASK.fullmatch(item.name)) and (even_without_original or match[1] in stems)
    }
    diagnostics.leave_out("masks and thumbnails of other pictures", *sorted(masks))
    return [item for item in items if item.name not in masks]


def _file_name_hint(items: list[Item]) -> str:
    """Suggest --label filename if the file names imply other classes than the folders, as in anna/cat_1.jpg."""
    folders = {item.name: item.label for item in items}
    labels_by_folder: dict[str, set[str]] = {}
    named_items = label_by_file_name([*folders], DataDiagnostics())
    for item in named_items:
        labels_by_folder.setdefault(folders[item.name], set()).add(item.label)
    examples = format_examples([item.label for item in named_items])
    hint = f"; to use the classes in the files' names ({examples}): --label {FILE_NAME}"
    return (
        hint
        if have_common_subfolders(labels_by_folder.values()) and min(map(len, labels_by_folder.values())) > 1
        else ""
    )


def _refuse_misspelt_classes(items: list[Item], path: Path) -> None:
    """Raise DataError if a test class looks like a misspelt training class, such as test/lotsu for train/lotus."""
    train_labels = {item.label for item in items if not item.is_held_out}
    test_labels = {item.label for item in items if item.is_held_out}
    matches = match_labels(sorted(test_labels - train_labels), sorted(train_labels - test_labels), {})
    for label, similar_label in matches.unsure.items():
        if similar_label:
            raise DataError(
                f"{path}: {label} is only held out, and {similar_label} is only trained on; if they are one class, "
                f"give them one name; otherwise add pictures of {label} to train on"
            )


def _with_splits(items: list[Item], diagnostics: DataDiagnostics) -> list[Item]:
    """Assign splits from folder names if the items have none, and unify the class spellings across splits."""
    if all(item.is_held_out is None for item in items):
        folders = Folders({item.name: item.name for item in items})
        items = [item._replace(is_held_out=folders.is_held_out(item.name)) for item in items]
    canonical = canonical_spellings(
        {i.label: None for i in items if bool(i.is_held_out) == is_held_out} for is_held_out in (False, True)
    )
    diagnostics.add("labels taken for the same class", *(f"{a} as {b}" for a, b in canonical.items() if a != b))
    return [item._replace(label=canonical[item.label]) for item in items]


def _empty_folders(tree: Tree, diagnostics: DataDiagnostics) -> list[str]:
    """Return the folders that are empty or hold only unreadable pictures, except subfolders of a class."""

    def ancestors(names: Collection[str]) -> set[str]:
        folders = {name.rpartition("/")[0] for name in names}
        return {str(parent) for folder in folders for parent in PurePosixPath(folder, "file").parents}

    folders_with_unreadable = ancestors(
        [name for reason in UNREADABLE_PHOTO_REASONS for name in diagnostics.left_out.get(reason, ())]
    )
    folders_with_pictures = ancestors(tree.pictures)
    parent_folders = ancestors(folders_with_pictures)
    candidates = map(
        PurePosixPath,
        (folders_with_unreadable | {*tree.folders} - ancestors(tree.names)) - folders_with_pictures - {""},
    )
    return sorted(
        str(folder) for folder in candidates if str(folder.parent) in parent_folders and not is_hidden(folder.name)
    )


def _label_table_candidates(names: list[str], pictures: list[str]) -> list[str]:
    """Return the files that may be label tables, excluding per-picture sidecar files. CSV and TSV come first."""
    file_names = {*names}
    sidecars = {_sidecar_name(name, suffix, file_names) for name in pictures for suffix in SIDECAR_SUFFIXES}
    tables = [name for name in names if name.lower().endswith(SUFFIXES) and name not in sidecars]
    return sorted(tables, key=lambda name: not name.lower().endswith(SUFFIXES[:2]))[:TABLES_MAX]


def _label_by_sidecar(tree: Tree, key: str, diagnostics: DataDiagnostics) -> list[Item]:
    """Label each picture from its sidecar file, such as 7.cls for 7.png. Returns [] if most have none."""
    file_names = set(tree.names)
    pictures = tree.pictures
    for suffix in SIDECAR_SUFFIXES:
        files = {name: _sidecar_name(name, suffix, file_names) for name in pictures}
        if sum(file in file_names for file in files.values()) * 2 < len(pictures):
            continue
        texts = {
            name: tree.read(file).decode(errors="replace").strip() for name, file in files.items() if file in file_names
        }
        if suffix == ".json":
            texts = {name: _label_from_json(text, key) for name, text in texts.items()}
        labels = normalise_integer_labels(list(texts.values()))
        if all(labels) and not any(map(BOX.match, labels)) and len(set(labels)) * 2 <= len(labels):
            diagnostics.classes_from = f"the {suffix} file beside each picture"
            return [Item(name, label) for name, label in zip(texts, labels, strict=True)]
    return []


def _sidecar_name(name: str, suffix: str, file_names: Collection[str]) -> str:
    """Return a picture's sidecar file name: 7.cls for 7.png, and also for 7.left.png unless 7.left.cls exists."""
    exact_name = name.rpartition(".")[0] + suffix
    folder, slash, base = name.rpartition("/")
    return exact_name if exact_name in file_names else f"{folder}{slash}{base.partition('.')[0]}{suffix}"


def _label_from_json(text: str, key: str) -> str:
    try:
        document = parse_json(text)
    except ValueError:
        return ""
    if not isinstance(document, dict):
        return str(document)
    return str(next((document[name] for name in (key, "label", "cls", "class", "category") if name in document), ""))
