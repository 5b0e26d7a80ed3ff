"""Finds duplicate pictures, to prevent conflicting labels and leakage from the training set into the test set.

Identical files are found before the data are split. Re-encoded copies are found among the prepared samples.

"Private" data are trained on with differential privacy (the option --epsilon). A sketch is a small vector that stands
in for a picture when distances are computed.
"""

import contextlib
import hashlib
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs
from gossip.data.sources.picture_files import PICTURE_SIGNATURE
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import HELD_OUT_CLASS_SIZE_MIN, DataDiagnostics, Item, Reader
from gossip.errors import DataError

PAIRWISE_SAMPLES_MAX = 10_000  # pairwise comparison limit; larger sets are only checked for exact duplicates
SKETCH_SIDE = 8  # images are pooled to this height and width for the pairwise comparison
# The number of held-out pictures that `find_leaked_frames` examines.
VIDEO_CHECK_SAMPLES = 16
DISTANCE_BATCH_ROWS = 256  # rows of the distance matrix that are computed at a time
# A picture's distances are compared with the distance to its sixth-nearest neighbour, the "reference neighbour". So up
# to six versions of a picture can be found.
NEIGHBOUR_RANK = 6
# A duplicate must be this many times closer than the reference neighbour. The threshold is relative, because all
# pictures from a fixed camera are similar. Among 3,060 photos of Caltech-101, a ratio of 6 found all 60
# recompressed copies, and a ratio of 8 found 58. The keys are the dtypes of pixels and of features.
DISTANCE_RATIOS = {"uint8": 6, "float32": 3}
# At this size, 918 resized and recompressed photos of Caltech-101 all had a correlation above 0.98 with their original.
COMPARISON_SHAPE = (24, 24, 1)
CORRELATION_MIN = 0.98


def deduplicate_pictures(
    items: Sequence[Item],
    sizes: Sequence[int],
    content: Callable[[int], bytes],
    diagnostics: DataDiagnostics,
    options: ReadOptions,
) -> list[int]:
    """Choose one file from each set of identical pictures, or none if their labels conflict.

    For private data, each set is handled independently, so that adding a picture changes at most one item. If the
    privacy guarantee covers entire groups, pictures are compared only within their group.

    Args:
        items: The labelled pictures.
        sizes: Their file sizes. Only files that share a size are read.
        content: Returns the content of the file at an index.
        diagnostics: Receives the files that are left out.
        options: The privacy and grouping settings.

    Returns:
        The sorted indices of the items to keep.
    """
    duplicate_sets = _group_identical(sizes, content)
    if options.is_private and options.has_explicit_group:
        duplicate_sets = [
            [index for index in copies if items[index].group == group_id]
            for copies in duplicate_sets
            for group_id in sorted({items[index].group for index in copies})
        ]
    if not options.is_private and len(duplicate_sets) < HELD_OUT_CLASS_SIZE_MIN <= len(items) / max(
        1, len(duplicate_sets)
    ):
        # Deduplication would leave too few pictures for a test set, so keep all of them. `prepare` reports the copies.
        return [*range(len(items))]
    while not options.is_private and (
        album := _find_album_label([{items[n].label for n in duplicates} for duplicates in duplicate_sets])
    ):
        names = (item.name for item in items if item.label == album)
        diagnostics.leave_out(f"pictures in {album}, which is not a class but repeats other classes", *names)
        duplicate_sets = [
            rest
            for duplicates in duplicate_sets
            if (rest := [index for index in duplicates if items[index].label != album])
        ]
    training_labels = {
        items[duplicates[0]].label
        for duplicates in duplicate_sets
        if not any(items[index].is_held_out for index in duplicates)
    }
    kept_indices = []
    for duplicates in duplicate_sets:
        if len({items[index].label for index in duplicates}) > 1:
            diagnostics.leave_out(
                "identical pictures in different classes", *(items[index].name for index in duplicates)
            )
            continue
        # If a picture is in both splits, keep the test copy, unless its class would then have no training picture.
        keep_test_copy = not options.is_private and items[duplicates[0]].label in training_labels
        first, *rest = sorted(
            duplicates, key=lambda n: (bool(items[n].is_held_out) != keep_test_copy, len(items[n].name))
        )
        kept_indices.append(first)
        for index in rest:
            crosses_split = bool(items[index].is_held_out) != bool(items[first].is_held_out)
            reason = "copies of pictures that are in both the training and the held-out part"
            diagnostics.leave_out(reason if crosses_split else "copies of other pictures", items[index].name)
    return sorted(kept_indices)


def _group_identical(sizes: Sequence[int], content: Callable[[int], bytes]) -> list[list[int]]:
    """Group the file indices by identical content."""
    counts = Counter(sizes)
    groups: dict[int | bytes, list[int]] = {}
    for index, size in enumerate(sizes):
        key: int | bytes = index
        with contextlib.suppress(DataError):  # the error is reported when the file is decoded
            if counts[size] > 1 and PICTURE_SIGNATURE.match(data := content(index)):
                key = hashlib.sha256(data).digest()
        groups.setdefault(key, []).append(index)
    return [*groups.values()]


