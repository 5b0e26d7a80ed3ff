"""Finds a table's label column, and turns its cells into classes.

A column's title is its name in the header. A "quantity" is a regression target, such as a price.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

import numpy as np

from gossip.data.class_names import same_class
from gossip.data.sources.column import TableColumn
from gossip.data.sources.field_inference import infer_field
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table import title_words
from gossip.errors import DataError
from gossip.util.text import normalised

# Titles of a label column, best first, as `normalise_title` returns them.
LABEL_WORDS = (
    "label", "labels", "class", "classes", "target", "category", "classname", "labelname", "classlabel", "species",
    "breed", "diagnosis", "tag", "type", "variety", "outcome", "y", "classid",
    "categoryid", "dx", "kategorie", "klasse", "etikett", "clase", "classe", "categorie", "étiquette",
)  # fmt: skip
SPLIT_TITLES = ("split", "set", "subset", "partition", "fold", "usage")  # titles of a column with train and test
UNLABELLED = {"", "na", "n/a", "#n/a", "nan", "null", "?"}  # in lower case
CLASSES_MAX = 65_536  # a label is stored as uint16
QUANTITY_VALUES_MIN = 21  # distinct numbers needed to suspect a regression target; fewer may be ratings
# If a column's title has one of these words, its numbers are class IDs and not a regression target.
CODE_WORDS = {"class", "category", "code", "id"}


def label_column(headers: Sequence[str], label_option: str, table: str) -> int | None:
    """Return the index of the column that `label_option` names, or else of one with a label-like title, or None.

    Raises:
        DataError: If `label_option` is set but is neither a column's name nor its number.
    """
    words = [normalise_title(header) for header in headers]
    if label_option:
        if label_option in headers:  # prefer an exact match, since CD4- and CD4+ normalise to the same title
            return headers.index(label_option)
        if normalise_title(label_option) in words:
            return words.index(normalise_title(label_option))
        number = label_option.casefold().removeprefix("column").strip()  # unnamed columns are shown as "column 3"
        if number.isdecimal() and 1 <= int(number) <= len(headers):
            return int(number) - 1
        names = ", ".join(filter(None, headers)) or f"the numbers 1 to {len(headers)}, since its columns have no names"
        raise DataError(f"{table}: no column {label_option!r}; expected one of {names}")
    candidates = [word for word in LABEL_WORDS if word != "y" or "x" not in words]  # with an x, y is a coordinate
    return next((words.index(word) for word in candidates if word in words), None)


def normalise_title(header: str) -> str:
    """Return a title in lower case, without spaces and punctuation."""
    return "".join(letter for letter in header.casefold() if letter.isalnum())


def normalise_integer_labels(labels: list[str]) -> list[str]:
    """Write 3.0 as 3 if all labels are whole numbers."""
    if all(label.removesuffix(".0").lstrip("-").isdecimal() for label in labels if label.casefold() not in UNLABELLED):
        return [label.removesuffix(".0") for label in labels]
    return labels


def unify_label_spellings(cells: Sequence[str], table: str, diagnostics: DataDiagnostics) -> list[str]:
    """Give each class its most frequent spelling: cat for "Cat" and "cat.". Single letters keep their case."""
    cell_counts = Counter(cells)
    labels = dict(
        zip(cell_counts, normalise_integer_labels([" ".join(cell.split()) for cell in cell_counts]), strict=True)
    )
    counts = Counter[str]()
    for cell, label in labels.items():
        counts[label] += cell_counts[cell]
    spellings: dict[str, str] = {}
    for label, _ in counts.most_common():
        spellings.setdefault(_comparison_key(label), label)
    canonical = {label: spellings[_comparison_key(label)] for label in counts}
    changed = [f"{label} as {spelling}" for label, spelling in canonical.items() if label != spelling]
    diagnostics.add(f"labels of {table} that differ only in case or punctuation, treated as the same", *changed)
    return [canonical[labels[cell]] for cell in cells]


def declared_labels(cells: Sequence[str], classes: Sequence[str]) -> list[str]:
    """Map each cell independently to one of the declared classes, or to "" if it matches none."""

    def key(label: str) -> str:
        return _comparison_key(re.sub(r"^(-?\d+)\.0$", r"\1", " ".join(label.split())))

    by_key = {key(name): name for name in classes}
    by_cell = {cell: by_key.get(key(cell)) or same_class(cell, classes) for cell in set(cells) - {"", *classes}}
    return [by_cell.get(cell, cell) for cell in cells]


def _comparison_key(label: str) -> str:
    text = normalised("NFKC", label).casefold().rstrip(". ")
    return text if len(text) > 1 else label


def check_labels(labels: Sequence[str], title: str, table: str, *, are_classes_known: bool) -> None:
    """Raise DataError if there are too many classes, or if the labels look like a regression target.

    The second check is skipped with `are_classes_known`, which means that an existing run or model has already set the
    classes.
    """
    count = len(set(labels))
    if count > CLASSES_MAX:
        raise DataError(f"{table}: {title} has {count:,} classes; gossip learns {CLASSES_MAX:,} at most")
    problem = f"{table}: {title} has {count:,} different values in {len(labels):,} rows"
    if count >= QUANTITY_VALUES_MIN and not are_classes_known and _is_regression_target(TableColumn(labels), title):
        raise DataError(
            f"{problem}; that looks like a quantity, but gossip trains classifiers; add a column with a few ranges, "
            "such as low and high, and name it with --label NAME. If these numbers are classes, name the column "
            '"class". To predict the quantity itself, adapt examples/regression.py'
        )
    if count > len(labels) / 2:
        raise DataError(
            f"{problem}; expected a class for each row, since gossip trains classifiers; choose another column with "
            "--label NAME"
        )


def _is_regression_target(column: TableColumn, title: str) -> bool:
    field = infer_field(column)
    if field.type != "number" or not CODE_WORDS.isdisjoint(title_words(title)):
        return False
    values = column.numbers(field)
    numbers, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    if field.unit or (numbers % 1).any():
        return True
    if counts.min() >= max(5, counts.max() / 1.2):  # equally frequent values suggest a balanced set of classes
        return False
    # Class indices start near 0 and have few gaps. Counts and ages do too, so the title must tell them apart.
    looks_like_class_indices = numbers[0] >= -1 and numbers[-1] <= 2 * len(numbers)
    is_named_like_label = normalise_title(title) in LABEL_WORDS or title.startswith("column ")
    return not (looks_like_class_indices and (is_named_like_label or counts.min() == counts.max()))
