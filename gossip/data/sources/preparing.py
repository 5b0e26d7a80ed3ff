"""Turns a source into a prepared data set (`chunks.py`): decoded, in one size, shuffled once, in chunks.

The same source and the same options give the same files, byte for byte. A process that is killed leaves finished chunks
and a journal, from which the next run resumes.
"""

from __future__ import annotations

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
    MANIFEST,
    NAMES,
    PARTS,
    Chunk,
    Inputs,
    Manifest,
    Part,
    chunk_name,
    encoded_names,
    sample_bytes,
    samples_in,
)
from gossip.data.images import Fit, Shape
from gossip.data.previews import SHAPE as PREVIEW_SHAPE
from gossip.data.previews import as_preview, write_previews
from gossip.data.recipes import Dtype, Format, Recipe, RecipeFile
from gossip.data.sources.account import ACCOUNT, UNREADABLE
from gossip.data.sources.copies import COMPARED_MOST, Lookalikes, in_bursts, look_the_same
from gossip.data.sources.equal_rows import held_out_by_content
from gossip.data.sources.groups import held_out_by_group
from gossip.data.sources.picture_files import by_signature
from gossip.data.sources.source import HELD_OUT_FROM, Photos, Reader, Source, in_order
from gossip.errors import DataError, cause
from gossip.platforms.limits import available_cores
from gossip.util.atomic_files import write_atomically
from gossip.util.text import parse_json

# Chunks are small enough to download in seconds, and numerous enough to be divided among dozens of nodes.
CHUNK_BYTES = 4 << 20
CHUNKS = 64
JOURNAL = "unfinished.jsonl"
SAMPLED = 200  # items whose size is looked up before one is chosen for all
SIDE = 64  # default image height and width in pixels
SIDE_OF_MANY = 32
MANY = 20_000  # items from which a data set counts as large
HELD_OUT = 0.2
HELD_OUT_OF_MANY = 0.1
HELD_OUT_MAX = 10_000
PHOTO_SIDE_LEAST = 32  # pixels; smaller images, such as digits, are often nearly equal without being copies
AHEAD = 2  # batches that are decoded ahead of the one being written
TIMED = 8  # items that are decoded to estimate the total time
BURSTS = (
    "most held-out pictures nearly repeat a training picture, as in a video, so the accuracy is too high; for a fair "
    "one, put separate recordings into folders train and test. Examples"
)

Report = Callable[[int, int], None]
"""A progress callback, called with the number of finished items and the total."""


class Decoded(NamedTuple):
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
Wishes = ImageOptions  # its name up to version 0.3.0


@dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """The layout of the data set that `prepare` will write. `lots` holds the split and item indices of each chunk."""

    source: Source
    options: ImageOptions
    shape: Shape
    classes: tuple[str, ...]
    lots: Sequence[tuple[Part, Sequence[int]]]
    dtype: Dtype = "uint8"

    @property
    def samples(self) -> int:
        return sum(len(picked) for _, picked in self.lots)

    @property
    def bytes(self) -> int:
        """The size of the prepared samples on disk."""
        return self.samples * sample_bytes(self.shape, self.dtype)

    def seconds(self) -> float:
        """Estimate the preparation time, excluding any backbone, by decoding a few items."""
        began = time.perf_counter()
        numbers = self.source.sampled(TIMED)
        for number in numbers:
            with contextlib.suppress(DataError, OSError):  # `prepare` reports both
                self.source.reader.pixels(number, self.shape, self.options.fit)
        return (time.perf_counter() - began) / len(numbers) * self.samples / available_cores()


