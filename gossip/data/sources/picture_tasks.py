"""Recognises pictures that are laid out for segmentation, detection, captioning or image-to-image translation.

Data for classification often come with masks or boxes too. So these are a reason to refuse only if the pictures have no
classes, or if the supposed classes are the folders of inputs and targets.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from difflib import get_close_matches
from typing import NamedTuple

import numpy as np

from gossip.data.images import read_image
from gossip.data.sources.account import format_examples
from gossip.data.sources.other_tasks import (
    CAPTIONS,
    DETECTION,
    IMAGE_TO_IMAGE,
    OWN_LOOP,
    SEGMENTATION,
    Task,
    other_task_error,
)
from gossip.data.sources.parts import HELD_OUT_BY_SPLIT
from gossip.data.sources.picture_files import is_picture
from gossip.data.sources.source import DataDiagnostics, Item
from gossip.data.sources.table import title_words
from gossip.data.sources.trees import Tree
from gossip.errors import DataError

# These patterns match a whole folder name, or a file name's ending, without case, digits, punctuation and split.
INPUTS = re.compile(
    r"(jpeg|png|raw|input|original|rgb)?(images?|imgs?|inputs?|photos?|frames?|source)?"
    r"|leftimgbit|lr(bicubic)?|lowres(olution)?|x|data"
)
TARGETS = {
    SEGMENTATION: re.compile(
        r"seg(mentations?)?(masks?|labels?|class|objects?|maps?)?|(binary|gt|ped|label)?(masks?|labels?)"
        r"|ann|annot|annotations?|groundtruths?|gt(fine|coarse)?|trimaps?"
    ),
    IMAGE_TO_IMAGE: re.compile(r"targets?|outputs?|depths?|hr|highres(olution)?"),
}
# Two classes of these names are pairs only if pictures of one name show the same scene.
DEGRADED_OR_RESTORED = re.compile(
    r"nois[ey]|clean|blur(ry|red)?|sharp|hazy?|clear|rainy?|low|high|gr[ae]y|colou?r|before|after|gt|sketch(es)?|[ab]"
)
SCENES_COMPARED = 6
SCENE_CORRELATION_MIN = 0.7
MASK_FILE = re.compile(r"(.+)[_.-](mask|seg|segmentation|gt|label)(_\d+)?\.\w+", re.IGNORECASE)

# What annotation files contain, by their suffixes. The first match counts.
ANNOTATIONS = (
    ((".txt",), DETECTION, "YOLO boxes", re.compile(rb"\A\s*\d+([ \t]+[01](\.\d+)?(e-\d+)?){4,}\s*$", re.M)),
    ((".xml",), DETECTION, "boxes", re.compile(rb"<bndbox>|<box ")),
    ((".json", ".jsonl"), DETECTION, "boxes", re.compile(rb'"(bbox|boxes|box2d)"\s*:\s*[\[{]\s*[^\]\s]')),
    ((".json",), SEGMENTATION, "outlines", re.compile(rb'"(segmentation|points|all_points_x)"\s*:\s*[\[{]\s*[^\]\s]')),
    ((".csv", ".tsv"), DETECTION, "boxes", re.compile(rb"\A.{0,999}(x_?min|bbox|x_?center|x1.y1.x2.y2)", re.I)),
    ((".csv", ".tsv"), SEGMENTATION, "masks", re.compile(rb"\A.{0,999}(encoded_?pixels|\brle\b|segmentation)", re.I)),
    ((".json", ".jsonl"), CAPTIONS, "captions", re.compile(rb'"(captions?|sentences)"\s*:')),
    ((".txt", ".caption"), CAPTIONS, "a sentence", re.compile(rb"\A\s*([a-z'-]+[,.]? ){3}[a-z]", re.I)),
)
FILES_INSPECTED = 5  # for each suffix
ANNOTATION_BYTES_MAX = 1 << 24
# If a table lists more boxes than this for each picture, one class per picture does not describe the data.
BOXES_PER_PICTURE_MAX = 1.1


class Evidence(NamedTuple):
    """A task, and a description of the files that suggest it."""

    task: Task
    text: str
    has_several_boxes: bool = False  # whether a table lists several for many pictures


def check_unlabelled_pictures(tree: Tree, path: str, if_mistaken: str = "") -> None:
    """Raise DataError if pictures without usable classes have masks, boxes or captions instead."""
    if evidence := _paired_pictures(tree.pictures) or next(_annotations(tree), None):
        raise other_task_error(f"{path}: {evidence.text}", evidence.task, if_mistaken)


def check_class_folders(tree: Tree, items: Sequence[Item], path: str) -> None:
    """Raise DataError if the folders that were taken for classes hold inputs and their targets."""
    classes = sorted({item.label for item in items})
    names = [item.name for item in items]
    shared_words = set.intersection(*(set(title_words(name)) for name in classes))  # as in cells_input, cells_labels
    roles = [_role_name(name, shared_words) for name in classes]
    other_roles = [role for role in roles if not (_is_input(role) or _target_task(role))]
    evidence = None
    if any(map(_is_input, roles)) and (not other_roles or ("images" in roles and len(other_roles) <= 2)):
        evidence = _paired_pictures(names, shared_words)
    if not evidence and len(classes) == 2 and all(_is_input(r) or DEGRADED_OR_RESTORED.fullmatch(r) for r in roles):
        evidence = _same_scenes(tree, items, classes)
    if not evidence and len(classes) == 2:
        evidence = _listed_pairs(tree, items)
    if evidence:
        level = next((n for n, folder in enumerate(names[0].split("/"), 1) if folder == items[0].label), 1)
        if_mistaken = f"If {format_examples(classes)} are classes, add --label folder:{level}"
        raise other_task_error(f"{path}: {evidence.text}", evidence.task, if_mistaken)


def check_boxes(tree: Tree, path: str, diagnostics: DataDiagnostics, *, is_table_guessed: bool) -> None:
    """Warn that the boxes of labelled pictures are not used.

    Raises:
        DataError: If the classes come from a table that the user has not named, and pictures have several boxes.
    """
    found = [evidence for evidence in _annotations(tree) if evidence.task == DETECTION]
    if not found:
        return
    text = found[0].text
    if is_table_guessed and any(evidence.has_several_boxes for evidence in found):
        if_mistaken = "To classify the whole pictures that have one class, give the table's path"
        raise other_task_error(f"{path}: {text}", DETECTION, if_mistaken)
    diagnostics.add(f"boxes are not used, since whole pictures are classified; for object detection, {OWN_LOOP}", text)


def _role_name(name: str, ignored_words: Collection[str] = ()) -> str:
    return "".join(word for word in title_words(name) if word not in ("dir", *HELD_OUT_BY_SPLIT, *ignored_words))


def _is_input(role: str) -> bool:
    return bool(role and INPUTS.fullmatch(role))


def _target_task(role: str) -> Task | None:
    return next((task for task, pattern in TARGETS.items() if role and pattern.fullmatch(role)), None)


def _sample_key(name: str) -> str:
    """Return what the names of an input and its target share: 7 for img_7.jpg, 7_mask.png and 7x2.png."""
    stem = re.sub(r"(?<=\d)x[2-8]$|_leftimg8bit$|_gt(fine|coarse)_\w+$", "", _stem(name).casefold())
    return " ".join(re.findall(r"\d+", stem)) or stem.removesuffix("_mask")


def _paired_pictures(pictures: Sequence[str], ignored_words: Collection[str] = ()) -> Evidence | None:
    """Find pictures whose folder or name marks them as targets, and of which most have an input of the same name."""
    folders = {name.rpartition("/")[0] for name in pictures}
    roles = {folder: [_role_name(part, ignored_words) for part in folder.split("/")] for folder in folders}
    task_by_folder = {folder: next(filter(None, map(_target_task, roles[folder])), None) for folder in folders}
    tasks = {
        name: task_by_folder[name.rpartition("/")[0]] or (SEGMENTATION if MASK_FILE.fullmatch(name) else None)
        for name in pictures
    }
    targets = {name: task for name, task in tasks.items() if task}
    # A folder such as no_mask beside mask is a class, and holds no inputs.
    input_folders = {name.rpartition("/")[0] for name in targets} | {
        folder for folder in folders if not roles[folder][-1] or any(map(_is_input, roles[folder]))
    }
    inputs: dict[str, list[str]] = {}
    for name in pictures if targets else ():
        if name not in targets and name.rpartition("/")[0] in input_folders:
            inputs.setdefault(_sample_key(name), []).append(name)
    paired = [name for name in targets if _sample_key(name) in inputs]
    if 2 * len(paired) <= len(targets) or 10 * len(paired) < len(inputs):
        return None
    (partner,) = get_close_matches(paired[0], inputs[_sample_key(paired[0])], n=1, cutoff=0)
    return Evidence(targets[paired[0]], _describe_pair(partner, paired[0]))


def _describe_pair(first: str, second: str) -> str:
    return f"the pictures come in pairs, such as {format_examples([first])} and {format_examples([second])}"


def _same_scenes(tree: Tree, items: Sequence[Item], classes: Sequence[str]) -> Evidence | None:
    """Find that two classes have pictures of the same names, which resemble each other more than other pictures do."""
    first, second = ({_sample_key(item.name): item.name for item in items if item.label == c} for c in classes)
    keys = sorted(first.keys() & second.keys())
    if len(keys) < max(2, 0.9 * max(len(first), len(second))):
        return None
    keys = keys[:: max(1, len(keys) // SCENES_COMPARED)][:SCENES_COMPARED]
    names = [side[key] for side in (first, second) for key in keys]
    try:
        pixels = np.array([read_image(tree.read(name), (16, 16, 1), name=name, fit="crop").ravel() for name in names])
    except DataError:
        return None
    if not np.ptp(pixels, axis=1).all():
        return None
    correlations = np.corrcoef(pixels)[: len(keys), len(keys) :]
    is_pair = (correlations.diagonal() > SCENE_CORRELATION_MIN) & (correlations.argmax(axis=1) == np.arange(len(keys)))
    return Evidence(IMAGE_TO_IMAGE, _describe_pair(names[0], names[len(keys)])) if is_pair.mean() > 0.8 else None


def _listed_pairs(tree: Tree, items: Sequence[Item]) -> Evidence | None:
    """Find a table whose rows each name a picture of both classes."""
    label_by_name = {item.name: item.label for item in items}
    for table in [name for name in tree.names if name.lower().endswith((".csv", ".tsv"))][:FILES_INSPECTED]:
        lines = _head(tree, table).splitlines()[1 : 1 + SCENES_COMPARED]
        rows = [[name for name in _picture_names(line) if name in label_by_name] for line in lines]
        if rows and all(len(row) == len({label_by_name[name] for name in row}) == 2 for row in rows):
            has_masks = re.search(rb"mask|seg", _head(tree, table).partition(b"\n")[0].lower())
            return Evidence(SEGMENTATION if has_masks else IMAGE_TO_IMAGE, _describe_pair(*rows[0]))
    return None


def _annotations(tree: Tree) -> Iterator[Evidence]:
    """Yield evidence from a few files of each type. Files that are named like a picture are preferred."""
    stems = {_stem(name) for name in tree.pictures}
    for suffix in dict.fromkeys(suffix for suffixes, *_ in ANNOTATIONS for suffix in suffixes):
        names = [name for name in tree.names if name.lower().endswith(suffix) and tree.sizes[name]]
        sidecars = [name for name in names if _stem(name) in stems]
        for name in (sidecars if sidecars or suffix == ".txt" else names)[:FILES_INSPECTED]:
            content = _head(tree, name)
            for suffixes, task, what, pattern in ANNOTATIONS:
                if suffix in suffixes and pattern.search(content):
                    boxes = content.strip().count(b"\n") if ".csv" in suffixes else len(pattern.findall(content))
                    pictures = len(set(_picture_names(content))) or len(tree.pictures)
                    has_several = not sidecars and boxes > BOXES_PER_PICTURE_MAX * pictures
                    yield Evidence(task, f"{format_examples([name])} holds {what}", has_several)
                    break


def _stem(name: str) -> str:
    return name.rpartition("/")[2].rpartition(".")[0]


def _head(tree: Tree, name: str) -> bytes:
    try:
        return tree.read(name, min(tree.sizes[name], ANNOTATION_BYTES_MAX))
    except DataError:
        return b""


def _picture_names(content: bytes) -> list[str]:
    return list(filter(is_picture, re.findall(r'[^",;\t\r\n]+', content.decode(errors="replace"))))
