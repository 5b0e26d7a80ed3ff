"""Builds a `Source` from arrays of images and labels, either in memory or in .npz, idx or CIFAR files."""

from __future__ import annotations

import gzip
import io
import re
import struct
from collections.abc import Mapping, Sequence
from math import isqrt
from tokenize import TokenError
from typing import IO, Any, cast

import numpy as np
from numpy.typing import NDArray

from gossip.data.recipes import PIXEL_BYTES_MAX
from gossip.data.sources.features import of_numbers
from gossip.data.sources.labels import tidy
from gossip.data.sources.parts import PARTS
from gossip.data.sources.plain_pickle import read_plain_pickle
from gossip.data.sources.scaling import fills_image, images_of
from gossip.data.sources.source import Item, Pixels, Source
from gossip.data.sources.trees import RATIO_MAX, Tree, read_at_most
from gossip.data.zips import DAMAGE
from gossip.errors import DataError

IMAGE_WORDS = {"x", "image", "images", "img", "imgs", "data", "pixels", "pictures", "features", "inputs"}
LABEL_WORDS = {"y", "label", "labels", "target", "targets", "class", "classes", "fine", "outputs"}
SAMPLED = 100  # rows inspected to decide whether they are flattened images
LEVELS_MOST = 3 * 256  # distinct pixel values when three channels are normalised separately
UNZIPPED_BYTES = 1 << 26  # allowed at any compression ratio, because sorted labels compress 1000-fold
IDX_TYPES = {8: ">u1", 9: ">i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}

Part = tuple[Any, Any, bool | None]  # images, labels, whether they are held out


def from_arrays(parts: Sequence[Part], name: str, classes: Sequence[str] = ()) -> Source:
    """Build a source from in-memory images or rows of numbers.

    Args:
        parts: One (samples, labels, is_held_out) tuple per split.
        name: The name of the data in messages.
        classes: Optional class names for the labels 0, 1, ...

    Raises:
        DataError: If an array is empty or has an unsupported shape or type.
    """
    images: list[NDArray[Any]] = []
    items: list[Item] = []
    titles: list[str] = []  # column names, if the arrays are tabular
    for given, labels, is_held_out in parts:
        values = _as_array(given, name)
        words = as_words(labels, name)
        if not values.size:
            raise DataError(f"{name}: no images: an array of the shape {list(values.shape)}")
        if values.ndim == 2 and values.dtype.kind in "buif" and not _are_flat_images(values):
            titles = [str(title) for title in getattr(given, "columns", [])]
            titles = titles or [f"column {number + 1}" for number in range(values.shape[1])]
            images.append(values.astype(np.float64))
        else:
            images.append(as_pixels(values, name))
        if len(values) != len(words):
            raise DataError(f"{name}: {len(values):,} images and {len(words):,} labels; expected as many of both")
        items += [Item(f"{name} [{number}]", word, is_held_out) for number, word in enumerate(words)]
    if len({pixels.shape[1:] for pixels in images}) > 1:
        sizes = ", ".join(f"{pixels.shape[1:]}" for pixels in images)
        raise DataError(f"{name}: images of different shapes ({sizes}); expected one")
    if classes and {item.label for item in items} <= {str(number) for number in range(len(classes))}:
        items = [item._replace(label=classes[int(item.label)]) for item in items]
    joined = np.concatenate(images)
    if not titles:
        return Source(items, Pixels(joined))
    features = (each for title, values in zip(titles, joined.T, strict=True) for each in of_numbers(title, values))
    found, rows = images_of(features)

    def cells() -> dict[str, list[str]]:
        return {title: [f"{number:.15g}" for number in values] for title, values in zip(titles, joined.T, strict=True)}

    return Source(items, Pixels(rows), columns=found, cells=cells, dtype="float32")


def _are_flat_images(rows: NDArray[Any]) -> bool:
    """Return whether rows of numbers are the pixels of square images, and not measurements or an encoder's output.

    Pixels have no negative values, or few different ones, even after they were normalised.
    """
    if not fills_image(rows.shape[1]):
        return False
    some = rows[:: max(1, len(rows) // SAMPLED)]
    return bool(some.min(initial=0) >= 0) or len(np.unique(some)) <= LEVELS_MOST


def _as_array(given: Any, name: str) -> NDArray[Any]:
    try:
        return np.asarray(given)
    except ValueError as error:
        raise DataError(f"{name}: images of different sizes; expected one, or a folder with the pictures") from error


def as_pixels(given: Any, name: str) -> NDArray[np.uint8]:
    """Convert images of any common dtype and axis order to uint8[n, height, width, channels]. Raises DataError."""
    values = np.asarray(given)
    if values.dtype.kind not in "buif":
        raise DataError(f"{name}: images are {values.dtype}, expected numbers: an array of n images of one size")
    if values.nbytes > PIXEL_BYTES_MAX:
        raise DataError(f"{name}: more than {PIXEL_BYTES_MAX >> 30} GiB of pixels; expected a smaller set")
    if values.ndim == 2 and (side := isqrt(values.shape[1])) ** 2 == values.shape[1]:
        values = values.reshape(-1, side, side)
    elif values.ndim == 2 and (side := isqrt(values.shape[1] // 3)) ** 2 * 3 == values.shape[1]:
        values = values.reshape(-1, 3, side, side)  # as CIFAR stores them: first all red, then green, then blue
    if values.ndim == 3:
        values = values[..., np.newaxis]
    if values.ndim == 4 and values.shape[3] not in (1, 3, 4) and values.shape[1] in (1, 3, 4):
        values = values.transpose(0, 2, 3, 1)  # PyTorch's order
    if values.ndim != 4 or values.shape[3] not in (1, 3, 4) or not values.size:
        raise DataError(
            f"{name}: images have the shape {list(np.shape(given))}; expected [n, height, width] or "
            "[n, height, width, channels]"
        )
    pixels = _as_bytes(values, name)
    if pixels.shape[3] == 4:  # transparent parts show white, as everywhere
        alpha = pixels[..., 3:].astype(np.uint16)
        pixels = ((pixels[..., :3] * alpha + 255 * (255 - alpha) + 127) // 255).astype(np.uint8)
    return np.ascontiguousarray(pixels)


def _as_bytes(values: NDArray[Any], name: str) -> NDArray[np.uint8]:
    """Convert pixels to uint8, inferring their scale (such as 0 to 1, or 16 bits) from their minimum and maximum."""
    if values.dtype == np.uint8:
        return values
    least = float(values.min())
    most = float(values.max())
    if values.dtype.kind == "b" or (0 <= least and most <= 1):
        return np.rint(values * 255.0).astype(np.uint8)
    if -1 <= least and most <= 1:
        return np.rint((values + 1) * 127.5).astype(np.uint8)
    if 0 <= least and most <= 255:
        return np.rint(values).astype(np.uint8)
    if 0 <= least and most <= 65_535 and values.dtype.kind in "ui":
        return (values >> 8 if most > 4095 else values >> 4).astype(np.uint8)
    raise DataError(
        f"{name}: pixels from {least:g} to {most:g}; expected 0 to 255, 0 to 1, or -1 to 1: as they were before they "
        "were normalised"
    )


def as_words(labels: Any, name: str) -> list[str]:
    """Convert numeric, string or one-hot labels to strings. Raises DataError if they are not class labels."""
    # Use dtype object, because a string array pads every element to the length of the longest.
    is_text = isinstance(labels, list | tuple) and any(isinstance(each, str | bytes) for each in labels)
    try:
        values = np.asarray(labels, dtype=object if is_text else None)
    except ValueError as error:
        raise DataError(f"{name}: labels of different kinds; expected one word or number for each image") from error
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    if values.ndim == 2 and values.dtype.kind in "buif" and (np.sort(values, axis=1)[:, :-1] == 0).all():
        values = values.argmax(axis=1)
    if values.ndim != 1 or values.dtype.kind not in "buifUSO":
        raise DataError(f"{name}: labels have the shape {list(values.shape)}; expected [n], one for each image")
    bare = next((number for number, each in enumerate(values.tolist()) if each is None or each != each), None)
    if bare is not None:
        raise DataError(f"{name}: the label with the index {bare} is missing; expected one for each image")
    if values.dtype.kind == "f" and not (values == np.rint(values)).all():
        raise DataError(
            f"{name}: labels are numbers such as {values[values != np.rint(values)][0]:g}; expected classes"
        )
    return tidy([each.decode() if isinstance(each, bytes) else str(each).strip() for each in values.tolist()])


# -- Files ---------------------------------------------------------------------------------------------------------


def from_npz(content: bytes, name: str) -> Source:
    """Read an .npz file with arrays such as images and labels, or x_train and y_train. Raises DataError."""
    try:
        with np.load(io.BytesIO(content), allow_pickle=False) as archive:
            if sum(member.file_size for member in archive.zip.infolist()) > PIXEL_BYTES_MAX:
                raise ValueError(f"more than {PIXEL_BYTES_MAX >> 30} GiB")
            arrays = {key: archive[key] for key in archive.files}
    except (*DAMAGE, KeyError, TypeError, AttributeError, SyntaxError, TokenError, MemoryError) as error:
        raise DataError(
            f"{name}: cannot be read ({error}); expected arrays of numbers, saved by numpy.savez"
        ) from error
    return from_arrays(_pairs(arrays, name), name)


def _pairs(arrays: Mapping[str, Any], name: str) -> list[Part]:
    """Pair the image array of each split with its label array, based on their names."""
    found: dict[tuple[bool | None, str], dict[str, Any]] = {}
    for key, array in arrays.items():
        words = re.findall(r"[a-z]+", key.casefold())
        part = next((word for word in words if word in PARTS), "")
        for kind, known in (("images", IMAGE_WORDS), ("labels", LABEL_WORDS)):
            if any(word in known for word in words):
                found.setdefault((PARTS.get(part), part), {})[kind] = array
                break
    pairs = [(both["images"], both["labels"], held_out) for (held_out, _), both in found.items() if len(both) == 2]
    if not pairs:
        raise DataError(f"{name}: holds {', '.join(arrays) or 'nothing'}; expected two arrays, images and labels")
    return pairs


def from_idx(tree: Tree, names: Sequence[str]) -> Source:
    """Read MNIST-style files such as train-images-idx3-ubyte and train-labels-idx1-ubyte.gz. Raises DataError."""
    arrays = {name.casefold().replace("t10k", "test"): _idx_array(tree.read(name), name) for name in names}
    return from_arrays(_pairs(arrays, ", ".join(names)), "images")


def _idx_array(content: bytes, name: str) -> NDArray[Any]:
    """Parse an idx file, using the dtype and shape in its header."""
    try:
        content = _unzipped(content, name) if content[:2] == b"\x1f\x8b" else content
        zero, kind, dimensions = struct.unpack_from(">HBB", content)
        sizes = struct.unpack_from(f">{dimensions}I", content, 4)
        if zero or kind not in IDX_TYPES:
            raise DataError(f"{name}: not an idx file")
        return np.frombuffer(content, IDX_TYPES[kind], offset=4 + 4 * dimensions).reshape(sizes)
    except DAMAGE as error:
        raise DataError(f"{name}: a damaged idx file; copy or download it again") from error


def _unzipped(content: bytes, name: str) -> bytes:
    """Decompress gzip data. Raises DataError if the compression ratio is implausible for images."""
    most = max(UNZIPPED_BYTES, RATIO_MAX * len(content))
    with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
        found = read_at_most(cast("IO[bytes]", file), most + 1)
    if len(found) > most:
        raise DataError(f"{name}: unpacks to more than {RATIO_MAX} times its size; expected images")
    return found


def from_cifar(tree: Tree, names: Sequence[str]) -> Source:
    """Read the Python 2 pickles of CIFAR-10 or CIFAR-100 without executing them. Raises DataError."""
    parts: list[Part] = []
    classes: list[str] = []
    for name in names:
        table = read_plain_pickle(tree.read(name), name)
        labels = table.get("labels", table.get("fine_labels"))
        classes = table.get("label_names", table.get("fine_label_names", classes))
        if labels is not None and "data" in table:
            parts.append((table["data"], labels, "test" in name.rpartition("/")[2]))
    if not parts:
        raise DataError(f"{', '.join(names)}: expected CIFAR's batches, with data and labels")
    return from_arrays(parts, "CIFAR", classes)