def plan(source: Source, options: ImageOptions, classes: Sequence[str] = ()) -> Plan:
    """Choose a common sample shape, split and shuffle the items, and assign them to chunks.

    Args:
        source: The labelled data.
        options: The image size, held-out share and seed.
        classes: The swarm's classes, which must include the source's. With these, two items are enough.

    Raises:
        DataError: If no sampled picture is readable, or there are too few items or classes.
    """
    shape = _shape(source, options)
    dtype = source.dtype if source.dtype != "uint8" and shape == source.reader.shape(0) else "uint8"
    held_out = {number for number, item in enumerate(source.items) if item.is_held_out}
    has_split = 0 < len(held_out) < len(source.items)
    if not has_split or (options.held_out is not None and not classes):
        held_out = _held_out_of_member(source, dtype) if classes else _held_out(source, options)
    order = np.random.RandomState(options.seed).permutation(len(source.items))  # a stream that never changes (NEP 19)
    parts: dict[Part, list[int]] = {
        "test": [number for number in order.tolist() if number in held_out],
        "train": [number for number in order.tolist() if number not in held_out],
    }
    if not all(parts.values()):
        few = f"{len(source.items)} items are too few to hold some out; expected a class with {HELD_OUT_FROM} at least"
        few += "".join(f"; {line}" for line in source.odd.account(len(source.items)).lines())
        raise DataError("only one sample: it cannot be trained on and test the model; bring more" if classes else few)
    size = max(1, min(CHUNK_BYTES // sample_bytes(shape, dtype), -(-len(parts["train"]) // CHUNKS)))
    lots = [(part, parts[part][first : first + size]) for part in PARTS for first in range(0, len(parts[part]), size)]
    return Plan(source, options, shape, tuple(classes) or _classes(source), lots, dtype)


def _classes(source: Source) -> tuple[str, ...]:
    """Return the classes that occur, and those that a table's schema declares. Raises DataError for fewer than two."""
    if not (source.schema and source.columns):
        return source.classes
    if len(source.schema.classes) < 2:
        raise DataError(f"the only class is {source.classes[0]}; expected two classes at least")
    return in_order(source.schema.classes)


def prepare(planned: Plan, folder: Path, name: str, report: Report = lambda done, total: None) -> Recipe:
    """Write a data set to disk.

    Unreadable items and held-out duplicates of training pictures are skipped and added to the source's diagnostics.

    Args:
        planned: The result of `plan`.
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
        _refuse_full_disk(planned, folder)
        manifest, names = _write_chunks(planned, folder, pool, report)
        account = planned.source.odd.account(sum(chunk.samples for chunk in manifest.chunks))
        content = msgspec.json.format(msgspec.json.encode(manifest, order="sorted"), indent=1)
        write_atomically(folder / ACCOUNT, json.dumps(msgspec.to_builtins(account)).encode(), durable=False)
        write_atomically(folder / NAMES, encoded_names(names, content), durable=False)
        write_atomically(folder / MANIFEST, content, durable=False)
        (folder / JOURNAL).unlink(missing_ok=True)
        for half_written in (folder / "chunks").glob(".*"):  # left behind by a killed process
            half_written.unlink()
    except OSError as error:
        raise DataError(f"{folder}: cannot be written ({cause(error)}); what is finished there is kept") from error
    finally:
        pool.shutdown(cancel_futures=True)
    return recipe_of(manifest, content, name, planned.options, planned.source.photos)


def recipe_of(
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
    listed = RecipeFile(role="manifest", name=MANIFEST, bytes=len(content), sha256=hashlib.sha256(content).hexdigest())
    of_pixels: Format = "cropped-chunks" if options.fit == "crop" else "chunks"
    return Recipe(
        name=name,
        format="float-chunks" if manifest.dtype == "float32" else of_pixels,
        shape=manifest.shape,
        classes=manifest.classes,
        mean=mean,
        std=std,
        train_samples=manifest.samples("train"),
        test_samples=manifest.samples("test"),
        seed=options.seed,
        files=(listed,),
        backbone=photos.backbone if photos else msgspec.UNSET,
        backbone_sha256=photos.backbone_sha256 if photos else msgspec.UNSET,
    )


# -- Before the work -------------------------------------------------------------------------------------------------


def _shape(source: Source, options: ImageOptions) -> Shape:
    """Choose the sample shape: the original if all images are small and equal in size, or else a small square."""
    shapes = source.shapes(SAMPLED)
    if not shapes:
        raise DataError(f"{source.items[0].name}: not a readable picture, and neither are the others that were tried")
    if options.is_grey is None:
        channels = max(shape[2] for shape in shapes)
        if channels == 3 and not source.columns and _are_grey(source, source.sampled(SAMPLED)):
            channels = 1
    else:
        channels = 1 if options.is_grey else 3
    if options.size is not None:
        return *options.size, channels
    are_small_and_alike = len({shape[:2] for shape in shapes}) == 1 and max(shapes[0][:2]) <= SIDE
    if source.columns or source.dtype == "float32" or are_small_and_alike:
        return *shapes[0][:2], channels
    shorter = sorted(min(shape[:2]) for shape in shapes)[len(shapes) // 2]
    side = min(SIDE_OF_MANY if len(source.items) >= MANY else SIDE, max(8, shorter))
    return side, side, channels


def _are_grey(source: Source, numbers: Sequence[int]) -> bool:
    """Return whether pictures that are stored as RGB are actually greyscale, as scans often are."""
    for number in numbers[:: max(1, len(numbers) // TIMED)]:
        with contextlib.suppress(DataError):
            pixels = source.reader.pixels(number, (16, 16, 3), "pad").astype(np.int16)
            if (pixels.max(axis=2) - pixels.min(axis=2)).max() > 8:  # JPEG's rounding leaves a little
                return False
    return True


def _held_out(source: Source, options: ImageOptions) -> set[int]:
    """Choose the test indices at random, stratified by class."""
    count = len(source.items)
    share = options.held_out or min(HELD_OUT if count < MANY else HELD_OUT_OF_MANY, HELD_OUT_MAX / count)
    if any(item.group for item in source.items):
        return held_out_by_group(source.items, share, options.seed)
    by_class = source.by_class(np.random.RandomState([options.seed, 1]).permutation(count).tolist())
    few = [f"{label} ({len(numbers)})" for label, numbers in by_class.items() if len(numbers) < HELD_OUT_FROM]
    source.odd.add("classes with hardly any samples, of which none is held out", *few)
    large = [numbers for numbers in by_class.values() if len(numbers) >= HELD_OUT_FROM]
    return {number for numbers in large for number in numbers[: max(1, round(share * len(numbers)))]}


def _held_out_of_member(source: Source, dtype: Dtype) -> set[int]:
    """Choose a member's test indices so that adding data later does not move training items into the test set.

    Each item is assigned by a hash of its name, so a class's share only approximates HELD_OUT. For float32 features
    the content is hashed where possible, which keeps duplicates in one split across all members. Swarms of earlier
    versions have no such features, so their members keep their split.
    """
    if any(item.group for item in source.items):
        return held_out_by_group(source.items, HELD_OUT, None)
    is_table = dtype == "float32" and not source.photos
    if is_table and (by_content := held_out_by_content(source, HELD_OUT, HELD_OUT_FROM)):
        return by_content
    draws = [_draw(source, number) for number in range(len(source.items))]
    held_out = {number for number, draw in enumerate(draws) if draw < HELD_OUT * 2**32}
    by_class = source.by_class(sorted(range(len(draws)), key=draws.__getitem__))
    held_out |= {numbers[0] for numbers in by_class.values() if len(numbers) >= HELD_OUT_FROM}
    if len(draws) > 1 and not held_out:
        return {draws.index(min(draws))}
    return held_out - {draws.index(max(draws))} if len(held_out) == len(draws) else held_out


def _draw(source: Source, number: int) -> int:
    """Return a 32-bit hash of a photo's content, or of the name of any other item."""
    told = source.items[number].name.encode(errors="replace")
    if source.photos:
        with contextlib.suppress(DataError):
            told = source.reader.content(number)
    return int.from_bytes(hashlib.sha256(told).digest()[:4])


def _refuse_full_disk(planned: Plan, folder: Path) -> None:
    free = shutil.disk_usage(folder).free
    if planned.bytes > free:
        raise DataError(
            f"{folder}: {planned.bytes / 1e6:,.0f} MB are needed and {free / 1e6:,.0f} are free; make room, or choose "
            "another folder or smaller images"
        )


def _fingerprint(planned: Plan) -> str:
    """Hash everything that determines the output files, except the pictures' content."""
    told = (planned.source.items, planned.shape, planned.dtype, planned.options.fit, [part for part, _ in planned.lots])
    return hashlib.sha256(msgspec.json.encode((told, planned.lots))).hexdigest()


# -- The work ----------------------------------------------------------------------------------------------------------


def _write_chunks(planned: Plan, folder: Path, pool: ThreadPoolExecutor, report: Report) -> tuple[Manifest, list[str]]:
    """Write all chunks, and return the manifest and the held-out samples' names. Raises DataError or OSError."""
    source = planned.source
    found = _Statistics(planned)
    done = 0
    journal = _Journal(folder, _fingerprint(planned))
    chunks: list[Chunk] = []
    read: dict[Part, list[int]] = {part: [] for part in PARTS}
    for number, lot in enumerate(_in_order(planned, journal, pool)):
        part, picked = planned.lots[number]
        if not isinstance(lot, Decoded):
            lot = _joined(planned, picked, [*lot])
            journal.finish(number, len(chunks), lot)
        if lot.content:
            chunks.append(found.add(part, lot.content, lot.sha256))
        for at, error in lot.unreadable.items():
            _note_unreadable(source, picked[at], error)
        read[part] += [item for at, item in enumerate(picked) if at not in lot.unreadable]
        done += len(picked)
        report(done, planned.samples)
    if leaked := _leaked(source, read, found.lookalikes.pairs(), pool):
        chunks = _without(leaked, chunks, folder, planned)
        read["test"] = [item for at, item in enumerate(read["test"]) if at not in leaked]
    if source.photos:
        write_previews(folder, pool.map(partial(_preview, source.photos.reader), read["test"]))
    manifest = found.manifest(chunks, read)
    if found.are_photos and not source.items[read["test"][0]].is_held_out:
        source.odd.add(BURSTS, *in_bursts(source.items, (source.photos or source).reader, read["train"], read["test"]))
    if source.odd.found:
        trained = source.by_class(read["train"])
        source.odd.add("classes without a picture to train on", *(c for c in source.classes if c not in trained))
    return manifest, [source.items[number].name for number in read["test"]]


def _in_order(planned: Plan, journal: _Journal, pool: ThreadPoolExecutor) -> Iterator[Decoded | Iterator[Inputs | str]]:
    """Yield each batch in order: from the journal if it is finished, or else as an iterator of images or errors.

    Later batches are decoded in threads while the caller writes, since Pillow releases the GIL.
    """

    def pixels(number: int) -> Inputs | str:
        try:
            return planned.source.reader.pixels(number, planned.shape, planned.options.fit)
        except DataError as error:
            return str(error)

    ahead: deque[Decoded | Iterator[Inputs | str]] = deque()
    for number, (_, picked) in enumerate(planned.lots):
        ahead.append(journal.finished(number) or pool.map(pixels, picked))
        if len(ahead) > AHEAD:
            yield ahead.popleft()
    yield from ahead


def _joined(planned: Plan, picked: Sequence[int], results: Sequence[Inputs | str]) -> Decoded:
    unreadable = {at: result for at, result in enumerate(results) if isinstance(result, str)}
    images = [result.tobytes() for result in results if not isinstance(result, str)]
    numbers = {label: number for number, label in enumerate(planned.classes)}
    labels = [numbers[planned.source.items[item].label] for at, item in enumerate(picked) if at not in unreadable]
    content = b"".join([*images, np.array(labels, "<u2").tobytes()])
    return Decoded(content, hashlib.sha256(content).hexdigest() if content else "", unreadable)


def _note_unreadable(source: Source, number: int, error: str) -> None:
    """Report an unreadable item, checking whether a ".jpg" is really a HEIC file or a cloud placeholder."""
    reason = ""
    with contextlib.suppress(DataError):
        reason = by_signature(source.reader.content(number))
    source.odd.leave_out(reason or UNREADABLE, source.items[number].name if reason else error)


def _leaked(
    source: Source, read: Mapping[Part, list[int]], pairs: list[tuple[int, int]], pool: ThreadPoolExecutor
) -> set[int]:
    """Return the positions in the test set of samples to drop because they duplicate a training picture.

    `read` holds the item indices of each split, and `pairs` the candidates from `Lookalikes`. A test split that was
    supplied as an array is never changed.
    """
    numbers = [number for part in PARTS for number in read[part]]
    trained = len(read["train"])
    items = [source.items[number] for number in numbers]
    pairs = [(a, b) for a, b in pairs if a < trained <= b or items[a].label != items[b].label]
    if source.odd.found:
        confirm = partial(look_the_same, (source.photos or source).reader)
        pairs = [*compress(pairs, pool.map(confirm, [(numbers[a], numbers[b]) for a, b in pairs]))]
    disputed = (f"{items[a].name} and {items[b].name}" for a, b in pairs if items[a].label != items[b].label)
    source.odd.add("pictures that look the same and have different classes", *disputed)
    places = sorted({b for a, b in pairs if items[a].label == items[b].label})
    names = [items[at].name for at in places]
    if len(places) == len(read["test"]) or (not source.odd.found and items[-1].is_held_out):
        source.odd.add("images that are both trained on and held out, which inflates the accuracy", *names)
        return set()
    source.odd.leave_out("held-out pictures that look the same as one that is trained on", *names)
    return {at - trained for at in places}


def _without(leaked: set[int], chunks: list[Chunk], folder: Path, planned: Plan) -> list[Chunk]:
    """Rewrite the test chunks, which come last, without the samples at the `leaked` positions."""
    kept = [chunk for chunk in chunks if chunk.part == "train"]
    first = 0
    for number in range(len(kept), len(chunks)):
        images, labels = samples_in((folder / chunk_name(number)).read_bytes(), planned.shape, planned.dtype)
        (folder / chunk_name(number)).unlink()
        stays = np.array([first + at not in leaked for at in range(len(labels))])
        first += len(labels)
        if content := images[stays].tobytes() + labels[stays].tobytes():
            write_atomically(folder / chunk_name(len(kept)), content, durable=False)
            digest = hashlib.sha256(content).hexdigest()
            kept.append(Chunk(part="test", samples=int(stays.sum()), bytes=len(content), sha256=digest))
    return kept


def _preview(photos: Reader, number: int) -> bytes:
    try:
        return as_preview(photos.pixels(number, PREVIEW_SHAPE, "photo"))
    except DataError:  # the photo was removed after its features were computed
        return b""


class _Statistics:
    """Accumulates the manifest's statistics and the duplicate candidates from the written chunks."""

    def __init__(self, planned: Plan) -> None:
        self._planned = planned
        channels = planned.shape[2]
        self._sums = [0] * channels
        self._squares = [0] * channels
        self._pixels = 0
        source = planned.source
        self.are_photos = source.odd.found and (source.photos or min(planned.shape[:2]) >= PHOTO_SIDE_LEAST)
        self.lookalikes = Lookalikes(is_exact=not self.are_photos or planned.samples > COMPARED_MOST)

    def add(self, part: Part, content: bytes, sha256: str) -> Chunk:
        images, labels = samples_in(content, self._planned.shape, self._planned.dtype)
        if not self._planned.source.columns:  # rows of a table are often equal by chance
            self.lookalikes.add(images)
        if part == "train":
            flat = images.reshape(-1, self._planned.shape[2])
            self._pixels += len(flat)
            for channel, values in enumerate(flat.T):  # exact sums, so that every machine gets the same
                if values.dtype == np.uint8:  # a histogram is faster
                    levels = np.arange(256)
                    totals = levels * np.bincount(values, minlength=256)
                else:
                    levels = totals = np.rint(values * 255).astype(np.int64)
                self._sums[channel] += int(totals.sum())
                self._squares[channel] += int(totals @ levels)
        return Chunk(part=part, samples=len(labels), bytes=len(content), sha256=sha256)

    def manifest(self, chunks: Sequence[Chunk], read: Mapping[Part, list[int]]) -> Manifest:
        """Build the manifest from the chunks and each split's item indices. Raises DataError if a split is empty."""
        if {chunk.part for chunk in chunks} != {*PARTS}:
            raise DataError("too few readable pictures are left to train on some and test with others")
        counts = {part: Counter(self._planned.source.items[number].label for number in read[part]) for part in PARTS}
        mean = [total / self._pixels / 255 for total in self._sums]
        spread = [
            max(0.0, total / self._pixels / 255**2 - m**2) ** 0.5 for total, m in zip(self._squares, mean, strict=True)
        ]
        return Manifest(
            format=2 if self._planned.dtype == "float32" else 1,
            shape=self._planned.shape,
            classes=self._planned.classes,
            counts={part: tuple(counts[part][name] for name in self._planned.classes) for part in PARTS},
            mean=tuple(min(max(0.0, round(value, 4)), 1.0) for value in mean),
            std=tuple(min(max(0.01, round(value, 4)), 1.0) for value in spread),
            columns=self._planned.source.columns,
            formats=self._planned.source.formats or msgspec.UNSET,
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

    def finished(self, lot: int) -> Decoded | None:
        """Load a finished batch, or return None if it is unfinished or its chunk is missing or damaged."""
        line = self._lines.get(lot)
        if line is None or "left_out" not in line:  # earlier versions did not record the skipped items
            return None
        content = b""
        if line["sha256"]:
            with contextlib.suppress(OSError):
                content = (self._folder / chunk_name(line["chunk"])).read_bytes()
            if hashlib.sha256(content).hexdigest() != line["sha256"]:
                return None
        return Decoded(content, line["sha256"], {int(at): why for at, why in line["left_out"].items()})

    def finish(self, lot: int, chunk: int, decoded: Decoded) -> None:
        """Write the chunk, then note that it is there."""
        if decoded.content:
            write_atomically(self._folder / chunk_name(chunk), decoded.content, durable=False)
        line = {"lot": lot, "chunk": chunk, "sha256": decoded.sha256, "left_out": decoded.unreadable}
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
