"""Finds a table's label column, and turns its cells into classes.

A column's title is its name in the header.
"""

import re
from collections import Counter
from collections.abc import Sequence

from gossip.data.class_names import same_class
from gossip.data.sources.source import DataDiagnostics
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
