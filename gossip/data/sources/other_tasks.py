"""Refuses data for tasks other than classification, and says what would work.

This module words the error, and recognises such data by their labels, columns or file types. `picture_tasks.py`
recognises them by the layout of picture files. A column's title is its name in the header.
"""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.account import format_examples
from gossip.data.sources.column import TableColumn
from gossip.data.sources.field_inference import infer_field
from gossip.data.sources.labels import CLASSES_MAX
from gossip.data.sources.numerals import is_number
from gossip.data.sources.picture_files import SUFFIXES, VIDEOS
from gossip.data.sources.quantities import CLASS_ROWS_MIN, QUANTITY_VALUES_MIN, judge_numbers
from gossip.data.sources.schema import Field
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table import title_words
from gossip.errors import DataError


class Task(NamedTuple):
    """A task that the built-in trainer cannot do.

    Attributes:
        name: Completes "that looks like".
        to_classify: How to make classification data of such data.
        example: A file in examples/ to begin with, if any.
    """

    name: str
    to_classify: str
    example: str = ""


_INTO_FOLDERS = "sort the pictures into a folder per class"
REGRESSION = Task("a quantity (regression)", "use a few ranges as labels, such as low and high", "regression.py")
MULTI_LABEL = Task("multi-label data", "train one model per tag, with the labels yes and no")
SEGMENTATION = Task("segmentation", _INTO_FOLDERS)
DETECTION = Task("object detection", "crop the objects, and sort them into a folder per class")
IMAGE_TO_IMAGE = Task("image-to-image pairs", _INTO_FOLDERS)
CAPTIONS = Task("captions", _INTO_FOLDERS)
TEXT = Task("free text", "make a table with each text's embedding and label", "text.py")
AUDIO = Task("audio", "save spectrograms as pictures in a folder per class, or make a table of features")
VIDEO = Task("video", "save frames as pictures in a folder per class")
VOLUMES = Task("3D scans", "save slices as pictures in a folder per class")
TIME_SERIES = Task("time series", "make one table, with a row of features and a label for each recording or window")
OWN_LOOP = "use your own training loop with gossip.torch, gossip.keras or gossip.arrays"

TASK_BY_SUFFIX = {
    suffix: task
    for task, suffixes in {
        AUDIO: "wav mp3 flac ogg opus m4a aac aif aiff au wma",
        VIDEO: SUFFIXES[VIDEOS],
        VOLUMES: "nii mha mhd nrrd",
        TEXT: "txt md pdf doc docx eml html",
        TIME_SERIES: "csv tsv edf",
    }.items()
    for suffix in suffixes.split()
}
SAMPLE_FILES_MIN = 6  # fewer files of a type are not taken for one file per sample
# With one of these words in its title, the user says that a column holds classes.
CLASS_WORDS = {"class", "category", "code", "id"}
# Titles of quantities that people predict, and of further quantities.
TARGET_WORDS = {"price", "prices", "cost", "charges", "sales", "revenue", "salary", "demand", "rent", "profit"}
QUANTITY_WORDS = TARGET_WORDS | {
    "age", "count", "cnt", "score", "amount", "total", "quantity", "percent", "rings", "days", "years", "months",
    "hours", "minutes", "duration", "length", "weight", "height", "temperature", "visits",
}  # fmt: skip
TAG_PREFIXES = {"label", "labels", "class", "tag", "target", "y"}  # as in label_a and label_b
# Separators of tags, and how many labels must be combinations of others. Eight compass directions have four.
COMBINATIONS_MIN_BY_SEPARATOR = {r"\s*[|;,]\s*": 3, r"\s+": 5}
COMBINED_SHARE_MIN = 0.05  # of the samples
SENTENCE_WORDS_MIN = 4
SAMPLED_CELLS = 200


def other_task_error(evidence: str, task: Task, if_mistaken: str = "") -> DataError:
    """Build the error for data of another task.

    Args:
        evidence: The data's name and what was found, such as "pets: each picture has a mask".
        task: What the data seem to be for.
        if_mistaken: A sentence that says how to read the data as they are, if the guess can be wrong.
    """
    example = f" (see examples/{task.example})" if task.example else ""
    return DataError(
        f"{evidence}; that looks like {task.name}, but gossip trains classifiers of pictures and table rows, with one "
        f"class for each. For this task, {OWN_LOOP}{example}. To classify, {task.to_classify}"
        + (f". {if_mistaken}" if if_mistaken else "")
    )


# -- Labels ----------------------------------------------------------------------------------------------------------


