"""Reads prepared data sets, whose shuffled samples are stored in files called chunks and listed in a manifest.

    manifest.json       shape, classes, mean, and for each chunk its size and SHA-256
    chunks/00000.bin    uint8[n, height, width, channels], then n labels as little-endian uint16;
                        in format 2 little-endian float32 features take the place of the pixels
    held-out.json       the names of the held-out samples; this file stays on the machine that prepared the data

The data set's description (`Recipe`) holds the manifest's SHA-256, and the manifest holds each chunk's SHA-256. So
chunks can be verified even if they come from an untrusted machine.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from math import prod
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from gossip.data.images import Shape
from gossip.data.recipes import VALUE_BYTES, Channels, ClassName, Dtype, Recipe, RecipeFile, Sha256, Side, Width
from gossip.errors import DataError, cause
from gossip.util.column_format import ColumnFormats
from gossip.util.strict_json import parse_json

MANIFEST = "manifest.json"
RECIPE = "recipe.toml"
HELD_OUT_NAMES_FILE = "held-out.json"
CHUNKS_MAX = 100_000
LABEL_BYTES = 2
# The largest allowed magnitude of a feature, so that a sample from another machine cannot make training diverge.
FEATURE_MAX = 64.0
Inputs = NDArray[Any]  # [n, height, width, channels]: uint8 pixels, or float32 features
Part = Literal["train", "test"]
PARTS: tuple[Part, ...] = ("train", "test")


class Chunk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The manifest's entry for one chunk file. All its samples belong to the split `part`."""

    part: Part
    samples: Annotated[int, Meta(ge=1, le=10_000_000)]
    bytes: Annotated[int, Meta(ge=1, le=1 << 31)]
    sha256: Sha256


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The index of a prepared data set. For a table, `columns` has each feature's name and typical range."""

    format: Literal[1, 2] = 1  # 1: pixels; 2: float32 features
    shape: tuple[Side, Width, Channels]
    classes: tuple[ClassName, ...]
    counts: dict[Part, tuple[int, ...]]  # samples of each class
    mean: tuple[float, ...]
    std: tuple[float, ...]
    columns: tuple[tuple[str, float, float], ...] = ()
    # The units and missing-value codes of a table's columns. Omitted if empty, so stored manifests keep their hash.
    formats: ColumnFormats | msgspec.UnsetType = msgspec.UNSET
    chunks: Annotated[tuple[Chunk, ...], Meta(min_length=1, max_length=CHUNKS_MAX)]

    @property
    def dtype(self) -> Dtype:
        return "float32" if self.format == 2 else "uint8"

    def samples(self, part: Part) -> int:
        return sum(chunk.samples for chunk in self.chunks if chunk.part == part)


def sample_bytes(shape: Shape, dtype: Dtype) -> int:
    """Return the size of one sample and its label in a chunk."""
    return prod(shape) * VALUE_BYTES[dtype] + LABEL_BYTES


def chunk_name(number: int) -> str:
    """Return a chunk's path, relative to the manifest's folder."""
    return f"chunks/{number:05}.bin"


def parse_manifest(content: bytes, file_name: object) -> Manifest:
    """Decode and validate a manifest. Raises DataError, with `file_name` as the file's name, if it is invalid."""
    try:
        manifest = msgspec.json.decode(content, type=Manifest)
    except (msgspec.DecodeError, RecursionError) as error:
        raise DataError(f"{file_name}: not a manifest of prepared data ({error})") from error
    size = sample_bytes(manifest.shape, manifest.dtype)
    if any(chunk.bytes != chunk.samples * size for chunk in manifest.chunks):
        raise DataError(f"{file_name}: a chunk's size does not match its number of samples")
    parts = [chunk.part for chunk in manifest.chunks]
    if parts != sorted(parts, key=PARTS.index):
        raise DataError(f"{file_name}: expected the training chunks before the held-out ones")
    return manifest


def read_manifest_file(folder: Path) -> Manifest:
    """Return the manifest of a prepared data set. Raises DataError."""
    path = folder / MANIFEST
    try:
        return parse_manifest(path.read_bytes(), path)
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({cause(error)}); expected prepared data there") from error


def encode_held_out_names(names: Sequence[str], manifest_content: bytes) -> bytes:
    """Encode held-out.json: the original names of the held-out samples, in the manifest's order."""
    return json.dumps({"manifest": hashlib.sha256(manifest_content).hexdigest(), "names": names}, indent=0).encode()


