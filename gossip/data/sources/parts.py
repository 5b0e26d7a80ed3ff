"""Tells folders that are parts of a data set from folders that are its classes.

train and test are parts, however they are called: training_set, x_test, seg_train, trainImages. So are fold1 and fold2,
or a folder for each day, if the same folders are inside each of them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

# Words for a part, in small letters -> whether it is held out; None where it has no labels.
PARTS: dict[str, bool | None] = {
    **dict.fromkeys(("train", "training"), False),
    **dict.fromkeys(("test", "testing", "val", "valid", "validation", "eval", "dev", "holdout"), True),
    **dict.fromkeys(("unlabelled", "unlabeled", "unsup", "pred", "predict"), None),
}
# Words that add nothing to one of them.
EMPTY_WORDS = {
    *("set", "data", "dataset", "split", "sample", "samples", "file", "files", "x", "y", "image", "images", "img"),
    *("imgs", "picture", "pictures", "pic", "pics", "photo", "photos"),
}
# With a number behind them, these name no class.
NUMBERED_WORDS = EMPTY_WORDS | {"part", "fold", "batch", "shard", "chunk", "session", "folder", "day", "week"}


class Role(NamedTuple):
    """What a folder is that is a part. is_held_out: None where its name does not say. name: the class in it, or ""."""

    is_held_out: bool | None
    name: str = ""


def roles(inside: Mapping[str, Collection[str]]) -> dict[str, Role]:
    """The folders of one level by name, if all are parts of the data; {} if they are classes.

    inside: the names of the folders in each of them.
    """
    words = {name: _words(name) for name in inside}
    said = {name: [word for word in found if word in PARTS] for name, found in words.items()}
    rests = {name: tuple(w for w in words[name] if w not in PARTS and w not in EMPTY_WORDS) for name in inside}
    if len(inside) == 1:
        ((name, found),) = said.items()
        return {name: Role(PARTS[found[0]] if len(found) == 1 and not rests[name] else None)}
    if any(said.values()) and not any(rests.values()):  # train, test and images
        return {name: Role(PARTS[found[-1]] if found else None) for name, found in said.items()}
    if all(len(found) == 1 for found in said.values()):
        signed = {name: _class_in(name) for name in inside}
        counts = Counter(signed.values())
        is_finer = len(counts) > len({*rests.values()}) and all(rests.values()) and not any(inside.values())
        if is_finer and min(counts.values()) > 1:  # train_A+, test_A+, train_A- ...
            return {name: Role(PARTS[found[0]], signed[name]) for name, found in said.items()}
        if len({*filter(None, rests.values())}) == 1:  # seg_train and seg_test
            return {name: Role(PARTS[found[0]]) for name, found in said.items()}
        if all(rests.values()) and min(Counter(rests.values()).values()) > 1:  # train_cats, test_cats, train_dogs ...
            return {name: Role(PARTS[found[0]], " ".join(rests[name])) for name, found in said.items()}
    if are_numbered(inside) and _repeat(inside.values()):
        return dict.fromkeys(inside, Role(None))
    return {}


def are_numbered(names: Collection[str]) -> bool:
    """Whether they differ in numbers alone, as fold1 and fold2, or dates."""
    return len(names) > 1 and len({re.sub(r"\d+", "0", name.casefold()) for name in names}) == 1


def are_numbered_parts(names: Collection[str]) -> bool:
    """Whether they are called like parts: images_part_1 and images_part_2."""
    return are_numbered(names) and not NUMBERED_WORDS.isdisjoint(_words(next(iter(names))))


def part_of(name: str) -> bool | None:
    """Whether a file is held out, by the words in its path, the last first; None where it does not say."""
    return next((PARTS[word] for word in reversed(_words(name)) if word in PARTS), None)


def _class_in(name: str) -> str:
    """What is left of a folder's name without the word for its part, with digits and signs: cd4- for train_CD4-."""
    word = "|".join(sorted(PARTS, key=len, reverse=True))
    return re.sub(rf"^({word})[ _.-]?|[ _.-]?({word})$|[ _.-]({word})(?=[ _.-])", "", name.casefold(), count=1)


def _repeat(inside: Collection[Collection[str]]) -> bool:
    """Whether most names of inner folders are in several of the outer ones: those do not tell what is in them."""
    counts = Counter(name.casefold() for names in inside for name in set(names))
    return len(counts) > 1 and 2 * sum(count > 1 for count in counts.values()) >= len(counts)


def _words(name: str) -> Sequence[str]:
    """In small letters: training, set for TrainingSet, training_set and trainingset."""
    words: list[str] = []
    for word in re.findall(r"[^\W\d_]+", re.sub(r"(?<=[^\W\d_A-Z])(?=[A-Z])", " ", name)):
        word = word.casefold()
        joined = [(part, word.replace(part, "", 1)) for part in PARTS if word.startswith(part) or word.endswith(part)]
        words += next(((part, rest) for part, rest in joined if rest in EMPTY_WORDS), (word,))
    return words
