"""Finds data files on this machine by size and SHA-256, whatever their names and folders.

It searches folders, gzipped files and zip files. Tar files are left out: they have no index, so each would have to be
read completely. Nothing is unpacked to disk, and never more than the size of a known file is unpacked.
"""

import gzip
import hashlib
import io
import os
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from gossip.data.zips import ARCHIVE_READ_ERRORS

# The search stops after this many entries. A home folder has far more, but data sets are usually near its top.
ENTRIES_MAX = 5_000
# The search depth. It covers torchvision's layout, DATA/MNIST/raw/FILE, with one level to spare.
LEVELS_MAX = 4


def recognise(data: bytes | bytearray, contents: Mapping[int, str]) -> bytes | None:
    """Return `data` or its gunzipped form, whichever matches `contents` (size in bytes -> SHA-256), else None."""
    if _matches_size_and_hash(data, contents):
        return bytes(data)
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
            data = file.read(max(contents) + 1)
    except ARCHIVE_READ_ERRORS:
        return None
    return data if _matches_size_and_hash(data, contents) else None


def search(folder: Path, contents: Mapping[int, str]) -> tuple[bytes, Path] | None:
    """Search a folder, its subfolders and their zip files for a file that matches `contents` (size -> SHA-256).

    Returns:
        The content and path of the first match, or None.
    """
    for path in islice(_entries(folder), ENTRIES_MAX):
        with suppress(*ARCHIVE_READ_ERRORS):  # skip damaged archives, which may be unrelated to the data set
            for data, location in _candidates(path, contents):
                if content := recognise(data, contents):
                    return content, location
    return None


def _matches_size_and_hash(data: bytes | bytearray, contents: Mapping[int, str]) -> bool:
    return len(data) in contents and hashlib.sha256(data).hexdigest() == contents[len(data)]


def _entries(folder: Path) -> Iterator[Path]:
    """Yield all non-hidden paths below `folder`, breadth first. If `folder` is a file, yield only that."""
    if os.path.isfile(folder):  # noqa: PTH113 - Path.is_file raises for forbidden paths and overlong names
        yield folder
    level = [folder]
    for _ in range(LEVELS_MAX):
        folders = filter(os.path.isdir, level)
        level = []
        for directory in folders:
            with suppress(OSError):
                children = sorted((path for path in directory.iterdir() if not path.name.startswith(".")), key=str)
                yield from children
                level += children


def _candidates(path: Path, contents: Mapping[int, str]) -> Iterator[tuple[bytes, Path]]:
    """Yield (content, path) for the file or its zip entries, if their size is in `contents`."""
    if not path.is_file():
        return
    size = path.stat().st_size
    name = path.name.lower()
    if size in contents or (name.endswith(".gz") and _unzipped_size(path) in contents):
        yield path.read_bytes(), path
    elif name.endswith(".zip"):
        with zipfile.ZipFile(path) as archive:
            for info in archive.infolist():
                if info.file_size in contents:
                    yield archive.read(info), path / info.filename


def _unzipped_size(path: Path) -> int:
    """Read the uncompressed size from a gzip trailer (RFC 1952). It is only a hint; the hash is checked later."""
    with path.open("rb") as file:
        file.seek(-4, io.SEEK_END)
        return int.from_bytes(file.read(), "little")