def _find_album_label(pictures: Sequence[set[str]]) -> str:
    """Return a label that only repeats other classes, such as "All", "Best of" or "cat copy", or "" if there is none.

    `pictures` holds the set of labels of each distinct picture. A label qualifies in any of these cases:

    - Most of its pictures are also in other classes: in at least two, or in one whose name is part of the label.
    - All its pictures are also in one larger class.
    - It contains most of the pictures of two other classes.
    """
    sizes = Counter(label for labels in pictures for label in labels)
    overlaps: dict[str, Counter[str]] = {}  # label -> the number of pictures that it shares with each other label
    for labels in pictures:
        for label in labels if 1 < len(labels) <= NEIGHBOUR_RANK else ():
            overlaps.setdefault(label, Counter()).update(labels - {label})
    for label in sorted(overlaps, key=lambda label: (-len(overlaps[label]), -sizes[label], label)):
        others = overlaps[label]
        mostly_repeats_others = 2 * others.total() > sizes[label] and (len(others) > 1 or min(others) in label)
        is_subset = any(count == sizes[label] < sizes[other] for other, count in others.items())
        if mostly_repeats_others or is_subset or sum(2 * count > sizes[other] for other, count in others.items()) > 1:
            return label
    return ""


class DuplicateFinder:
    """Collects prepared samples and finds near-duplicates, or only exact duplicates if `is_exact` is set."""

    def __init__(self, *, is_exact: bool) -> None:
        self._is_exact = is_exact
        self._distance_ratio = 0
        self._digests: list[int] = []
        self._sketches: list[NDArray[np.float64]] = []

    def add(self, samples: Inputs) -> None:
        """Add float32 features, or uint8[n, height, width, channels] images of at least SKETCH_SIDE pixels a side."""
        self._digests += [hash(sample.tobytes()) for sample in samples]
        if self._is_exact:
            return
        self._distance_ratio = DISTANCE_RATIOS[samples.dtype.name]
        if samples.dtype == np.uint8:
            count, height, width, channels = samples.shape
            rows = _pooling_matrix(height) @ samples.reshape(count, height, -1).astype(np.float64)
            values = _pooling_matrix(width) @ rows.reshape(-1, width, channels)
        else:
            # Round to integers, so that the distances are exact and identical on every machine.
            values = np.rint(samples.astype(np.float64) * 1024)
        self._sketches.append(values.reshape(len(samples), -1))

    def pairs(self) -> list[tuple[int, int]]:
        """Return candidate duplicates as (earlier, later) indices, in order of insertion."""
        first: dict[int, int] = {}
        candidates = {(first.setdefault(digest, index), index) for index, digest in enumerate(self._digests)}
        if self._sketches and len(self._digests) > NEIGHBOUR_RANK:
            sketches = np.concatenate(self._sketches)
            squared_norms = np.einsum("ij,ij->i", sketches, sketches)
            for begin in range(0, len(sketches), DISTANCE_BATCH_ROWS):
                rows = slice(begin, begin + DISTANCE_BATCH_ROWS)
                distances = squared_norms[rows, np.newaxis] + squared_norms - 2 * sketches[rows] @ sketches.T
                reference_distances = np.partition(distances, NEIGHBOUR_RANK)[:, [NEIGHBOUR_RANK]]
                candidates |= {
                    (b, begin + a)
                    for a, b in np.argwhere(distances * self._distance_ratio**2 < reference_distances).tolist()
                }
        return sorted((a, b) for a, b in candidates if a < b)


def is_duplicate_pair(pictures: Reader, pair: tuple[int, int]) -> bool:
    """Confirm a candidate pair by checking that its pixels are strongly correlated, allowing for mirroring.

    This is needed because `DuplicateFinder` also pairs distinct outliers, such as a few drawings among photos.
    """
    try:
        images = [pictures.pixels(index, COMPARISON_SHAPE, "crop") for index in pair]
    except DataError:  # a file was removed after it was prepared
        return True
    a, b = (pixels - pixels.mean() for pixels in images)
    product = max((a * b).sum(), (a * b[:, ::-1]).sum())
    return bool(product >= CORRELATION_MIN * np.linalg.norm(a) * np.linalg.norm(b))


def find_leaked_frames(
    items: Sequence[Item], pictures: Reader, trained: Sequence[int], held_out: Sequence[int]
) -> list[str]:
    """Detect consecutive video frames that are split between the training set and the test set.

    A video has too many similar frames for `DuplicateFinder`, and removing them would leave too few samples.

    Returns:
        The names of sampled held-out pictures that match the preceding training picture; [] unless most of them do.
    """

    def sort_key(index: int) -> tuple[str, str]:
        return items[index].label, items[index].name

    ordered = sorted(trained, key=sort_key)
    sample = held_out[:VIDEO_CHECK_SAMPLES]
    pairs = [
        (index, ordered[max(0, bisect(ordered, sort_key(index), key=sort_key) - 1)]) for index in sample if ordered
    ]
    matches = [
        items[a].name for a, b in pairs if items[a].label == items[b].label and is_duplicate_pair(pictures, (a, b))
    ]
    return matches if 2 * len(matches) > len(sample) else []


def _pooling_matrix(side: int) -> NDArray[np.float64]:
    """Return the [SKETCH_SIDE, side] matrix that sum-pools one axis of an image."""
    return np.eye(SKETCH_SIDE)[np.arange(side) * SKETCH_SIDE // side].T.copy()
