"""Reads photos that are passed as a Python list: file paths, PIL images, or arrays of different sizes.

A `Source` is an opened data set: one `Item` (name, label, split) per sample, and a reader for the samples.
"""

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from gossip.data.images import DECODE_ERRORS, picture_content
from gossip.data.sources.arrays import as_pixels, labels_to_strings
from gossip.data.sources.other_tasks import check_labels
from gossip.data.sources.source import Item, Pictures, Pixels, Reader, Selection, Source
from gossip.errors import DataError, cause

CHANNELS = (1, 3, 4)  # grey, colour, colour with transparency
ASPECT_RATIO_MAX = 8  # width / height; a wider matrix is taken for tabular rows or flattened images
PLAIN_MODES = ("1", "L", "I", "I;16", "F", "RGB", "RGBA")  # PIL modes that store grey or colour values directly

PhotoInput = str | Path | bytes | NDArray[np.uint8]


def is_photo_list(images: Any) -> bool:
    """Return whether `images` holds photos that cannot be stacked: files, PIL images, or arrays of mixed shapes."""
    is_object_or_text_column = getattr(images, "ndim", 0) == 1 and np.asarray(images).dtype.kind in "OU"
    if not (is_object_or_text_column or isinstance(images, list | tuple)):
        return False
    if any(isinstance(image, str | Path | bytes | Image.Image) for image in images):
        return True
    shapes = {tuple(getattr(image, "shape", ())) for image in images}
    return (is_object_or_text_column or len(shapes) > 1) and any(len(shape) > 1 for shape in shapes)


def from_photo_list(images: Any, labels: Any, name: str, *, are_classes_known: bool = False) -> tuple[Source, bytes]:
    """Build a source from a list of photos. Files are read lazily.

    Args:
        images: Paths, file contents, PIL images or arrays.
        labels: One label per photo.
        name: The name of the data in messages.
        are_classes_known: Whether a run, a model or the user has set the classes, so that any labels are accepted.

    Returns:
        The source, and a fingerprint of the photos and labels for caching.

    Raises:
        DataError: If a photo is invalid or the labels do not match the photos.
    """
    photos = [as_photo(image, f"{name}[{index}]") for index, image in enumerate(images)]
    label_texts = labels_to_strings(labels, name)
    if len(photos) != len(label_texts):
        raise DataError(f"{name}: {len(photos):,} images and {len(label_texts):,} labels; expected as many of both")
    items = []
    readers: list[Reader] = []
    hasher = hashlib.sha256()
    for index, (photo, label) in enumerate(zip(photos, label_texts, strict=True)):
        items.append(Item(str(photo) if isinstance(photo, str | Path) else f"{name} [{index}]", label))
        reader, fingerprint = _open_photo(photo, items[-1].name)
        readers.append(reader)
        hasher.update(hashlib.sha256(fingerprint).digest() + repr(items[-1]).encode())
    source = Source(items, Selection(readers, [0] * len(readers)))  # each reader holds one photo, at index 0
    source.diagnostics.file_count = len(items)
    source.diagnostics.classes_from = "the labels that were given"
    if not are_classes_known:
        check_labels(label_texts, name, source.diagnostics)
    return source, hasher.digest()


def as_photo(image: Any, name: str) -> PhotoInput:
    """Convert an image to uint8[height, width, 1 or 3]. Paths and bytes are returned unchanged. Raises DataError."""
    if isinstance(image, str | Path | bytes):
        return image
    if isinstance(image, Image.Image):
        image = _upright_values(image, name)
    if not hasattr(image, "__array__"):
        raise DataError(
            f"{name}: a value of type {type(image).__name__}; expected a picture file or an array of pixels"
        )
    values = np.asarray(image)
    is_grey = values.ndim == 2 and values.shape[1] <= ASPECT_RATIO_MAX * values.shape[0]
    is_coloured = values.ndim == 3 and (values.shape[2] in CHANNELS or values.shape[0] in CHANNELS)
    if not values.size or not (is_grey or is_coloured):
        raise DataError(
            f"{name}: {values.dtype}{list(values.shape)}, expected the pixels of a photo: [height, width] or "
            "[height, width, channels]"
        )
    pixels: NDArray[np.uint8] = as_pixels(values[np.newaxis], name)[0]
    return pixels


def _upright_values(picture: Image.Image, name: str) -> NDArray[Any]:
    try:
        upright = ImageOps.exif_transpose(picture) or picture
        return np.atleast_3d(np.asarray(upright if upright.mode in PLAIN_MODES else upright.convert("RGBA")))
    except (*DECODE_ERRORS, AttributeError, AssertionError) as error:  # PIL raises the last two for a closed file
        raise DataError(f"{name}: a PIL image whose file is closed or damaged; give the file's path") from error


def _open_photo(photo: PhotoInput, name: str) -> tuple[Reader, bytes]:
    """Return a reader for a single photo, and a fingerprint of that photo."""
    if isinstance(photo, np.ndarray):
        pixels = Pixels(photo[np.newaxis])
        return pixels, pixels.content(0)
    if isinstance(photo, bytes):
        return Pictures(lambda _: photo, [name]), photo
    path = Path(photo).expanduser().absolute()
    try:
        status = path.stat()
    except (OSError, ValueError) as error:
        raise DataError(f"{name}: cannot be read ({cause(error)}); expected the path of a picture file") from error
    return Pictures(lambda _: picture_content(path), [name]), repr((path, status.st_size, status.st_mtime_ns)).encode()
