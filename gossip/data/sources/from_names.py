"""Finds the labels of picture files in their paths: a folder per class, or "cat.12.jpg".

Folders that say what is trained on and what is held out may be anywhere: train/cat/1.jpg as cat/train/1.jpg.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from gossip.data.class_names import same_class
from gossip.data.sources.parts import Role, are_numbered, part_of, roles
from gossip.data.sources.source import Item, Oddities

NUMBERED = re.compile(r"([^\W\d][^.]*)\.\d+")  # as in "cat.12"
FROM_DEVICES = re.compile(  # how cameras, scanners and programs begin a name that says nothing
    r"(img|image|dsc[nf]?|pict?|picture|photo|pxl|mvi?|p|frame|file|scan|screenshot|untitled|whatsapp|bild|foto)"
    r"(?![^\W\d_])",
    re.IGNORECASE,
)


def label_by_folder(names: Sequence[str], odd: Oddities) -> list[Item]:
    """An item for each picture that lies in a folder of its class, the outermost one that says something; [] if none.

    A level of folders that is the same for all pictures, or whose folders are parts of the data, is no class.
    """
    folders = [list(PurePosixPath(name).parts[:-1]) for name in names]
    held_out: list[bool | None] = [None] * len(names)
    while found := _parts(folders):
        level, roles = found
        if len(roles) > 1 and are_numbered(roles):
            odd.add("folders taken for parts of the data, not for classes", *sorted(roles))
        for number, each in enumerate(folders):
            if each:
                role = roles[each.pop(level)]
                held_out[number] = held_out[number] if role.is_held_out is None else role.is_held_out
                if role.name:
                    each.insert(level, role.name)
    items = [
        Item(name, each[0], is_held_out)
        for name, each, is_held_out in zip(names, folders, held_out, strict=True)
        if each
    ]
    if items:
        beside = [name for name, each in zip(names, folders, strict=True) if not each]
        odd.add("pictures that lie in no class's folder, left out", *beside)
    return items


def label_by_only_folder(names: Sequence[str], root: str, classes: Sequence[str]) -> list[Item]:
    """An item for each picture of somebody who has one class only: what its folder is called, or the folder of all.

    root: the name of that. classes: of the others; a folder that is called like one of them comes first.
    """
    items = []
    for name in names:
        folders = [folder for folder in PurePosixPath(name).parts[:-1] if part_of(folder) is None]
        known = (found for folder in (*reversed(folders), root) if (found := same_class(folder, classes)))
        items.append(Item(name, next(known, folders[-1] if folders else root), part_of(name)))
    return items


def _parts(folders: Sequence[Sequence[str]]) -> tuple[int, dict[str, Role]] | None:
    """The outermost level whose folders are no classes, and what they are."""
    deep = [each for each in folders if each]
    for level in range(min(map(len, deep), default=0)):
        inside: dict[str, set[str]] = {}
        for each in deep:
            inside.setdefault(each[level], set()).update(each[level + 1 : level + 2])
        if found := roles(inside):
            return level, found
    return None


def label_by_own_name(names: Sequence[str], odd: Oddities) -> list[Item]:
    """An item for each picture called like "cat.12.jpg", "cat_12.jpg" or "cat (12).jpg"; [] where some are not.

    Pictures that only wait for an answer, as test/1.jpg in a contest, are left out.
    """
    labels = {
        label_of: [label_of(PurePosixPath(name).stem) for name in names] for label_of in (_before_dot, _before_number)
    }
    asked = {
        name
        for name, *found in zip(names, *labels.values(), strict=True)
        if not any(found) and part_of(str(PurePosixPath(name).parent))
    }
    for label_of, found in labels.items():
        items = [Item(name, label) for name, label in zip(names, found, strict=True) if label]
        classes = dict.fromkeys(item.label for item in items)
        if not items or len(items) + len(asked) < len(names):
            continue
        if label_of is _before_number:
            if len(classes) * 2 > len(items) or any(FROM_DEVICES.match(label) for label in classes):
                continue
            odd.add("classes taken from the names of the files", *classes)
        odd.add("pictures without a class, left out", *sorted(asked))
        return items
    return []


def _before_dot(stem: str) -> str:
    """cat for "cat.12"; "" for any other name."""
    match = NUMBERED.fullmatch(stem)
    return match[1] if match else ""


def _before_number(stem: str) -> str:
    """cat for "cat_12", "cat 12" and "cat (12)"; "" for a name without a number or a word before it."""
    bare = stem.removesuffix(")")
    end = len(bare)
    while end and bare[end - 1].isdecimal():
        end -= 1
    has_brackets = bare != stem
    if end == len(bare) or (has_brackets and bare[end - 1 : end] != "("):
        return ""
    before = bare[: end - has_brackets]
    label = before.rstrip(" ._-")
    if before[len(label) :].startswith(("-_", "- ", "--")):  # a sign, and then what separates: CD4-_12
        label += "-"
    return label if label[:1].isalpha() or label[:1] == "_" else ""
