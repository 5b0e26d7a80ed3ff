"""Finds pictures that occur more than once, so that none has two classes and none tests a model that has seen it.

Identical files are found before the data are split. Copies that were saved again are found in the prepared samples.
"""

from __future__ import annotations

import contextlib
import hashlib
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.sources.picture_files import READABLE
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import HELD_OUT_FROM, Item, Oddities, Reader
from gossip.errors import DataError

COMPARED_MOST = 10_000  # samples that are all compared with each other; among more, only equal ones are found
SKETCH_SIDE = 8  # blocks, to which an image is reduced for that
BURST_SAMPLES = 16
AT_ONCE = 256  # rows of the matrix of distances
NEIGHBOUR = 6  # so up to this many versions of one picture are found
# A copy is this many times as near as the NEIGHBOUR-th nearest sample. The distance is relative, because the pictures
# of a fixed camera are all alike. Among 3,060 photos of Caltech-101, 6 found all of 60 recompressed copies,
# and 8 found 58.
NEARER = {"uint8": 6, "float32": 3}
# At this size, 918 resized and recompressed photos of Caltech-101 all had a correlation above 0.98 with their original.
CONFIRMED_SHAPE, CORRELATION_LEAST = (24, 24, 1), 0.98


def without_copies(
    items: Sequence[Item], sizes: Sequence[int], content: Callable[[int], bytes], odd: Oddities, options: ReadOptions
) -> list[int]:
    """The numbers of the items to keep: one of identical picture files, or none if their classes differ.

    sizes: of the files; only those of equal size are read. content: a file by its number.

    For private data, each set of identical files is decided by itself, so that one more picture changes at most one
    item. If whole groups are protected, pictures are compared only within their group.
    """
    groups = _identical(sizes, content)
    if options.is_private and options.has_explicit_group:
        groups = [
            [index for index in copies if items[index].group == owner]
            for copies in groups
            for owner in sorted({items[index].group for index in copies})
        ]
    if not options.is_private and len(groups) < HELD_OUT_FROM <= len(items) / max(1, len(groups)):
        return [*range(len(items))]  # too few would remain to hold any out; `prepare` reports the copies
    while not options.is_private and (album := _album([{items[n].label for n in group} for group in groups])):
        names = (item.name for item in items if item.label == album)
        odd.leave_out(f"pictures in {album}, which is not a class but repeats other classes", *names)
        groups = [rest for group in groups if (rest := [number for number in group if items[number].label != album])]
    trained = {items[group[0]].label for group in groups if not any(items[number].is_held_out for number in group)}
    kept = []
    for group in groups:
        if len({items[number].label for number in group}) > 1:
            odd.leave_out("identical pictures in different classes", *(items[number].name for number in group))
            continue
        # The test part stays as it was given, unless nothing of the class would be left to train on.
        is_tested = not options.is_private and items[group[0]].label in trained
        first, *rest = sorted(group, key=lambda n: (bool(items[n].is_held_out) != is_tested, len(items[n].name)))
        kept.append(first)
        for number in rest:
            is_across = bool(items[number].is_held_out) != bool(items[first].is_held_out)
            reason = "copies of pictures that are in both the training and the held-out part"
            odd.leave_out(reason if is_across else "copies of other pictures", items[number].name)
    return sorted(kept)


def _identical(sizes: Sequence[int], content: Callable[[int], bytes]) -> list[list[int]]:
    counts, groups = Counter(sizes), dict[int | bytes, list[int]]()
    for number, size in enumerate(sizes):
        key: int | bytes = number
        with contextlib.suppress(DataError):  # named when it is decoded
            if counts[size] > 1 and READABLE.match(data := content(number)):
                key = hashlib.sha256(data).digest()
        groups.setdefault(key, []).append(number)
    return [*groups.values()]


