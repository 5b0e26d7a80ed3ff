"""The files of a folder, a zip file or a tar file, found and read in one way.

A name is a path inside, with "/" between its parts, in composed Unicode (NFC), whatever the system or the archive
wrote. Nothing is unpacked under its name, so none can lead out of the folder.
"""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Iterable
from pathlib import Path, PurePosixPath
from typing import IO, Any, BinaryIO, Protocol, cast

from gossip.data.sources.parts import part_of
from gossip.data.sources.source import Oddities
from gossip.data.zips import DAMAGE, ENCRYPTED, has_unknown_encoding, is_hidden
from gossip.errors import DataError, cause
from gossip.util.text import normalised

FILE_BYTES_MAX = 1 << 28  # of one file inside: the largest pictures of scanners and telescopes
PIECE_BYTES = 1 << 20  # read at a time
FILES_MAX = 5_000_000
NAME_CHARS_MAX, LEVELS_MAX = 1_024, 64  # of a path in an archive
RATIO_MAX = 100  # a tar file of pictures shrinks by a few percent, one of text ten times: more is made to fill the disk
PICTURE_SUFFIXES = {
    ".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".gif", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm", ".pbm", ".pnm",
    ".avif",
}  # fmt: skip
ARCHIVE_SUFFIXES = (".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tbz2", ".tar.xz", ".txz")
# The first bytes of a compressed file -> what opens it.
UNPACKERS: dict[bytes, Callable[[BinaryIO], Any]] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}


class Tree(Protocol):
    """names: of all files, sorted, without hidden ones and what systems put beside people's files."""

    names: list[str]
    odd: Oddities

    def read(self, name: str) -> bytes:
        """A file's content. Several threads may call it at once. Raises DataError."""


def is_picture(name: str) -> bool:
    end = f".{name.rpartition('.')[2].rstrip('/').lower()}"  # quicker than a path, for each cell of a table
    return end in PICTURE_SUFFIXES and PurePosixPath(name).suffix.lower() == end


def unpacker_of(begin: bytes) -> Callable[[BinaryIO], Any] | None:
    """What opens a compressed file that begins so; None for any other file."""
    return next((opener for start, opener in UNPACKERS.items() if begin.startswith(start)), None)


def open_tree(path: Path) -> Tree:
    """The files in a folder or an archive; of a folder that holds archives and no pictures, those inside them.

    Raises DataError.
    """
    if path.is_dir():
        folder = FolderTree(path)
        archives = [name for name in folder.names if name.lower().endswith(ARCHIVE_SUFFIXES)]
        if archives and not any(map(is_picture, folder.names)):
            return JoinedTree((name, open_tree(folder.paths[name])) for name in archives)
        return folder
    try:
        if zipfile.is_zipfile(path):
            return ZipTree(path)
        if tarfile.is_tarfile(path):
            return TarTree(path)
    except (tarfile.TarError, *DAMAGE) as error:
        raise DataError(f"{path}: a damaged archive ({cause(error)}); copy or download it again") from error
    raise DataError(
        f"{path}: neither a table, a folder, nor a zip or tar file; expected a table with equally many cells in each "
        "row, such as a CSV file, or pictures in a folder per class"
    )


class FolderTree:
    """A folder and all below it; links are followed."""

    def __init__(self, folder: Path, files_max: int = FILES_MAX) -> None:
        """Raises DataError where there are more files than files_max."""
        self.odd = Oddities()
        self.paths: dict[str, Path] = {}
        seen = set()
        for place, folders, files in os.walk(folder, followlinks=True, onerror=self._note):
            status = Path(place).stat()
            if (status.st_dev, status.st_ino) in seen:  # a link to a folder above
                folders.clear()
                continue
            seen.add((status.st_dev, status.st_ino))
            folders[:] = sorted(name for name in folders if not is_hidden(name))
            inside = Path(place).relative_to(folder)
            for name in files:
                if not is_hidden(name):
                    self.paths[_composed((inside / name).as_posix())] = Path(place, name)
            _refuse_too_many(len(self.paths), folder, files_max)
        self.names = sorted(self.paths)

    def read(self, name: str) -> bytes:
        try:
            with self.paths[name].open("rb") as file:
                return _limited(file, name)
        except OSError as error:
            raise DataError(f"{name}: cannot be read ({error.strerror})") from error

    def _note(self, error: OSError) -> None:
        self.odd.add("folders that cannot be read", str(error.filename))


class ZipTree:
    """A zip file of any origin: the names of Macs, Windows and old tools are understood."""

    def __init__(self, path: Path) -> None:
        self.odd = Oddities()
        self._archive = zipfile.ZipFile(path)
        members = self._archive.infolist()
        _refuse_too_many(len(members), path)
        unknown = [member.filename.encode("cp437") for member in members if has_unknown_encoding(member)]
        is_utf_8 = all(map(_is_utf_8, unknown))  # Macs write it, and do not say so
        self._members: dict[str, zipfile.ZipInfo] = {}
        for member in members:
            name = member.filename
            if is_utf_8 and has_unknown_encoding(member):
                name = name.encode("cp437").decode()
            name = name if "/" in name else name.replace("\\", "/")
            if not name.endswith("/") and (clean := _inside(name, self.odd)):
                self._members[clean] = member
        self.names = sorted(self._members)

    def read(self, name: str) -> bytes:
        member = self._members[name]
        if member.flag_bits & ENCRYPTED:
            raise DataError(f"{name}: encrypted with a password; expected a zip file without one")
        try:
            with self._archive.open(member) as file:
                return _limited(file, name)
        except NotImplementedError as error:
            raise DataError(f"{name}: compressed in a way that cannot be read here") from error
        except DAMAGE as error:
            raise DataError(f"{name}: damaged in its zip file") from error


