"""Preprocesses a data set once: decodes, resizes, splits and shuffles the samples, and writes them to disk.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.

The same source and the same options give the same files, byte for byte. A process that is killed leaves finished chunks
and a journal, from which the next run resumes.
"""

import contextlib
import hashlib
import json
import shutil
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from gossip.data.chunks import (
    HELD_OUT_NAMES_FILE,
    MANIFEST,
    PARTS,
    Chunk,
    Inputs,
    Manifest,
    Part,
    chunk_name,
    decode_chunk_samples,
    encode_held_out_names,
    sample_bytes,
)
from gossip.data.images import Fit, Shape
from gossip.data.previews import SHAPE as PREVIEW_SHAPE
from gossip.data.previews import encode_preview, write_previews
from gossip.data.recipes import Dtype, Format, Recipe, RecipeFile
from gossip.data.sources.account import FILE_SUMMARY_NAME, UNREADABLE
from gossip.data.sources.copies import PAIRWISE_SAMPLES_MAX, DuplicateFinder, find_leaked_frames, is_duplicate_pair
from gossip.data.sources.equal_rows import held_out_by_content
from gossip.data.sources.groups import held_out_by_group
from gossip.data.sources.picture_files import signature_skip_reason
from gossip.data.sources.source import HELD_OUT_CLASS_SIZE_MIN, HELD_OUT_SHARE, Photos, Reader, Source, natural_sorted
from gossip.data.sources.time_order import held_out_by_time
from gossip.errors import DataError, cause
from gossip.platforms.limits import available_cores
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import parse_json
from gossip.util.units import format_bytes

# Chunks are small enough to download in seconds, and numerous enough to be divided among dozens of nodes.
CHUNK_BYTES = 4 << 20
CHUNKS = 64  # the number of training chunks, unless that would make them larger than CHUNK_BYTES
JOURNAL = "unfinished.jsonl"
# The number of images that are inspected to choose the common image size.
SAMPLED_ITEMS = 200
SIDE = 64  # default image height and width in pixels
LARGE_SET_SIDE = 32
# A data set with at least this many samples gets smaller images and a smaller held-out fraction.
LARGE_SET_ITEMS = 20_000
LARGE_SET_HELD_OUT = 0.1
HELD_OUT_MAX = 10_000  # the default limit on the number of held-out samples
PHOTO_SIDE_MIN = 32  # pixels; smaller images, such as digits, are often nearly equal without being copies
PREFETCH_BATCHES = 2  # batches that are decoded ahead of the one being written
TIMED_ITEMS = 8  # items that are decoded to estimate the total time
VIDEO_FRAMES_WARNING = (
    "most held-out pictures nearly repeat a training picture, as in a video, so the accuracy is too high; for a fair "
    "test, put separate recordings into folders train and test. Examples"
)

Report = Callable[[int, int], None]
"""A progress callback, called with the number of finished items and the total."""


class DecodedBatch(NamedTuple):
    """A decoded batch in chunk format. `unreadable` maps the positions of skipped items to their errors."""

    content: bytes
    sha256: str
    unreadable: dict[int, str]


@dataclass(frozen=True, slots=True)
class ImageOptions:
    """Options for preparing images. Those left as None are inferred from the data. `size` is (height, width)."""

    size: tuple[int, int] | None = None
    is_grey: bool | None = None
    fit: Fit = "pad"
    held_out: float | None = None  # share of each class to hold out if the source has no split
    seed: int = 1
    normalisation: tuple[tuple[float, ...], tuple[float, ...]] | None = None  # mean and std; None: as measured


DEFAULTS = ImageOptions()


@dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """The layout of the data set that `prepare` will write. `batches` holds each chunk's split and item indices."""

    source: Source
    options: ImageOptions
    shape: Shape
    classes: tuple[str, ...]
    batches: Sequence[tuple[Part, Sequence[int]]]
    dtype: Dtype = "uint8"

    @property
    def samples(self) -> int:
        return sum(len(item_indices) for _, item_indices in self.batches)

    @property
    def bytes(self) -> int:
        """The size of the prepared samples on disk."""
        return self.samples * sample_bytes(self.shape, self.dtype)

    def seconds(self) -> float:
        """Estimate the preparation time, excluding any backbone, by decoding a few items."""
        start_time = time.perf_counter()
        indices = self.source.evenly_spaced_indices(TIMED_ITEMS)
        for index in indices:
            with contextlib.suppress(DataError, OSError):  # `prepare` reports both
                self.source.reader.pixels(index, self.shape, self.options.fit)
        return (time.perf_counter() - start_time) / len(indices) * self.samples / available_cores()


def plan(source: Source, options: ImageOptions, classes: Sequence[str] = ()) -> Plan:
    """Choose a common sample shape, split and shuffle the items, and assign them to chunks.

    Args:
        source: The labelled data.
        options: The image size, held-out share and seed.
        classes: The swarm's classes, which must include the source's. If given, two items are enough.

    Raises:
        DataError: If no sampled picture is readable, or there are too few items or classes.
    """
    shape = _shape(source, options)
    dtype = source.dtype if source.dtype != "uint8" and shape == source.reader.shape(0) else "uint8"
    held_out = {index for index, item in enumerate(source.items) if item.is_held_out}
    has_split = 0 < len(held_out) < len(source.items)
    if not has_split or (options.held_out is not None and not classes):
        held_out = _choose_member_held_out(source, dtype) if classes else _choose_held_out(source, options)
    # RandomState gives the same permutation in every version of numpy (NEP 19).
    order = np.random.RandomState(options.seed).permutation(len(source.items))
    parts: dict[Part, list[int]] = {
        "test": [index for index in order.tolist() if index in held_out],
        "train": [index for index in order.tolist() if index not in held_out],
    }
    if not all(parts.values()):
        message = (
            f"{len(source.items)} items are too few to hold some out; "
            f"expected a class with {HELD_OUT_CLASS_SIZE_MIN} items at least"
        )
        message += "".join(f"; {line}" for line in source.diagnostics.file_summary(len(source.items)).lines())
        raise DataError(
            "only one sample: training and testing need at least one each; add more" if classes else message
        )
    size = max(1, min(CHUNK_BYTES // sample_bytes(shape, dtype), -(-len(parts["train"]) // CHUNKS)))
    batches = [
        (part, parts[part][first : first + size]) for part in PARTS for first in range(0, len(parts[part]), size)
    ]
    return Plan(source, options, shape, tuple(classes) or _classes(source), batches, dtype)


def _classes(source: Source) -> tuple[str, ...]:
    """Return the classes that occur, and those that a table's schema declares. Raises DataError for fewer than two."""
    if not (source.schema and source.columns):
        return source.classes
    if len(source.schema.classes) < 2:
        raise DataError(f"the only class is {source.classes[0]}; expected two classes at least")
    return natural_sorted(source.schema.classes)


def prepare(layout: Plan, folder: Path, name: str, report: Report = lambda done, total: None) -> Recipe:
    """Write a data set to disk.

    Unreadable items and held-out duplicates of training pictures are skipped and added to the source's diagnostics.

    Args:
        layout: The result of `plan`.
        folder: The output folder.
        name: The data set's name.
        report: A progress callback.

    Returns:
        The data set's recipe.

    Raises:
        DataError: If the folder cannot be written, or too few readable items remain.
    """
    pool = ThreadPoolExecutor(available_cores())
    try:
        (folder / "chunks").mkdir(parents=True, exist_ok=True)
        _refuse_full_disk(layout, folder)
        manifest, names = _write_chunks(layout, folder, pool, report)
        file_summary = layout.source.diagnostics.file_summary(sum(chunk.samples for chunk in manifest.chunks))
        content = msgspec.json.format(msgspec.json.encode(manifest, order="sorted"), indent=1)
        write_atomically(
            folder / FILE_SUMMARY_NAME, json.dumps(msgspec.to_builtins(file_summary)).encode(), durable=False
        )
        write_atomically(folder / HELD_OUT_NAMES_FILE, encode_held_out_names(names, content), durable=False)
        write_atomically(folder / MANIFEST, content, durable=False)
        (folder / JOURNAL).unlink(missing_ok=True)
        for half_written in (folder / "chunks").glob(".*"):  # left behind by a killed process
            half_written.unlink()
    except OSError as error:
        raise DataError(f"{folder}: cannot be written ({cause(error)}); the finished chunks are kept") from error
    finally:
        pool.shutdown(cancel_futures=True)
    return build_prepared_recipe(manifest, content, name, layout.options, layout.source.photos)


def build_prepared_recipe(
    manifest: Manifest, content: bytes, name: str, options: ImageOptions, photos: Photos | None = None
) -> Recipe:
    """Build the recipe of a prepared data set.

    Args:
        manifest: Its manifest.
        content: The bytes of the manifest file.
        name: The data set's name.
        options: The options with which it was prepared.
        photos: The backbone details, if the samples are features of photos.
    """
    mean, std = options.normalisation or (manifest.mean, manifest.std)
    manifest_file = RecipeFile(
        role="manifest", name=MANIFEST, bytes=len(content), sha256=hashlib.sha256(content).hexdigest()
    )
    pixel_format: Format = "cropped-chunks" if options.fit == "crop" else "chunks"
    return Recipe(
        name=name,
        format="float-chunks" if manifest.dtype == "float32" else pixel_format,
        shape=manifest.shape,
        classes=manifest.classes,
        mean=mean,
        std=std,
        train_samples=manifest.samples("train"),
        test_samples=manifest.samples("test"),
        seed=options.seed,
        files=(manifest_file,),
        backbone=photos.backbone if photos else msgspec.UNSET,
        backbone_sha256=photos.backbone_sha256 if photos else msgspec.UNSET,
    )


# -- Planning -------------------------------------------------------------------------------------------------


def _shape(source: Source, options: ImageOptions) -> Shape:
    """Choose the sample shape: the original if all images are small and equal in size, or else a small square."""
    shapes = source.shapes(SAMPLED_ITEMS)
    if not shapes:
        raise DataError(f"{source.items[0].name}: not a readable picture, and neither are the others that were tried")
    if options.is_grey is None:
        channels = max(shape[2] for shape in shapes)
        if channels == 3 and not source.columns and _are_greyscale(source, source.evenly_spaced_indices(SAMPLED_ITEMS)):
            channels = 1
    else:
        channels = 1 if options.is_grey else 3
    if options.size is not None:
        return *options.size, channels
    are_small_and_uniform = len({shape[:2] for shape in shapes}) == 1 and max(shapes[0][:2]) <= SIDE
    if source.columns or source.dtype == "float32" or are_small_and_uniform:
        return *shapes[0][:2], channels
    shorter = sorted(min(shape[:2]) for shape in shapes)[len(shapes) // 2]
    side = min(LARGE_SET_SIDE if len(source.items) >= LARGE_SET_ITEMS else SIDE, max(8, shorter))
    return side, side, channels


def _are_greyscale(source: Source, indices: Sequence[int]) -> bool:
    """Return whether pictures that are stored as RGB are actually greyscale, as scans often are."""
    for index in indices[:: max(1, len(indices) // TIMED_ITEMS)]:
        with contextlib.suppress(DataError):
            pixels = source.reader.pixels(index, (16, 16, 3), "pad").astype(np.int16)
            if (pixels.max(axis=2) - pixels.min(axis=2)).max() > 8:  # tolerate JPEG colour artefacts
                return False
    return True


def _choose_held_out(source: Source, options: ImageOptions) -> set[int]:
    """Choose the test indices at random, stratified by class, unless the items have groups or an order in time."""
    count = len(source.items)
    share = options.held_out or min(
        HELD_OUT_SHARE if count < LARGE_SET_ITEMS else LARGE_SET_HELD_OUT, HELD_OUT_MAX / count
    )
    if by_time := held_out_by_time(source, share):
        return by_time
    if any(item.group for item in source.items):
        return held_out_by_group(source.items, share, options.seed)
    by_class = source.by_class(np.random.RandomState([options.seed, 1]).permutation(count).tolist())
    small_classes = [
        f"{label} ({len(indices)})" for label, indices in by_class.items() if len(indices) < HELD_OUT_CLASS_SIZE_MIN
    ]
    source.diagnostics.add("classes with hardly any samples, of which none is held out", *small_classes)
    large_classes = [indices for indices in by_class.values() if len(indices) >= HELD_OUT_CLASS_SIZE_MIN]
    return {index for indices in large_classes for index in indices[: max(1, round(share * len(indices)))]}


def _choose_member_held_out(source: Source, dtype: Dtype) -> set[int]:
    """Choose a member's test indices so that adding data later does not move training items into the test set.

    Each item is assigned by a hash of its name, so a class's held-out fraction only approximates HELD_OUT_SHARE. For
    float32 features, the content is hashed instead if possible, which keeps duplicates in one split across all members.
    Tables of uint8 samples are always split by name, so that swarms started by earlier versions keep their split.
    A table in time order gives its latest rows, and rows that are added later are later still.
    """
    if by_time := held_out_by_time(source, HELD_OUT_SHARE):
        return by_time
    if any(item.group for item in source.items):
        return held_out_by_group(source.items, HELD_OUT_SHARE, None)
    is_table = dtype == "float32" and not source.photos
    if is_table and (by_content := held_out_by_content(source, HELD_OUT_SHARE, HELD_OUT_CLASS_SIZE_MIN)):
        return by_content
    hashes = [_item_hash(source, index) for index in range(len(source.items))]
    held_out = {index for index, item_hash in enumerate(hashes) if item_hash < HELD_OUT_SHARE * 2**32}
    by_class = source.by_class(sorted(range(len(hashes)), key=hashes.__getitem__))
    held_out |= {indices[0] for indices in by_class.values() if len(indices) >= HELD_OUT_CLASS_SIZE_MIN}
    if len(hashes) > 1 and not held_out:
        return {hashes.index(min(hashes))}
    return held_out - {hashes.index(max(hashes))} if len(held_out) == len(hashes) else held_out


def _item_hash(source: Source, index: int) -> int:
    """Return a 32-bit hash of a photo's content, or of the name of any other item."""
    key = source.items[index].name.encode(errors="replace")
    if source.photos:
        with contextlib.suppress(DataError):
            key = source.reader.content(index)
    return int.from_bytes(hashlib.sha256(key).digest()[:4])


def _refuse_full_disk(layout: Plan, folder: Path) -> None:
    free = shutil.disk_usage(folder).free
    if layout.bytes > free:
        raise DataError(
            f"{folder}: {format_bytes(layout.bytes)} are needed and {format_bytes(free)} are free; make room, "
            "or choose another folder or smaller images"
        )


def _fingerprint(layout: Plan) -> str:
    """Hash everything that determines the output files, except the pictures' content."""
    settings = (
        layout.source.items,
        layout.shape,
        layout.dtype,
        layout.options.fit,
        [part for part, _ in layout.batches],
    )
    return hashlib.sha256(msgspec.json.encode((settings, layout.batches))).hexdigest()


# -- Writing ----------------------------------------------------------------------------------------------------------


def _write_chunks(layout: Plan, folder: Path, pool: ThreadPoolExecutor, report: Report) -> tuple[Manifest, list[str]]:
    """Write all chunks, and return the manifest and the held-out samples' names. Raises DataError or OSError."""
    source = layout.source
    statistics = _Statistics(layout)
    done = 0
    journal = _Journal(folder, _fingerprint(layout))
    chunks: list[Chunk] = []
    indices_by_split: dict[Part, list[int]] = {part: [] for part in PARTS}
    for index, batch in enumerate(_decode_batches(layout, journal, pool)):
        part, item_indices = layout.batches[index]
        if not isinstance(batch, DecodedBatch):
            batch = _pack_batch(layout, item_indices, [*batch])
            journal.finish(index, len(chunks), batch)
        if batch.content:
            chunks.append(statistics.add(part, batch.content, batch.sha256))
        for position, error in batch.unreadable.items():
            _note_unreadable(source, item_indices[position], error)
        indices_by_split[part] += [
            item for position, item in enumerate(item_indices) if position not in batch.unreadable
        ]
        done += len(item_indices)
        report(done, layout.samples)
    if leaked := _find_leaked(source, indices_by_split, statistics.duplicate_finder.pairs(), pool):
        chunks = _remove_leaked(leaked, chunks, folder, layout)
        indices_by_split["test"] = [
            item for position, item in enumerate(indices_by_split["test"]) if position not in leaked
        ]
    if source.photos:
        write_previews(folder, pool.map(partial(_preview, source.photos.reader), indices_by_split["test"]))
    manifest = statistics.manifest(chunks, indices_by_split)
    if statistics.are_photos and not source.items[indices_by_split["test"][0]].is_held_out:
        source.diagnostics.add(
            VIDEO_FRAMES_WARNING,
            *find_leaked_frames(
                source.items, (source.photos or source).reader, indices_by_split["train"], indices_by_split["test"]
            ),
        )
    if source.diagnostics.file_count:  # the samples are picture files, not arrays or table rows
        training_indices_by_class = source.by_class(indices_by_split["train"])
        source.diagnostics.add(
            "classes without a picture to train on", *(c for c in source.classes if c not in training_indices_by_class)
        )
    return manifest, [source.items[index].name for index in indices_by_split["test"]]


def _decode_batches(
    layout: Plan, journal: _Journal, pool: ThreadPoolExecutor
) -> Iterator[DecodedBatch | Iterator[Inputs | str]]:
    """Yield each batch in order: from the journal if it is finished, or else as an iterator of images or errors.

    Later batches are decoded in threads while the caller writes, since Pillow releases the GIL.
    """

    def pixels(index: int) -> Inputs | str:
        try:
            return layout.source.reader.pixels(index, layout.shape, layout.options.fit)
        except DataError as error:
            return str(error)

    pending: deque[DecodedBatch | Iterator[Inputs | str]] = deque()
    for index, (_, item_indices) in enumerate(layout.batches):
        pending.append(journal.finished(index) or pool.map(pixels, item_indices))
        if len(pending) > PREFETCH_BATCHES:
            yield pending.popleft()
    yield from pending


def _pack_batch(layout: Plan, item_indices: Sequence[int], results: Sequence[Inputs | str]) -> DecodedBatch:
    unreadable = {position: result for position, result in enumerate(results) if isinstance(result, str)}
    images = [result.tobytes() for result in results if not isinstance(result, str)]
    class_indices = {label: index for index, label in enumerate(layout.classes)}
    labels = [
        class_indices[layout.source.items[item].label]
        for position, item in enumerate(item_indices)
        if position not in unreadable
    ]
    content = b"".join([*images, np.array(labels, "<u2").tobytes()])
    return DecodedBatch(content, hashlib.sha256(content).hexdigest() if content else "", unreadable)


def _note_unreadable(source: Source, index: int, error: str) -> None:
    """Report an unreadable item, checking whether a ".jpg" is really a HEIC file or a cloud placeholder."""
    reason = ""
    with contextlib.suppress(DataError):
        reason = signature_skip_reason(source.reader.content(index))
    source.diagnostics.leave_out(reason or UNREADABLE, source.items[index].name if reason else error)


def _find_leaked(
    source: Source, indices_by_split: Mapping[Part, list[int]], pairs: list[tuple[int, int]], pool: ThreadPoolExecutor
) -> set[int]:
    """Return the positions in the test set of samples to drop because they duplicate a training picture.

    `pairs` holds the candidates from `DuplicateFinder`. A test split that was supplied as an array is never
    changed.
    """
    indices = [index for part in PARTS for index in indices_by_split[part]]
    train_count = len(indices_by_split["train"])
    items = [source.items[index] for index in indices]
    # Keep the pairs that span both splits, or that have conflicting labels.
    pairs = [(a, b) for a, b in pairs if a < train_count <= b or items[a].label != items[b].label]
    if source.diagnostics.file_count:  # the samples are picture files
        confirm = partial(is_duplicate_pair, (source.photos or source).reader)
        pairs = [*compress(pairs, pool.map(confirm, [(indices[a], indices[b]) for a, b in pairs]))]
    conflicts = (f"{items[a].name} and {items[b].name}" for a, b in pairs if items[a].label != items[b].label)
    source.diagnostics.add("pictures that look the same and have different classes", *conflicts)
    positions = sorted({b for a, b in pairs if items[a].label == items[b].label})
    names = [items[position].name for position in positions]
    if len(positions) == len(indices_by_split["test"]) or (not source.diagnostics.file_count and items[-1].is_held_out):
        source.diagnostics.add("images that are both trained on and held out, which inflates the accuracy", *names)
        return set()
    source.diagnostics.leave_out("held-out pictures that look the same as one that is trained on", *names)
    return {position - train_count for position in positions}


def _remove_leaked(leaked: set[int], chunks: list[Chunk], folder: Path, layout: Plan) -> list[Chunk]:
    """Rewrite the test chunks, which come last, without the samples at the `leaked` positions."""
    new_chunks = [chunk for chunk in chunks if chunk.part == "train"]
    first = 0
    for index in range(len(new_chunks), len(chunks)):
        images, labels = decode_chunk_samples((folder / chunk_name(index)).read_bytes(), layout.shape, layout.dtype)
        (folder / chunk_name(index)).unlink()
        keep_mask = np.array([first + position not in leaked for position in range(len(labels))])
        first += len(labels)
        if content := images[keep_mask].tobytes() + labels[keep_mask].tobytes():
            write_atomically(folder / chunk_name(len(new_chunks)), content, durable=False)
            digest = hashlib.sha256(content).hexdigest()
            new_chunks.append(Chunk(part="test", samples=int(keep_mask.sum()), bytes=len(content), sha256=digest))
    return new_chunks


def _preview(photos: Reader, index: int) -> bytes:
    try:
        return encode_preview(photos.pixels(index, PREVIEW_SHAPE, "photo"))
    except DataError:  # the photo was removed after its features were computed
        return b""


class _Statistics:
    """Accumulates the manifest's statistics and the duplicate candidates from the written chunks."""

    def __init__(self, layout: Plan) -> None:
        self._layout = layout
        channels = layout.shape[2]
        self._sums = [0] * channels
        self._sums_of_squares = [0] * channels
        self._pixel_count = 0
        source = layout.source
        self.are_photos = source.diagnostics.file_count and (source.photos or min(layout.shape[:2]) >= PHOTO_SIDE_MIN)
        self.duplicate_finder = DuplicateFinder(is_exact=not self.are_photos or layout.samples > PAIRWISE_SAMPLES_MAX)

    def add(self, part: Part, content: bytes, sha256: str) -> Chunk:
        images, labels = decode_chunk_samples(content, self._layout.shape, self._layout.dtype)
        if not self._layout.source.columns:  # rows of a table are often equal by chance
            self.duplicate_finder.add(images)
        if part == "train":
            flat = images.reshape(-1, self._layout.shape[2])
            self._pixel_count += len(flat)
            for channel, values in enumerate(flat.T):  # integer sums are identical on every machine
                if values.dtype == np.uint8:  # a histogram is faster
                    levels = np.arange(256)
                    totals = levels * np.bincount(values, minlength=256)
                else:
                    levels = totals = np.rint(values * 255).astype(np.int64)
                self._sums[channel] += int(totals.sum())
                self._sums_of_squares[channel] += int(totals @ levels)
        return Chunk(part=part, samples=len(labels), bytes=len(content), sha256=sha256)

    def manifest(self, chunks: Sequence[Chunk], indices_by_split: Mapping[Part, list[int]]) -> Manifest:
        """Build the manifest from the chunks and each split's item indices. Raises DataError if a split is empty."""
        if {chunk.part for chunk in chunks} != {*PARTS}:
            raise DataError("too few readable pictures are left to train on some and test with others")
        counts = {
            part: Counter(self._layout.source.items[index].label for index in indices_by_split[part]) for part in PARTS
        }
        mean = [total / self._pixel_count / 255 for total in self._sums]
        std = [
            max(0.0, total / self._pixel_count / 255**2 - m**2) ** 0.5
            for total, m in zip(self._sums_of_squares, mean, strict=True)
        ]
        return Manifest(
            format=2 if self._layout.dtype == "float32" else 1,
            shape=self._layout.shape,
            classes=self._layout.classes,
            counts={part: tuple(counts[part][name] for name in self._layout.classes) for part in PARTS},
            mean=tuple(min(max(0.0, round(value, 4)), 1.0) for value in mean),
            std=tuple(min(max(0.01, round(value, 4)), 1.0) for value in std),
            columns=self._layout.source.columns,
            formats=self._layout.source.formats or msgspec.UNSET,
            chunks=tuple(chunks),
        )


class _Journal:
    """Records one line per finished batch so that preparation can resume. The first line is the plan's fingerprint."""

    def __init__(self, folder: Path, fingerprint: str) -> None:
        self._folder = folder
        self._path = folder / JOURNAL
        self._lines: dict[int, dict[str, Any]] = {}
        with contextlib.suppress(OSError, ValueError):  # the last line may be half written
            first, *rest = self._path.read_text(encoding="utf-8").splitlines()
            if parse_json(first) == fingerprint:
                for line in map(parse_json, rest):
                    self._lines[line["lot"]] = line
        # Rewrite the file, because appending to a truncated line would corrupt the next entry.
        text = "".join(json.dumps(line) + "\n" for line in (fingerprint, *self._lines.values()))
        write_atomically(self._path, text.encode(), durable=False)

    def finished(self, batch: int) -> DecodedBatch | None:
        """Load a finished batch, or return None if it is unfinished or its chunk is missing or damaged."""
        line = self._lines.get(batch)
        if line is None or "left_out" not in line:  # earlier versions did not record the skipped items
            return None
        content = b""
        if line["sha256"]:
            with contextlib.suppress(OSError):
                content = (self._folder / chunk_name(line["chunk"])).read_bytes()
            if hashlib.sha256(content).hexdigest() != line["sha256"]:
                return None
        return DecodedBatch(
            content, line["sha256"], {int(position): reason for position, reason in line["left_out"].items()}
        )

    def finish(self, batch: int, chunk: int, decoded: DecodedBatch) -> None:
        """Write a batch's chunk file, then record it in the journal. The stored key "lot" is the batch index."""
        if decoded.content:
            write_atomically(self._folder / chunk_name(chunk), decoded.content, durable=False)
        line = {"lot": batch, "chunk": chunk, "sha256": decoded.sha256, "left_out": decoded.unreadable}
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
