"""Labels photos from their paths according to a schema, and infers such a schema from labelled photos.

A photo schema lists the classes and a layout. The layout says which part of a path is the class: "folder:2" is the
second folder, "folder:-1" the innermost folder, "folder:1+2" two folder names joined, "folder" the outermost folder
that is named after a class, and "filename" the file's name.
"""

from collections.abc import Sequence
from pathlib import PurePosixPath

from gossip.data.sources.from_folders import ARCHIVE_ENDING
from gossip.data.sources.from_names import label_by_file_name
from gossip.data.sources.labels import declared_labels
from gossip.data.sources.parts import is_held_out_name, is_held_out_path
from gossip.data.sources.schema import PhotoLayout, Schema
from gossip.data.sources.source import DataDiagnostics, Item, natural_sorted
from gossip.data.sources.trees import Tree

LAYOUTS = ("folder:1", "folder:2", "folder:3", "folder", "folder:-1", "folder:1+2", "folder:2+3", "filename")
SAMPLED_PHOTOS = 2_000  # photos on which a layout is tried


def label_by_layout(tree: Tree, names: Sequence[str], layout: PhotoLayout, classes: Sequence[str]) -> list[Item]:
    """Label each photo independently from its path.

    Args:
        tree: The folder or archive that holds the photos.
        names: The photos' paths in `tree`.
        layout: Which part of a path is the class.
        classes: The allowed classes.

    Returns:
        One item per photo. Photos that match no class are omitted.
    """
    folders = {name: _folders(tree.path_including_archive(name)) for name in names}
    if layout.label == "filename":
        name_by_path = {tree.path_including_archive(name): name for name in names}  # a name may have got a prefix
        named_items = label_by_file_name([*name_by_path], DataDiagnostics(), is_requested=True)
        candidates = {name_by_path[item.name]: [item.label] for item in named_items}
    else:
        candidates = {name: _class_candidates(path, layout.label) for name, path in folders.items()}
    texts = list({text for photo_texts in candidates.values() for text in photo_texts})
    class_by_text = dict(zip(texts, declared_labels(texts, classes), strict=True))
    items = []
    for name, photo_texts in candidates.items():
        if text := next(filter(class_by_text.get, photo_texts), ""):
            others = [folder for folder in folders[name] if folder != text]
            items.append(Item(name, class_by_text[text], is_in_test_folder(others) if layout.split else None))
    return items


def is_in_test_folder(folders: Sequence[str]) -> bool:
    """Return whether a path's folders put it in the test set. The innermost name such as train or test decides."""
    for folder in reversed(folders):
        for is_held_out in (is_held_out_name(folder), is_held_out_path(folder)):
            if is_held_out is not None:
                return is_held_out
    return False


def infer_photo_schema(tree: Tree, items: Sequence[Item]) -> Schema | None:
    """Return a schema that gives these items their classes and splits, or None if no layout does."""
    classes = natural_sorted({item.label for item in items})
    has_split = len({bool(item.is_held_out) for item in items}) > 1
    sample = items[:: 1 + len(items) // SAMPLED_PHOTOS]
    expected = [Item(item.name, item.label, bool(item.is_held_out) if has_split else None) for item in sample]
    for label in LAYOUTS:
        layout = PhotoLayout(label=label, split=has_split)
        # Try a single photo first. That rejects most layouts cheaply.
        if all(
            label_by_layout(tree, [item.name for item in subset], layout, classes) == subset
            for subset in (expected[:1], expected)
        ):
            return Schema(classes=classes, photos=layout)
    return None


def _folders(path: str) -> list[str]:
    return [ARCHIVE_ENDING.sub("", folder, count=1) for folder in PurePosixPath(path).parent.parts]


def _class_candidates(folders: list[str], label: str) -> list[str]:
    """Return the candidate class names that the layout `label` selects from a path's folders."""
    if label == "folder":
        return folders
    levels = [int(level) for level in label.partition(":")[2].split("+")]
    if len(folders) < max(map(abs, levels)):
        return []
    return [" ".join(folders[level - 1 if level > 0 else level] for level in levels)]
