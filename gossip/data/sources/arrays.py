"""Builds a `Source` from arrays of images and labels, either in memory or in .npz, idx or CIFAR files.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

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
from gossip.data.sources.features import numeric_features
from gossip.data.sources.labels import normalise_integer_labels
from gossip.data.sources.other_tasks import (
    IMAGE_TO_IMAGE,
    MULTI_LABEL,
    REGRESSION,
    SEGMENTATION,
    TIME_SERIES,
    VIDEO,
    check_labels,
    other_task_error,
)
from gossip.data.sources.parts import HELD_OUT_BY_SPLIT
from gossip.data.sources.plain_pickle import read_plain_pickle
from gossip.data.sources.scaling import fit_and_scale, is_square_image_size
from gossip.data.sources.source import DataDiagnostics, Item, Pixels, Source
from gossip.data.sources.time_order import find_time_order_of_array
from gossip.data.sources.trees import COMPRESSION_RATIO_MAX, Tree, read_at_most
from gossip.data.zips import ARCHIVE_READ_ERRORS
from gossip.errors import DataError
from gossip.util.units import format_bytes

IMAGE_WORDS = {"x", "image", "images", "img", "imgs", "data", "pixels", "pictures", "features", "inputs"}
LABEL_WORDS = {"y", "label", "labels", "target", "targets", "class", "classes", "fine", "outputs"}
SAMPLED_ROWS = 100  # rows inspected to decide whether they are flattened images
# The most distinct values that 8-bit pixels can have after each of three channels is normalised separately.
DISTINCT_PIXEL_VALUES_MAX = 3 * 256
# Files up to this size are exempt from the decompression-bomb check, because sorted labels compress 1000-fold.
DECOMPRESSED_BYTES_ALLOWED = 1 << 26
IDX_TYPES = {8: ">u1", 9: ">i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}

Part = tuple[Any, Any, bool | None]  # images, labels, whether they are held out


def from_arrays(
    parts: Sequence[Part], name: str, classes: Sequence[str] = (), *, are_classes_known: bool = False
) -> Source:
    """Build a source from in-memory images or rows of numbers.

    Args:
        parts: One (samples, labels, is_held_out) tuple per split.
        name: The name of the data in messages.
        classes: Optional class names for the labels 0, 1, ...
        are_classes_known: Whether a run, a model or the user has set the classes, so that any labels are accepted.

    Raises:
        DataError: If an array is empty or has an unsupported shape or type, or the labels are not classes.
    """
    images: list[NDArray[Any]] = []
    items: list[Item] = []
    column_names: list[str] = []  # stays empty unless the arrays are tabular
    for samples, labels, is_held_out in parts:
        values = _as_array(samples, name)
        label_texts = labels_to_strings(labels, name)
        if not values.size:
            raise DataError(f"{name}: no images: an array of the shape {list(values.shape)}")
        if values.ndim == 2 and values.dtype.kind in "buif" and not _are_flattened_images(values):
            column_names = [str(title) for title in getattr(samples, "columns", [])]
            column_names = column_names or [f"column {number + 1}" for number in range(values.shape[1])]
            images.append(values.astype(np.float64))
        elif _are_sequences(values):
            raise other_task_error(f"{name}: each sample has the shape {list(values.shape[1:])}", TIME_SERIES)
        else:
            images.append(as_pixels(values, name))
        if len(values) != len(label_texts):
            raise DataError(f"{name}: {len(values):,} images and {len(label_texts):,} labels; expected as many of both")
        items += [Item(f"{name} [{number}]", label, is_held_out) for number, label in enumerate(label_texts)]
    if len({pixels.shape[1:] for pixels in images}) > 1:
        sizes = ", ".join(f"{pixels.shape[1:]}" for pixels in images)
        raise DataError(f"{name}: images of different shapes ({sizes}); expected one shape")
    if classes and {item.label for item in items} <= {str(number) for number in range(len(classes))}:
        items = [item._replace(label=classes[int(item.label)]) for item in items]
    joined = np.concatenate(images)
    diagnostics = DataDiagnostics()
    all_labels = [item.label for item in items]
    if not column_names:
        if not are_classes_known:
            check_labels(all_labels, name, diagnostics)
        return Source(items, Pixels(joined), diagnostics)
    features = (
        feature
        for title, values in zip(column_names, joined.T, strict=True)
        for feature in numeric_features(title, values)
    )
    columns, rows = fit_and_scale(features)
    if not are_classes_known:
        title = str(getattr(parts[0][1], "name", None) or "")  # of a pandas Series
        check_labels(all_labels, name, diagnostics, title=title, features=rows.reshape(len(rows), -1))

    def cells() -> dict[str, list[str]]:
        return {
            title: [f"{number:.15g}" for number in values] for title, values in zip(column_names, joined.T, strict=True)
        }

    time_order = find_time_order_of_array(joined, all_labels) if len(parts) == 1 else None
    return Source(items, Pixels(rows), diagnostics, columns, cells=cells, dtype="float32", time_order=time_order)


def _are_flattened_images(rows: NDArray[Any]) -> bool:
    """Return whether rows of numbers are the pixels of square images, and not measurements or an encoder's output.

    Raw pixels are never negative. Normalised pixels may be negative, but take only a few distinct values.
    """
    if not is_square_image_size(rows.shape[1]):
        return False
    sample = rows[:: max(1, len(rows) // SAMPLED_ROWS)]
    return bool(sample.min(initial=0) >= 0) or len(np.unique(sample)) <= DISTINCT_PIXEL_VALUES_MAX


def _are_sequences(values: NDArray[Any]) -> bool:
    """Return whether samples are long series of a few measurements, whose values cannot be pixels."""
    if values.ndim != 3 or values.dtype.kind != "f" or max(values.shape[1:]) < 4 * min(values.shape[1:]):
        return False
    return bool(values.max() > 255 or (values.min() < 0 and np.abs(values).max() > 1))


def _as_array(samples: Any, name: str) -> NDArray[Any]:
    try:
        return np.asarray(samples)
    except ValueError as error:
        raise DataError(
            f"{name}: images of different sizes; expected one size, or a folder with the pictures"
        ) from error


def as_pixels(samples: Any, name: str) -> NDArray[np.uint8]:
    """Convert images of any common dtype and axis order to uint8[n, height, width, channels]. Raises DataError."""
    values = np.asarray(samples)
    if values.dtype.kind not in "buif":
        raise DataError(f"{name}: images are {values.dtype}, expected numbers: an array of n images of one size")
    if values.nbytes > PIXEL_BYTES_MAX:
        raise DataError(f"{name}: more than {format_bytes(PIXEL_BYTES_MAX)} of pixels; expected a smaller set")
    if values.ndim == 2 and (side := isqrt(values.shape[1])) ** 2 == values.shape[1]:
        values = values.reshape(-1, side, side)
    elif values.ndim == 2 and (side := isqrt(values.shape[1] // 3)) ** 2 * 3 == values.shape[1]:
        values = values.reshape(-1, 3, side, side)  # as CIFAR stores them: first all red, then green, then blue
    if values.ndim == 3:
        values = values[..., np.newaxis]
    if values.ndim == 4 and values.shape[3] not in (1, 3, 4) and values.shape[1] in (1, 3, 4):
        values = values.transpose(0, 2, 3, 1)  # PyTorch's order
    if values.ndim == 5 and values.size:
        raise other_task_error(f"{name}: each sample has the shape {list(values.shape[1:])}", VIDEO)
    if values.ndim != 4 or values.shape[3] not in (1, 3, 4) or not values.size:
        raise DataError(
            f"{name}: images have the shape {list(np.shape(samples))}; expected [n, height, width] or "
            "[n, height, width, channels]"
        )
    pixels = _to_uint8(values, name)
    if pixels.shape[3] == 4:  # composite RGBA images onto a white background
        alpha = pixels[..., 3:].astype(np.uint16)
        pixels = ((pixels[..., :3] * alpha + 255 * (255 - alpha) + 127) // 255).astype(np.uint8)
    return np.ascontiguousarray(pixels)


def _to_uint8(values: NDArray[Any], name: str) -> NDArray[np.uint8]:
    """Convert pixels to uint8, inferring their scale (such as 0 to 1, or 16 bits) from their minimum and maximum."""
    if values.dtype == np.uint8:
        return values
    minimum = float(values.min())
    maximum = float(values.max())
    if values.dtype.kind == "b" or (0 <= minimum and maximum <= 1):
        return np.rint(values * 255.0).astype(np.uint8)
    if -1 <= minimum and maximum <= 1:
        return np.rint((values + 1) * 127.5).astype(np.uint8)
    if 0 <= minimum and maximum <= 255:
        return np.rint(values).astype(np.uint8)
    if 0 <= minimum and maximum <= 65_535 and values.dtype.kind in "ui":
        # Values up to 4095 are treated as 12-bit pixels, and larger values as 16-bit pixels.
        return (values >> 8 if maximum > 4095 else values >> 4).astype(np.uint8)
    raise DataError(
        f"{name}: pixels from {minimum:g} to {maximum:g}; expected 0 to 255, 0 to 1, or -1 to 1: as they were "
        "before they were normalised"
    )


def labels_to_strings(labels: Any, name: str) -> list[str]:
    """Convert numeric, string or one-hot labels to strings. Raises DataError if they are not class labels."""
    if _are_tag_lists(labels):
        raise other_task_error(f"{name}: the labels are lists of different lengths", MULTI_LABEL)
    # Use dtype object, because a string array pads every element to the length of the longest.
    is_text = isinstance(labels, list | tuple) and any(isinstance(label, str | bytes) for label in labels)
    try:
        values = np.asarray(labels, dtype=object if is_text else None)
    except ValueError as error:
        raise DataError(f"{name}: labels of different kinds; expected one word or number for each image") from error
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    if values.ndim == 2 and values.dtype.kind in "buif" and (np.sort(values, axis=1)[:, :-1] == 0).all():
        values = values.argmax(axis=1)  # one-hot labels: all but the largest value of each row are 0
    if values.ndim > 1 and values.size and values.dtype.kind in "buif":
        raise _label_array_error(values, name)
    if values.ndim != 1 or values.dtype.kind not in "buifUSO":
        raise DataError(f"{name}: labels have the shape {list(values.shape)}; expected [n], one for each image")
    missing_index = next(
        (number for number, label in enumerate(values.tolist()) if label is None or label != label), None
    )
    if missing_index is not None:
        raise DataError(f"{name}: the label with the index {missing_index} is missing; expected one for each image")
    if values.dtype.kind == "f" and not (values == np.rint(values)).all():
        example = values[values != np.rint(values)][0]
        raise other_task_error(f"{name}: labels are numbers such as {example:g}", REGRESSION)
    return normalise_integer_labels(
        [label.decode() if isinstance(label, bytes) else str(label).strip() for label in values.tolist()]
    )


def _are_tag_lists(labels: Any) -> bool:
    is_sequence = isinstance(labels, list | tuple) or (getattr(labels, "ndim", 0) == 1 and labels.dtype == object)
    if not is_sequence or not all(isinstance(label, list | tuple | set) for label in labels):
        return False
    return len(set(map(len, labels))) > 1


def _label_array_error(values: NDArray[Any], name: str) -> DataError:
    """Explain labels that have several numbers for each sample, and are not one-hot."""
    evidence = f"{name}: labels have the shape {list(values.shape)}"
    if values.ndim > 2:
        is_picture = values.ndim == 4 and 3 in (values.shape[1], values.shape[3])
        return other_task_error(evidence, IMAGE_TO_IMAGE if is_picture else SEGMENTATION)
    if np.isin(values, (0, 1)).all():
        return other_task_error(f"{evidence}, with several ones in a row", MULTI_LABEL)
    return other_task_error(evidence, REGRESSION, "If they are probabilities of classes, pass labels.argmax(axis=1)")


# -- Files ---------------------------------------------------------------------------------------------------------


def from_npz(content: bytes, name: str, *, are_classes_known: bool = False) -> Source:
    """Read an .npz file with arrays such as images and labels, or x_train and y_train. Raises DataError."""
    try:
        with np.load(io.BytesIO(content), allow_pickle=False) as archive:
            if sum(member.file_size for member in archive.zip.infolist()) > PIXEL_BYTES_MAX:
                raise ValueError(f"more than {format_bytes(PIXEL_BYTES_MAX)}")
            arrays = {key: archive[key] for key in archive.files}
    except (*ARCHIVE_READ_ERRORS, KeyError, TypeError, AttributeError, SyntaxError, TokenError, MemoryError) as error:
        raise DataError(
            f"{name}: cannot be read ({error}); expected arrays of numbers, saved by numpy.savez"
        ) from error
    return from_arrays(_pair_images_with_labels(arrays, name), name, are_classes_known=are_classes_known)


def _pair_images_with_labels(arrays: Mapping[str, Any], name: str) -> list[Part]:
    """Pair the image array of each split with its label array, based on their names."""
    by_split: dict[tuple[bool | None, str], dict[str, Any]] = {}
    for key, array in arrays.items():
        words = re.findall(r"[a-z]+", key.casefold())
        part = next((word for word in words if word in HELD_OUT_BY_SPLIT), "")
        for kind, keywords in (("images", IMAGE_WORDS), ("labels", LABEL_WORDS)):
            if any(word in keywords for word in words):
                by_split.setdefault((HELD_OUT_BY_SPLIT.get(part), part), {})[kind] = array
                break
    pairs = [(pair["images"], pair["labels"], held_out) for (held_out, _), pair in by_split.items() if len(pair) == 2]
    if not pairs and any(re.search("mask|seg", key.casefold()) for key in arrays):
        raise other_task_error(f"{name}: holds {', '.join(arrays)}", SEGMENTATION)
    if not pairs:
        raise DataError(f"{name}: holds {', '.join(arrays) or 'nothing'}; expected two arrays, images and labels")
    return pairs


def from_idx(tree: Tree, names: Sequence[str]) -> Source:
    """Read MNIST-style files such as train-images-idx3-ubyte and train-labels-idx1-ubyte.gz. Raises DataError."""
    arrays = {name.casefold().replace("t10k", "test"): _idx_array(tree.read(name), name) for name in names}
    return from_arrays(_pair_images_with_labels(arrays, ", ".join(names)), "images", are_classes_known=True)


def _idx_array(content: bytes, name: str) -> NDArray[Any]:
    """Parse an idx file, using the dtype and shape in its header."""
    try:
        content = _decompress(content, name) if content[:2] == b"\x1f\x8b" else content
        reserved_bytes, kind, dimensions = struct.unpack_from(">HBB", content)
        sizes = struct.unpack_from(f">{dimensions}I", content, 4)
        if reserved_bytes or kind not in IDX_TYPES:
            raise DataError(f"{name}: not an idx file")
        return np.frombuffer(content, IDX_TYPES[kind], offset=4 + 4 * dimensions).reshape(sizes)
    except ARCHIVE_READ_ERRORS as error:
        raise DataError(f"{name}: a damaged idx file; copy or download it again") from error


def _decompress(content: bytes, name: str) -> bytes:
    """Decompress gzip data. Raises DataError if the compression ratio is implausible for images."""
    maximum = max(DECOMPRESSED_BYTES_ALLOWED, COMPRESSION_RATIO_MAX * len(content))
    with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
        decompressed = read_at_most(cast("IO[bytes]", file), maximum + 1)
    if len(decompressed) > maximum:
        raise DataError(f"{name}: unpacks to more than {COMPRESSION_RATIO_MAX} times its size; expected images")
    return decompressed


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
    return from_arrays(parts, "CIFAR", classes, are_classes_known=True)
