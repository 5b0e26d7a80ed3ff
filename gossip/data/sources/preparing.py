"""Turns a source into a prepared data set (`chunks.py`): decoded, in one size, shuffled once, in chunks.

The same source and the same options give the same files, byte for byte. A process that is killed leaves finished chunks
and a journal, from which the next one goes on.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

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
from gossip.data.sources.picture_files import by_signature
from gossip.data.sources.source import HELD_OUT_FROM, Photos, Reader, Source
from gossip.errors import DataError, cause
from gossip.platforms.limits import available_cores
from gossip.util.atomic_files import write_atomically
from gossip.util.text import parse_json

# Small enough to begin with soon, and so many that dozens of nodes can divide them; no larger than comes in seconds.
CHUNK_BYTES, CHUNKS = 4 << 20, 64
JOURNAL = "unfinished.jsonl"
SAMPLED = 200  # items whose size is looked up before one is chosen for all
SIDE, SIDE_OF_MANY, MANY = 64, 32, 20_000  # pixels; and from how many items on a smaller image must do
HELD_OUT, HELD_OUT_OF_MANY, HELD_OUT_MAX = 0.2, 0.1, 10_000
PHOTO_SIDE_LEAST = 32  # pixels; smaller images, such as digits, are often nearly equal without being copies
AHEAD = 2  # lots that are decoded while one is written
TIMED = 8  # items decoded before the work, to say how long it will take
BURSTS = (
    "most held-out pictures nearly repeat a training picture, as in a video, so the accuracy is too high; for a fair "
    "one, put separate recordings into folders train and test. Examples"
)

Report = Callable[[int, int], None]
"""Called with the items done and all items."""
Lot = tuple[bytes, dict[int, str]]
"""A chunk's content, and why what could not be read was left out, by the place in the lot."""


@dataclass(frozen=True, slots=True)
class ImageOptions:
    """How images are prepared; the defaults follow the data. size: height, width."""

    size: tuple[int, int] | None = None
    is_grey: bool | None = None
    fit: Fit = "pad"
    held_out: float | None = None  # share of each class, where the source does not say
    seed: int = 1
    normalisation: tuple[tuple[float, ...], tuple[float, ...]] | None = None  # mean and std; None: as measured


DEFAULTS = ImageOptions()
Wishes = ImageOptions  # its name up to version 0.3.0


@dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """What `prepare` will do. lots: the part and the items of each chunk."""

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
        """On disk, at the end."""
        return self.samples * sample_bytes(self.shape, self.dtype)

    def seconds(self) -> float:
        """How long it will take without a backbone, about, from a few items decoded now."""
        began, numbers = time.perf_counter(), range(0, len(self.source.items), max(1, len(self.source.items) // TIMED))
        for number in numbers:
            with contextlib.suppress(DataError, OSError):  # `prepare` reports both
                self.source.reader.pixels(number, self.shape, self.options.fit)
        return (time.perf_counter() - began) / len(numbers) * self.samples / available_cores()


def plan(source: Source, options: ImageOptions, classes: Sequence[str] = ()) -> Plan:
    """Choose a shape for all, divide the items into parts, and shuffle them. Raises DataError.

    classes: that others have too, the source's among them; then a few items are enough.
    """
    shape = _shape(source, options)
    dtype = source.dtype if source.dtype != "uint8" and shape == source.reader.shape(0) else "uint8"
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
    return Plan(source, options, shape, tuple(classes) or source.classes, lots, dtype)


def prepare(planned: Plan, folder: Path, name: str, report: Report = lambda done, total: None) -> Recipe:
    """Write the data set into a folder and return its recipe. Raises DataError.

    What cannot be read is left out and named in the source's oddities, as are held-out copies of training pictures.
    """
    odd, found = planned.source.odd, _Statistics(planned)
    chunks: list[Chunk] = []
    read: dict[Part, list[int]] = {part: [] for part in PARTS}
    with _clear_errors(folder):
        (folder / "chunks").mkdir(parents=True, exist_ok=True)
        _refuse_full_disk(planned, folder)
        journal, done = _Journal(folder, _fingerprint(planned)), 0
        with ThreadPoolExecutor(available_cores()) as pool:
            try:
                for number, result in enumerate(_in_order(planned, journal, pool)):
                    part, picked = planned.lots[number]
                    content, unreadable = (
                        result if isinstance(result, tuple) else journal.finish(number, len(chunks), *result())
                    )
                    if content:
                        chunks.append(found.add(part, content, journal.sha256(number)))
                    for at, error in unreadable.items():
                        _note_unreadable(planned.source, picked[at], error)
                    read[part] += [item for at, item in enumerate(picked) if at not in unreadable]
                    done += len(picked)
                    report(done, planned.samples)
                leaked = _leaked(planned.source, read, found.lookalikes.pairs(), pool)
                chunks = _without(leaked, chunks, folder, planned, found) if leaked else chunks
                held_out = [item for at, item in enumerate(read["test"]) if at not in leaked]
                if photos := planned.source.photos:
                    write_previews(folder, pool.map(partial(_preview, photos.reader), held_out))
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
        manifest, source = found.manifest(chunks), planned.source
        if found.are_photos and not source.items[held_out[0]].is_held_out:
            odd.add(BURSTS, *in_bursts(source.items, (source.photos or source).reader, read["train"], held_out))
        if odd.found:
            trained = {planned.source.items[number].label for number in read["train"]}
            untrained = (name for name in planned.source.classes if name not in trained)
            odd.add("classes without a picture to train on", *untrained)
        account = odd.account(sum(chunk.samples for chunk in chunks))
        write_atomically(folder / ACCOUNT, json.dumps(msgspec.to_builtins(account)).encode(), durable=False)
        content = msgspec.json.format(msgspec.json.encode(manifest, order="sorted"), indent=1)
        names = [planned.source.items[number].name for number in held_out]
        write_atomically(folder / NAMES, encoded_names(names, content), durable=False)
        write_atomically(folder / MANIFEST, content, durable=False)
        journal.remove()
        for half_written in (folder / "chunks").glob(".*"):  # by a process that was killed
            half_written.unlink()
    return recipe_of(manifest, content, name, planned.options, planned.source.photos)


def recipe_of(
    manifest: Manifest, content: bytes, name: str, options: ImageOptions, photos: Photos | None = None
) -> Recipe:
    """The recipe of a prepared data set. content: its manifest's. photos: where its samples are their features."""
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
    """One for all: their own where they are small and alike, else a square that a CPU can train on."""
    count = len(source.items)
    numbers, shapes = range(0, count, max(1, count // SAMPLED)), []
    for number in numbers:
        with contextlib.suppress(DataError):  # named later
            shapes.append(source.reader.shape(number))
    if not shapes:
        raise DataError(f"{source.items[0].name}: not a readable picture, and neither are the others that were tried")
    channels = {True: 1, False: 3}.get(options.is_grey) if options.is_grey is not None else 0
    channels = channels or max(shape[2] for shape in shapes)
    if channels == 3 and options.is_grey is None and not source.columns and _are_grey(source, numbers):
        channels = 1
    if options.size is not None:
        return *options.size, channels
    if (
        source.columns
        or source.dtype == "float32"
        or (len({shape[:2] for shape in shapes}) == 1 and max(shapes[0][:2]) <= SIDE)
    ):
        return *shapes[0][:2], channels
    shorter = sorted(min(shape[:2]) for shape in shapes)[len(shapes) // 2]
    side = min(SIDE_OF_MANY if count >= MANY else SIDE, max(8, shorter))
    return side, side, channels


def _are_grey(source: Source, numbers: Sequence[int]) -> bool:
    """Whether pictures that are stored in colour show none, as scans often do."""
    for number in numbers[:: max(1, len(numbers) // TIMED)]:
        with contextlib.suppress(DataError):
            pixels = source.reader.pixels(number, (16, 16, 3), "pad").astype(np.int16)
            if (pixels.max(axis=2) - pixels.min(axis=2)).max() > 8:  # JPEG's rounding leaves a little
                return False
    return True


def _held_out(source: Source, options: ImageOptions) -> set[int]:
    """The numbers of the items to test with: what the source says, else the same share of each class, by chance."""
    said = {number for number, item in enumerate(source.items) if item.is_held_out}
    if said and len(said) < len(source.items) and options.held_out is None:
        return said
    count = len(source.items)
    share = options.held_out or min(HELD_OUT if count < MANY else HELD_OUT_OF_MANY, HELD_OUT_MAX / count)
    by_class: dict[str, list[int]] = {}
    for number in np.random.RandomState([options.seed, 1]).permutation(count).tolist():
        by_class.setdefault(source.items[number].label, []).append(number)
    few = [f"{label} ({len(numbers)})" for label, numbers in by_class.items() if len(numbers) < HELD_OUT_FROM]
    source.odd.add("classes with hardly any samples, of which none is held out", *few)
    return {
        number
        for numbers in by_class.values()
        if len(numbers) >= HELD_OUT_FROM
        for number in numbers[: max(1, round(share * len(numbers)))]
    }


def _held_out_of_member(source: Source, dtype: Dtype) -> set[int]:
    """The same for a member who adds to its data while it trains: what was trained on is never held out later.

    So chance decides for each item by its name, and a class may have somewhat more or less than HELD_OUT. For float32
    features the content decides where it can, so copies are on one side, at other members too. Swarms of earlier
    versions have no such features, so their members keep their split.
    """
    said = {number for number, item in enumerate(source.items) if item.is_held_out}
    if said and len(said) < len(source.items):
        return said
    is_table = dtype == "float32" and not source.photos
    if is_table and (by_content := held_out_by_content(source, HELD_OUT, HELD_OUT_FROM)):
        return by_content
    draws = [_draw(source, number) for number in range(len(source.items))]
    held_out = {number for number, draw in enumerate(draws) if draw < HELD_OUT * 2**32}
    by_class: dict[str, list[int]] = {}
    for number in sorted(range(len(draws)), key=draws.__getitem__):
        by_class.setdefault(source.items[number].label, []).append(number)
    held_out |= {numbers[0] for numbers in by_class.values() if len(numbers) >= HELD_OUT_FROM}
    if len(draws) > 1 and not held_out:
        return {draws.index(min(draws))}
    return held_out - {draws.index(max(draws))} if len(held_out) == len(draws) else held_out


def _draw(source: Source, number: int) -> int:
    """A number below 2**32 that depends only on an item: on a photo's content, else on its name."""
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
    """Of all that decides the files' content, but for the pictures themselves."""
    told = (planned.source.items, planned.shape, planned.dtype, planned.options.fit, [part for part, _ in planned.lots])
    return hashlib.sha256(msgspec.json.encode((told, planned.lots))).hexdigest()


# -- The work ----------------------------------------------------------------------------------------------------------


def _in_order(planned: Plan, journal: _Journal, pool: ThreadPoolExecutor) -> Iterator[Lot | Callable[[], Lot]]:
    """What is finished of each lot, or what finishes it. The next lots are decoded while the caller writes one."""
    ahead: deque[Lot | Callable[[], Lot]] = deque()
    for number, (_, picked) in enumerate(planned.lots):
        ahead.append(journal.finished(number) or _decoding(planned, picked, pool))
        if len(ahead) > AHEAD:
            yield ahead.popleft()
    yield from ahead


def _decoding(planned: Plan, picked: Sequence[int], pool: ThreadPoolExecutor) -> Callable[[], Lot]:
    """Begins to decode a chunk. What is returned waits for its content, and what could not be read, with its reason."""

    def pixels(number: int) -> Inputs | str:
        try:
            return planned.source.reader.pixels(number, planned.shape, planned.options.fit)
        except DataError as error:
            return str(error)

    coming = pool.map(pixels, picked)  # Pillow decodes without holding the interpreter
    return lambda: _joined(planned, picked, list(coming))


def _note_unreadable(source: Source, number: int, error: str) -> None:
    """Leave an item out. A file that is called .jpg may be a HEIC file or a placeholder."""
    reason = ""
    with contextlib.suppress(DataError):
        reason = by_signature(source.reader.content(number))
    source.odd.leave_out(reason or UNREADABLE, source.items[number].name if reason else error)


def _leaked(
    source: Source, read: Mapping[Part, list[int]], pairs: list[tuple[int, int]], pool: ThreadPoolExecutor
) -> set[int]:
    """The places of the held-out samples to leave out, since the model trains on the same picture.

    read: the items in the chunks. pairs: of `Lookalikes`. Arrays keep a test part that they come with.
    """
    numbers, trained = [number for part in PARTS for number in read[part]], len(read["train"])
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


def _without(leaked: set[int], chunks: list[Chunk], folder: Path, planned: Plan, found: _Statistics) -> list[Chunk]:
    """Write the held-out chunks, which are the last ones, again without the samples at these places."""
    kept, first = [chunk for chunk in chunks if chunk.part == "train"], 0
    for number in range(len(kept), len(chunks)):
        images, labels = samples_in((folder / chunk_name(number)).read_bytes(), planned.shape, planned.dtype)
        (folder / chunk_name(number)).unlink()
        stays = np.array([first + at not in leaked for at in range(len(labels))])
        first += len(labels)
        found.remove_held_out(labels[~stays])
        if content := images[stays].tobytes() + labels[stays].tobytes():
            write_atomically(folder / chunk_name(len(kept)), content, durable=False)
            digest = hashlib.sha256(content).hexdigest()
            kept.append(Chunk(part="test", samples=int(stays.sum()), bytes=len(content), sha256=digest))
    return kept


def _preview(photos: Reader, number: int) -> bytes:
    try:
        return as_preview(photos.pixels(number, PREVIEW_SHAPE, "photo"))
    except DataError:  # it has gone since its features were computed
        return b""


def _joined(planned: Plan, picked: Sequence[int], results: Sequence[Inputs | str]) -> Lot:
    images = [result for result in results if not isinstance(result, str)]
    numbers = {label: number for number, label in enumerate(planned.classes)}
    labels = [
        numbers[planned.source.items[number].label]
        for number, result in zip(picked, results, strict=True)
        if not isinstance(result, str)
    ]
    content = b"".join([*(image.tobytes() for image in images), np.array(labels, "<u2").tobytes()])
    return content, {at: result for at, result in enumerate(results) if isinstance(result, str)}


class _Statistics:
    """What the manifest says of the samples, from the chunks as they are."""

    def __init__(self, planned: Plan) -> None:
        self._planned = planned
        channels = planned.shape[2]
        self._sums, self._squares, self._pixels = [0] * channels, [0] * channels, 0
        self._counts = {part: np.zeros(len(planned.classes), np.int64) for part in PARTS}
        source = planned.source
        self.are_photos = source.odd.found and (source.photos or min(planned.shape[:2]) >= PHOTO_SIDE_LEAST)
        self.lookalikes = Lookalikes(is_exact=not self.are_photos or planned.samples > COMPARED_MOST)

    def add(self, part: Part, content: bytes, sha256: str) -> Chunk:
        images, labels = samples_in(content, self._planned.shape, self._planned.dtype)
        self._counts[part] += np.bincount(labels, minlength=len(self._planned.classes))
        if not self._planned.source.columns:  # rows of a table are often equal by chance
            self.lookalikes.add(images)
        if part == "train":
            flat = images.reshape(-1, self._planned.shape[2])
            self._pixels += len(flat)
            for channel in range(self._planned.shape[2]):  # exact sums, so that every machine gets the same
                if self._planned.dtype == "float32":
                    levels = np.rint(flat[:, channel] * 255).astype(np.int64)
                    self._sums[channel] += int(levels.sum())
                    self._squares[channel] += int(levels @ levels)
                    continue
                histogram = np.bincount(flat[:, channel], minlength=256)
                self._sums[channel] += int(histogram @ np.arange(256))
                self._squares[channel] += int(histogram @ np.arange(256) ** 2)
        return Chunk(part=part, samples=len(labels), bytes=len(content), sha256=sha256)

    def remove_held_out(self, labels: NDArray[np.uint16]) -> None:
        self._counts["test"] -= np.bincount(labels, minlength=len(self._planned.classes))

    def manifest(self, chunks: Sequence[Chunk]) -> Manifest:
        """Raises DataError where no sample is left to train on or to test with."""
        if {chunk.part for chunk in chunks} != {*PARTS}:
            raise DataError("too few readable pictures are left to train on some and test with others")
        mean = [total / self._pixels / 255 for total in self._sums]
        spread = [
            max(0.0, total / self._pixels / 255**2 - m**2) ** 0.5 for total, m in zip(self._squares, mean, strict=True)
        ]
        return Manifest(
            format=2 if self._planned.dtype == "float32" else 1,
            shape=self._planned.shape,
            classes=self._planned.classes,
            counts={part: tuple(map(int, counts)) for part, counts in self._counts.items()},
            mean=tuple(min(max(0.0, round(value, 4)), 1.0) for value in mean),
            std=tuple(min(max(0.01, round(value, 4)), 1.0) for value in spread),
            columns=self._planned.source.columns,
            chunks=tuple(chunks),
        )


class _Journal:
    """Which lots are finished, a line each, beside the chunks; the first line says of what work."""

    def __init__(self, folder: Path, fingerprint: str) -> None:
        self._folder, self._path = folder, folder / JOURNAL
        first, *lines = self._read() or [""]
        self._lines: dict[int, dict[str, Any]] = {}
        if first == fingerprint:
            self._lines = {line["lot"]: line for line in lines}
        else:
            write_atomically(self._path, (json.dumps(fingerprint) + "\n").encode(), durable=False)

    def _read(self) -> list[Any]:
        found = []
        with contextlib.suppress(OSError, ValueError):  # the last line may be half written
            for line in self._path.read_text(encoding="utf-8").splitlines():
                found.append(parse_json(line))
        return found

    def finished(self, lot: int) -> Lot | None:
        """What `finish` was given; None where that was never finished, or is not there as it was."""
        line = self._lines.get(lot)
        if line is None or "left_out" not in line:  # earlier versions did not note which ones
            return None
        content = b""
        if line["sha256"]:
            with contextlib.suppress(OSError):
                content = (self._folder / chunk_name(line["chunk"])).read_bytes()
            if hashlib.sha256(content).hexdigest() != line["sha256"]:
                return None
        return content, {int(at): why for at, why in line["left_out"].items()}

    def finish(self, lot: int, chunk: int, content: bytes, unreadable: dict[int, str]) -> Lot:
        """Write the chunk, then note that it is there. Returns content and unreadable."""
        if content:
            write_atomically(self._folder / chunk_name(chunk), content, durable=False)
        digest = hashlib.sha256(content).hexdigest() if content else ""
        line = {"lot": lot, "chunk": chunk, "sha256": digest, "left_out": unreadable}
        self._lines[lot] = line
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
        return content, unreadable

    def sha256(self, lot: int) -> str:
        """Of a finished lot's chunk."""
        digest: str = self._lines[lot]["sha256"]
        return digest

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


@contextlib.contextmanager
def _clear_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(f"{folder}: cannot be written ({cause(error)}); what is finished there is kept") from error
