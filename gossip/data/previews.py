"""Stores thumbnails of the held-out photos next to their prepared features. They are never sent to peers."""

import io
import zipfile
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from gossip.data.zips import ARCHIVE_READ_ERRORS
from gossip.util.atomic_files import write_atomically

# The archive holds one entry, INDEX.jpg, for each held-out photo.
PREVIEWS = "previews.zip"
SHAPE = (96, 96, 3)


def encode_preview(pixels: NDArray[np.uint8]) -> bytes:
    """Encode uint8[SHAPE] as a JPEG."""
    content = io.BytesIO()
    Image.fromarray(pixels).save(content, "JPEG", quality=85)
    return content.getvalue()


def write_previews(folder: Path, previews: Iterable[bytes]) -> None:
    """Write JPEG thumbnails to the folder's archive, skipping empty ones. Raises OSError."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for number, preview in enumerate(previews):
            if preview:
                archive.writestr(zipfile.ZipInfo(f"{number}.jpg"), preview)
    write_atomically(folder / PREVIEWS, content.getvalue(), durable=False)


def open_previews(folder: Path) -> Callable[[int], bytes | None]:
    """Return a function that loads a held-out photo's JPEG thumbnail by index, or returns None if it is missing."""
    try:
        archive = zipfile.ZipFile(io.BytesIO((folder / PREVIEWS).read_bytes()))
    except ARCHIVE_READ_ERRORS:
        return lambda number: None

    def preview(number: int) -> bytes | None:
        try:
            return archive.read(f"{number}.jpg")
        except (KeyError, *ARCHIVE_READ_ERRORS):
            return None

    return preview