def check_labels(
    labels: Sequence[str],
    name: str,
    diagnostics: DataDiagnostics,
    *,
    title: str = "",
    features: NDArray[np.floating] | None = None,
    are_called_classes: bool = False,
) -> None:
    """Raise DataError if the labels are a quantity, lists of tags or sentences.

    Args:
        labels: One for each sample.
        name: The data's name in messages.
        diagnostics: Receives a warning instead, if the user calls the labels classes and they could be learnt as such.
        title: The title of their column, if any.
        features: [n, features] of a table.
        are_called_classes: Whether the user says so by other means than the title, such as a folder for each.
    """
    counts = Counter(labels)
    subject = f"{name}: {title or 'the label'}"
    evidence = f"{subject} has {len(counts):,} different values in {len(labels):,} {'rows' if title else 'samples'}"
    rename = 'name the column "class", or ' if title and CLASS_WORDS.isdisjoint(title_words(title)) else ""
    other_column = "Another column becomes the label with --label NAME. " if title else ""
    are_called_classes = are_called_classes or not CLASS_WORDS.isdisjoint(title_words(title))
    has_many_values = len(counts) >= QUANTITY_VALUES_MIN or 2 * len(counts) > len(labels)
    if has_many_values and _is_quantity(TableColumn(labels), title, features, are_called_classes):
        task = REGRESSION
        if_mistaken = f"If these numbers are classes, {rename}put a letter before each"
    elif tagged := _tag_list(counts):
        task = MULTI_LABEL
        evidence = f"{subject} holds lists of tags, such as {format_examples([tagged])}"
        if_mistaken = f"If each combination is a class, {rename}join its tags with +"
    elif 2 * len(counts) > len(labels) and are_sentences(counts):
        task = TEXT if features is not None else CAPTIONS
        if_mistaken = ""
    else:
        return
    if not are_called_classes or (title and len(labels) < CLASS_ROWS_MIN * len(counts)):
        raise other_task_error(evidence, task, f"{other_column}{if_mistaken}".rstrip(". "))
    diagnostics.add(f"labels that are read as classes, but look like {task.name}; for that, {OWN_LOOP}", *counts)


def check_class_count(labels: Sequence[str], title: str, table: str) -> None:
    """Raise DataError if a table's label column has too many different values to be classes."""
    count = len(set(labels))
    if count > CLASSES_MAX:
        raise DataError(f"{table}: {title} has {count:,} classes; gossip learns {CLASSES_MAX:,} at most")
    if count > len(labels) / 2:
        raise DataError(
            f"{table}: {title} has {count:,} different values in {len(labels):,} rows; expected a class for each row, "
            "since gossip trains classifiers; choose another column with --label NAME"
        )


def _is_quantity(
    column: TableColumn, title: str, features: NDArray[np.floating] | None, are_called_classes: bool
) -> bool:
    field = infer_field(column)
    if field.type != "number":
        return False
    values = column.numbers(field)
    numbers = np.unique(values[np.isfinite(values)])
    if field.unit or (numbers % 1).any():
        are_mostly_unique = 2 * len(numbers) > len(values) >= 2 * CLASS_ROWS_MIN
        if are_mostly_unique or not are_called_classes:  # codes such as 250.01 are classes
            return are_mostly_unique or len(numbers) >= QUANTITY_VALUES_MIN
    verdict = judge_numbers(values, features)
    if are_called_classes or verdict in ("quantity", "classes"):
        return verdict == "quantity"
    return verdict == "probably quantity" or not QUANTITY_WORDS.isdisjoint(title_words(title))


def _tag_list(counts: Counter[str]) -> str:
    """Return a label that lists several tags if many do, or else "". "dark blue" and "Smith, John" are no lists."""
    if all(map(is_number, counts)):  # 1,5 is not 1 and 5
        return ""
    texts = {label: re.sub(r"""[][(){}'"]""", "", label).strip() for label in counts}
    for separator, combinations_min in COMBINATIONS_MIN_BY_SEPARATOR.items():
        tags = {label: re.split(separator, text) for label, text in texts.items()}
        vocabulary = {tag for parts in tags.values() for tag in parts}
        lengths = Counter(map(len, tags.values()))
        if vocabulary == {"0", "1"} and len(lengths) == 1:  # [1, 0, 1]
            combined = [label for label, parts in tags.items() if parts.count("1") > 1]
        else:
            # Tags occur by themselves too, unless a few of them make many lists of different lengths.
            common_lengths = sum(count >= 3 for count in lengths.values())
            are_all_tags = common_lengths >= 3 and 2 * len(vocabulary) < len(tags) <= counts.total() / 2
            known = vocabulary if are_all_tags else {parts[0] for parts in tags.values() if len(parts) == 1}
            combined = [label for label, parts in tags.items() if 1 < len(parts) == len(known.intersection(parts))]
        if (
            len(combined) >= combinations_min
            and sum(counts[c] for c in combined) >= COMBINED_SHARE_MIN * counts.total()
        ):
            return combined[0]
    return ""


def are_sentences(cells: Collection[str]) -> bool:
    """Return whether most cells have several words."""
    sample = list(cells)[:SAMPLED_CELLS]
    word_counts = (sum(word[-1].isalpha() or word[0].isalpha() for word in cell.split()) for cell in sample)
    return 2 * sum(count >= SENTENCE_WORDS_MIN for count in word_counts) > len(sample)


# -- Tables ----------------------------------------------------------------------------------------------------------


