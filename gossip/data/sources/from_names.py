"""Finds the labels of picture files in their names: "cat.12.jpg", or Teachable Machine's "cat-!-12.jpg"."""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from gossip.data.sources.account import format_examples
from gossip.data.sources.parts import is_held_out_path
from gossip.data.sources.source import DataDiagnostics, Item

LABEL_DOT_NUMBER = re.compile(r"([^\W\d][^.]*)\.\d+")  # as in "cat.12"
LAST_NUMBER = re.compile(r"(\(\d+\)|(?<!\d)\d+)\Z")  # as in "cat (12)" and "cat_12"
# A picture in a Teachable Machine project. Its class may contain a slash.
TEACHABLE_MACHINE_NAME = re.compile(r"(?:.*\.(?:tm|zip)/)?(.+)-!-\d+\.\w+")
DEVICE_PREFIX = re.compile(  # default file name prefixes of cameras, scanners and programs
    r"(img|image|dsc[nf]?|pict?|picture|photo|pxl|mvi?|p|frame|file|scan|screenshot|untitled|whatsapp|bild|foto"
    r"|gopr|dji|cimg|imgp|imag|mvimg|vlcsnap)(?![^\W\d_])",
    re.IGNORECASE,
)


def label_teachable_machine(
    names: Sequence[str], diagnostics: DataDiagnostics, *, is_project_archive: bool
) -> list[Item]:
    """Label the pictures of a Teachable Machine project. Returns [] unless most names have its format.

    `is_project_archive` means that the pictures come from a project archive, in which a class name may contain a slash.
    """
    matches = {
        name: TEACHABLE_MACHINE_NAME.fullmatch(name if is_project_archive else name.rpartition("/")[2])
        for name in names
        if "-!-" in name
    }
    items = [Item(name, match[1]) for name, match in matches.items() if match]
    diagnostics.classes_from = "the names of the files, as Teachable Machine writes them"
    return items if 2 * len(items) > len(names) else []


def label_by_file_name(names: Sequence[str], diagnostics: DataDiagnostics, *, is_requested: bool = False) -> list[Item]:
    """Label pictures by file names such as "cat.12.jpg", "cat_12.jpg" or "cat (12).jpg".

    Args:
        names: The pictures' paths.
        diagnostics: Receives an explanation of where the classes came from.
        is_requested: Whether the user asked for these labels, which skips the plausibility checks.

    Returns:
        The items, or [] if the labels are implausible or some names have none. Unlabelled test pictures, such as a
        competition's test/1.jpg, are allowed.
    """
    stems = {name: PurePosixPath(name).stem for name in names}
    labels = {name: _label_before_dot(stem) or _label_before_number(stem) for name, stem in stems.items()}
    items = [Item(name, label) for name, label in labels.items() if label]
    classes = [*dict.fromkeys(item.label for item in items)]
    explanation = "" if is_requested else ", since no folders or table give the classes"
    diagnostics.classes_from = f"the names of the files ({format_examples(classes)}){explanation}"
    all_labelled = all(label or is_held_out_path(name.rpartition("/")[0]) for name, label in labels.items())
    is_plausible = all_labelled and len(classes) * 2 <= len(items) and not any(map(DEVICE_PREFIX.match, classes))
    all_have_dot_format = all_labelled and all(_label_before_dot(PurePosixPath(item.name).stem) for item in items)
    train_labels, test_labels = (
        {item.label for item in items if is_held_out_path(item.name) is is_held_out} for is_held_out in (False, True)
    )
    # Names such as train_1.jpg and test_1.jpg give the split, not the class.
    labels_are_split_names = (
        len(train_labels) == len(test_labels) == 1 and train_labels != test_labels and len(classes) == 2
    )
    return items if is_requested or ((is_plausible or all_have_dot_format) and not labels_are_split_names) else []


def _label_before_dot(stem: str) -> str:
    """Return "cat" for "cat.12", or "" for a name of another form."""
    match = LABEL_DOT_NUMBER.fullmatch(stem)
    return match[1] if match else ""


def _label_before_number(stem: str) -> str:
    """Return "cat" for "cat_12", "cat 12" or "cat (12)", or "" unless the name is a word followed by a number."""
    number = LAST_NUMBER.search(stem)
    prefix = stem[: number.start()] if number else ""
    label = prefix.rstrip(" ._-")
    # Keep a minus sign that precedes the separator, as in CD4-_12.
    if prefix[len(label) :].startswith(("-_", "- ", "--")):
        label += "-"
    return label if label[:1].isalpha() or label[:1] == "_" else ""