def _album(pictures: Sequence[set[str]]) -> str:
    """A label such as "All", "Best of" or "cat copy"; "" if there is none. pictures: the labels of each.

    Most of its pictures are in two other classes or in its namesake, or all are in a larger one. Or it has most of the
    pictures of two others.
    """
    sizes = Counter(label for labels in pictures for label in labels)
    shared: dict[str, Counter[str]] = {}
    for labels in pictures:
        for label in labels if 1 < len(labels) <= NEIGHBOUR else ():
            shared.setdefault(label, Counter()).update(labels - {label})
    for label in sorted(shared, key=lambda label: (-len(shared[label]), -sizes[label], label)):
        others = shared[label]
        is_selection = 2 * others.total() > sizes[label] and (len(others) > 1 or min(others) in label)
        is_subset = any(count == sizes[label] < sizes[other] for other, count in others.items())
        if is_selection or is_subset or sum(2 * count > sizes[other] for other, count in others.items()) > 1:
            return label
    return ""


class Lookalikes:
    """Collects prepared samples, and finds those that may show the same picture. is_exact: only equal ones count."""

    def __init__(self, *, is_exact: bool) -> None:
        self._is_exact, self._nearer = is_exact, 0
        self._digests: list[int] = []
        self._sketches: list[NDArray[np.float64]] = []

    def add(self, samples: Inputs) -> None:
        """samples: uint8[n, height, width, channels], at least SKETCH_SIDE high and wide, or float32 features."""
        self._digests += [hash(sample.tobytes()) for sample in samples]
        if self._is_exact:
            return
        self._nearer = NEARER[samples.dtype.name]
        if samples.dtype == np.uint8:
            count, height, width, channels = samples.shape
            rows = _blocks(height) @ samples.reshape(count, height, -1).astype(np.float64)
            values = _blocks(width) @ rows.reshape(-1, width, channels)
        else:
            values = np.rint(samples.astype(np.float64) * 1024)  # whole numbers add up to the same on every machine
        self._sketches.append(values.reshape(len(samples), -1))

    def pairs(self) -> list[tuple[int, int]]:
        """(an earlier sample, a later one that is near it), numbered in the order in which they were added."""
        first: dict[int, int] = {}
        found = {(first.setdefault(digest, number), number) for number, digest in enumerate(self._digests)}
        if self._sketches and len(self._digests) > NEIGHBOUR:
            sketches = np.concatenate(self._sketches)
            squares = np.einsum("ij,ij->i", sketches, sketches)
            for begin in range(0, len(sketches), AT_ONCE):
                rows = slice(begin, begin + AT_ONCE)
                distances = squares[rows, np.newaxis] + squares - 2 * sketches[rows] @ sketches.T
                usual = np.partition(distances, NEIGHBOUR)[:, [NEIGHBOUR]]
                found |= {(b, begin + a) for a, b in np.argwhere(distances * self._nearer**2 < usual).tolist()}
        return sorted((a, b) for a, b in found if a < b)


def look_the_same(pictures: Reader, pair: tuple[int, int]) -> bool:
    """Whether the pixels of two items agree, perhaps mirrored.

    `Lookalikes` also pairs different pictures that are unlike all others: a small class, or drawings among photos.
    """
    try:
        both = [pictures.pixels(number, CONFIRMED_SHAPE, "crop") for number in pair]
    except DataError:  # one has gone since it was prepared
        return True
    a, b = (pixels - pixels.mean() for pixels in both)
    product = max((a * b).sum(), (a * b[:, ::-1]).sum())
    return bool(product >= CORRELATION_LEAST * np.linalg.norm(a) * np.linalg.norm(b))


def in_bursts(items: Sequence[Item], pictures: Reader, trained: Sequence[int], held_out: Sequence[int]) -> list[str]:
    """Of a few held-out pictures, those that look the same as the training picture before them; [] unless most do.

    Frames of a video or a webcam are too many for `Lookalikes`, and too few would be left without them.
    """

    def place(number: int) -> tuple[str, str]:
        return items[number].label, items[number].name

    ordered, tried = sorted(trained, key=place), held_out[:BURST_SAMPLES]
    pairs = [(number, ordered[max(0, bisect(ordered, place(number), key=place) - 1)]) for number in tried if ordered]
    found = [items[a].name for a, b in pairs if items[a].label == items[b].label and look_the_same(pictures, (a, b))]
    return found if 2 * len(found) > len(tried) else []


def _blocks(side: int) -> NDArray[np.float64]:
    """[SKETCH_SIDE, side]: the matrix that adds up the pixels of each block."""
    return np.eye(SKETCH_SIDE)[np.arange(side) * SKETCH_SIDE // side].T.copy()