def check_guessed_label(label: str, columns: Mapping[str, TableColumn], fields: Mapping[str, Field], name: str) -> None:
    """Raise DataError if a column that only its content suggests as the label is probably not what is predicted.

    Args:
        label: That column.
        columns: The table.
        fields: How its columns are read.
        name: The table's name in messages.
    """
    titles = list(columns)
    if label in (titles[0], titles[-1]):
        if error := _label_columns_error(titles if label == titles[0] else titles[::-1], columns, name):
            raise error
    elif TARGET_WORDS & {*title_words(titles[-1])} and _has_many_numbers(columns[titles[-1]], fields[titles[-1]]):
        raise missing_label_error(columns, fields, name)


def missing_label_error(columns: Mapping[str, TableColumn], fields: Mapping[str, Field], name: str) -> DataError:
    """Build the error for a table without an evident label. The arguments are those of `check_guessed_label`."""
    titles = list(columns)
    if error := _label_columns_error(titles[::-1], columns, name):
        return error
    texts = [title for title in titles if are_sentences(columns[title].counts)]
    if texts and all(field.role == "ignore" for field in fields.values()):
        return other_task_error(f"{name}: has sentences in {format_examples(texts)}, and no label", TEXT)
    question = f"{name}: which column is the label? Say it with --label NAME; it has {', '.join(titles[:20])}"
    if not _has_many_numbers(columns[titles[-1]], fields[titles[-1]]):
        return DataError(question)
    task = "forecasting a time series" if any(field.type == "date" for field in fields.values()) else "regression"
    return DataError(
        f"{question}. gossip trains classifiers; to predict a quantity such as {titles[-1]} ({task}), {OWN_LOOP} "
        f"(see examples/{REGRESSION.example})"
    )


def _has_many_numbers(column: TableColumn, field: Field) -> bool:
    return field.type == "number" and len(column.counts) >= QUANTITY_VALUES_MIN


def _label_columns_error(titles: Sequence[str], columns: Mapping[str, TableColumn], name: str) -> DataError | None:
    """Return an error if the first few `titles` are columns of 0 and 1 that hold the label together."""
    flags: list[str] = []
    ones = np.zeros(1)
    for title in titles:
        values = columns[title].plain_floats
        if values is None or {*np.unique(values).tolist()} != {0, 1}:
            break
        flags.append(title)
        ones = ones + values
        if (ones == 1).all():
            return DataError(
                f"{name}: each row has 1 in exactly one of {format_examples(t for t in columns if t in flags)}; "
                "expected one column of classes. If these one-hot columns are the label, replace them by a column "
                '"label" with the name of each row\'s class. Otherwise name the label with --label NAME'
            )
    tags = [title for title in columns if title in flags and {*title_words(title)[:1]} & TAG_PREFIXES]
    if len(tags) < 2:
        return None
    evidence = f"{name}: has several label columns, {format_examples(tags)}"
    return other_task_error(evidence, MULTI_LABEL, f"--label {tags[0]} chooses one")


def check_listed_recordings(
    columns: Mapping[str, TableColumn], fields: Mapping[str, Field], name: str, diagnostics: DataDiagnostics
) -> None:
    """Report a column that names audio, video or scan files. Raises DataError if no column holds measurements."""
    for title in [title for title, field in fields.items() if (field.role, field.type) == ("ignore", "category")]:
        cells = columns[title].text[:SAMPLED_CELLS]
        tasks = {_task_of_file(cell) for cell in cells if cell}
        task = tasks.pop() if len(tasks) == 1 else None
        if task is None or task not in (AUDIO, VIDEO, VOLUMES):
            continue
        numbers = (columns[other].numbers(field) for other, field in fields.items() if field.type == "number")
        if not any(len(np.unique(values)) >= min(QUANTITY_VALUES_MIN, len(values) / 2) for values in numbers):
            evidence = f"{name}: {title} names files such as {format_examples(cells, 1)}"
            raise other_task_error(evidence, task, f"To learn from the other columns alone, remove {title}")
        diagnostics.add(f"columns that name files of {task.name}, which are not read; for that, {OWN_LOOP}", title)


# -- Files -----------------------------------------------------------------------------------------------------------


def check_file_types(names: Sequence[str], tables: Collection[str], path: str) -> None:
    """Raise DataError if most files are samples of a type that is not read. `tables` are the files that are tables."""
    task_by_name = {name: task for name in names if (task := _task_of_file(name))}
    for task, count in Counter(task_by_name.values()).most_common(1):
        files = [name for name in task_by_name if task_by_name[name] == task]
        # Tables in one folder are more often parts of one table than recordings.
        are_parts = files[0] in tables and len({name.rpartition("/")[0] for name in files}) == 1
        if count >= SAMPLE_FILES_MIN and 2 * count >= len(names) and not are_parts:
            evidence = f"{path}: no pictures there, but {count:,} files such as {format_examples(files)}"
            raise other_task_error(evidence, task, "To read a single table, give its path" if tables else "")


def _task_of_file(name: str) -> Task | None:
    stem, _, suffix = name.lower().removesuffix(".gz").rpartition(".")
    return TASK_BY_SUFFIX.get(suffix) if stem else None