def read_held_out_names(path: Path, manifest_content: bytes) -> tuple[str, ...]:
    """Read the held-out samples' names from a manifest's folder. Return () if they are missing or outdated."""
    try:
        document = parse_json((path.parent / HELD_OUT_NAMES_FILE).read_text(encoding="utf-8"))
        matches_manifest = document["manifest"] == hashlib.sha256(manifest_content).hexdigest()
        return tuple(map(str, document["names"])) if matches_manifest else ()
    except OSError, ValueError, KeyError, TypeError:
        return ()


def chunk_files(recipe: Recipe, manifest: Manifest) -> list[RecipeFile]:
    """Return a `RecipeFile` for each chunk, with URLs relative to the manifest's."""
    (manifest_file,) = recipe.files
    folders = [url.rpartition("/")[0] for url in manifest_file.urls]
    return [
        RecipeFile(
            role="manifest",
            name=chunk_name(number),
            bytes=chunk.bytes,
            sha256=chunk.sha256,
            urls=tuple(f"{folder}/{chunk_name(number)}" for folder in folders),
        )
        for number, chunk in enumerate(manifest.chunks)
    ]


def decode_chunk_samples(content: bytes, shape: Shape, dtype: Dtype = "uint8") -> tuple[Inputs, NDArray[np.uint16]]:
    """Return views of a chunk's images, dtype[n, *shape], and labels, uint16[n]."""
    count = len(content) // sample_bytes(shape, dtype)
    images = np.frombuffer(content, np.dtype(dtype).newbyteorder("<"), count * prod(shape)).reshape(count, *shape)
    return images, np.frombuffer(content, "<u2", count, images.nbytes)


def dtype_of(images: Inputs) -> Dtype:
    return "uint8" if images.dtype == np.uint8 else "float32"


def are_values_in_range(images: Inputs) -> bool:
    """Return whether the values are valid: uint8 pixels, or features of magnitude at most FEATURE_MAX."""
    return images.dtype == np.uint8 or bool((np.abs(images) <= FEATURE_MAX).all())


def concatenate_chunks(
    manifest: Manifest, part: Part, read: Callable[[int], bytes | None] | None
) -> tuple[Inputs, NDArray[np.uint16]]:
    """Concatenate the chunks of the train or test split into (images, labels).

    `read` returns a chunk's content, or None to skip it. If `read` itself is None, the arrays are empty.

    Raises:
        DataError: If a label or feature is out of range.
    """
    capacity = manifest.samples(part) if read is not None else 0
    images = np.empty((capacity, *manifest.shape), manifest.dtype)
    labels = np.empty(capacity, np.uint16)
    filled = 0
    for number, chunk in enumerate(manifest.chunks):
        content = read(number) if read is not None and chunk.part == part else None
        if content is not None:
            rows = slice(filled, filled + chunk.samples)
            images[rows], labels[rows] = checked_samples(content, manifest, number)
            filled += chunk.samples
    return images[:filled], labels[:filled]


def checked_samples(content: bytes, manifest: Manifest, number: int) -> tuple[Inputs, NDArray[np.uint16]]:
    """Decode a chunk into (images, labels). Raises DataError if a label or feature is out of range."""
    images, labels = decode_chunk_samples(content, manifest.shape, manifest.dtype)
    if not are_values_in_range(images):
        raise DataError(f"{chunk_name(number)} holds a feature that is not a number within ±{FEATURE_MAX:g}")
    if labels.max() >= len(manifest.classes):
        max_label = len(manifest.classes) - 1
        raise DataError(f"{chunk_name(number)} holds the label {labels.max()}, expected 0 to {max_label}")
    return images, labels


def damaged_chunks(folder: Path) -> Iterator[tuple[str, str]]:
    """Yield (name, problem) for each chunk that does not match the folder's manifest. Raises DataError."""
    for number, chunk in enumerate(read_manifest_file(folder).chunks):
        name = chunk_name(number)
        try:
            content = (folder / name).read_bytes()
        except OSError as error:
            yield name, cause(error)
            continue
        if hashlib.sha256(content).hexdigest() != chunk.sha256:
            size = len(content)
            yield name, "damaged" if size == chunk.bytes else f"{size:,} bytes, expected {chunk.bytes:,}"