class TarTree:
    """A tar file. A compressed one is unpacked into a nameless temporary file first, since it has no index."""

    def __init__(self, path: Path) -> None:
        self.odd = Oddities()
        self._file = _uncompressed(path)
        self._places: dict[str, tuple[int, int]] = {}  # name -> where it begins, and its size
        with tarfile.open(fileobj=self._file, mode="r:") as archive:
            for member in archive:
                if member.isfile() and not member.issparse() and (clean := _inside(member.name, self.odd)):
                    self._places[clean] = (member.offset_data, member.size)
                    _refuse_too_many(len(self._places), path)
        self._file.seek(0)
        self.names = sorted(self._places)

    def read(self, name: str) -> bytes:
        begin, size = self._places[name]
        if size > FILE_BYTES_MAX:
            raise _too_large(name)
        content = os.pread(self._file.fileno(), size, begin)
        if len(content) < size:
            raise DataError(f"{name}: cut off, because the tar file is incomplete")
        return content


class JoinedTree:
    """Several archives in a folder, as if they were unpacked there.

    One that is called like a part of the data, as train.zip, becomes a folder of that name. Where another archive has
    files of the same names, as WebDataset's shards do, the archive's name goes before theirs.
    """

    def __init__(self, parts: Iterable[tuple[str, Tree]]) -> None:
        """parts: (name of the archive, its files)."""
        self.odd = Oddities()
        self._places: dict[str, tuple[Tree, str]] = {}
        for archive, tree in parts:
            self.odd.extend(tree.odd)
            path = PurePosixPath(archive)
            stem = path.name.partition(".")[0]
            folder = path.with_name(stem) if part_of(stem) is not None else path.parent
            places = {str(folder / name): (tree, name) for name in tree.names}
            if not places.keys().isdisjoint(self._places):
                places = {str(folder / _with_stem(name, stem)): (tree, name) for name in tree.names}
            self._places |= places
        self.names = sorted(self._places)

    def read(self, name: str) -> bytes:
        tree, inner = self._places[name]
        return tree.read(inner)


def _with_stem(name: str, stem: str) -> PurePosixPath:
    path = PurePosixPath(name)
    return path.with_name(f"{stem} {path.name}")


# -- Names and limits --------------------------------------------------------------------------------------------


def _composed(name: str) -> str:
    """In composed Unicode. Python gives the bytes of names that are not UTF-8, from old systems, as surrogates."""
    content = name.encode(errors="surrogateescape")
    return normalised("NFC", content.decode() if _is_utf_8(content) else content.decode("cp1252", "replace"))


def _inside(name: str, odd: Oddities) -> str:
    """A member's name as one of ours; "" for what is hidden, too long, or leads out of the archive."""
    parts = [part for part in _composed(name).split("/") if part not in ("", ".")]
    if len(name) > NAME_CHARS_MAX or len(parts) > LEVELS_MAX:
        odd.add(f"files of more than {NAME_CHARS_MAX:,} letters or {LEVELS_MAX} folders in their path, left out", name)
        return ""
    if ".." in parts:
        odd.add("files whose path leads out of the archive, left out", name)
        return ""
    return "" if any(map(is_hidden, parts)) else "/".join(parts)


def _is_utf_8(name: bytes) -> bool:
    try:
        name.decode()
    except UnicodeDecodeError:
        return False
    return True


def _limited(file: IO[bytes], name: str) -> bytes:
    content = read_at_most(file, FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise _too_large(name)
    return content


def read_at_most(file: IO[bytes], size: int) -> bytes:
    """As file.read(size), which would reserve memory for the whole size, however little there is to read."""
    pieces = [file.read(min(size, PIECE_BYTES))]
    while len(pieces[-1]) == PIECE_BYTES and (left := size - PIECE_BYTES * len(pieces)):
        pieces.append(file.read(min(left, PIECE_BYTES)))
    return b"".join(pieces)


def _too_large(name: str) -> DataError:
    return DataError(f"{name}: more than {FILE_BYTES_MAX >> 20} MB; expected smaller files")


def _refuse_too_many(count: int, path: Path, most: int = FILES_MAX) -> None:
    if count > most:
        raise DataError(f"{path}: more than {most:,} files; give a folder that holds only the pictures")


def _uncompressed(path: Path) -> BinaryIO:
    """A tar file opened for reading, unpacked where it is compressed. Raises DataError where it grows out of bounds."""
    file = path.open("rb")
    magic = file.read(6)
    file.seek(0)
    opener = unpacker_of(magic)
    if opener is None:
        return file
    most = RATIO_MAX * path.stat().st_size
    plain = cast("BinaryIO", tempfile.TemporaryFile())  # noqa: SIM115 - read until the process ends
    try:
        with file, opener(file) as packed:
            while plain.tell() <= most and (part := packed.read(1 << 20)):
                plain.write(part)
    except OSError as error:
        if error.errno is None:
            raise  # damage in the file itself
        raise DataError(f"{path}: cannot be unpacked in {tempfile.gettempdir()} ({error.strerror})") from error
    if plain.tell() > most:
        raise DataError(f"{path}: unpacks to more than {RATIO_MAX} times its size; expected an archive of pictures")
    plain.seek(0)
    return plain
