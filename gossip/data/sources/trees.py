"""Provides one interface for listing and reading the files of a folder, a zip file or a tar file.

A file's name is its relative path with "/" separators, normalised to Unicode NFC. Archive entries are never
extracted under their own names, which rules out path traversal.
"""

import bz2
import contextlib
import gzip
import lzma
import os
import posixpath
import tarfile
import tempfile
import zipfile
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import IO, Any, BinaryIO, cast

from gossip.data.sources.account import HIDDEN
from gossip.data.sources.parts import is_held_out_path
from gossip.data.sources.picture_files import ARCHIVE_SUFFIXES, CANNOT_OPEN, hidden_file_reason, skip_reason
from gossip.data.sources.source import DataDiagnostics
from gossip.data.zips import ARCHIVE_READ_ERRORS, ENCRYPTED_FLAG, has_unknown_encoding, is_hidden
from gossip.errors import DataError, cause
from gossip.platforms.files import long_path, read_at
from gossip.util.text import decode_utf_8_or_cp1252, normalised
from gossip.util.units import format_bytes

FILE_BYTES_MAX = 1 << 28  # per file; enough for the largest scanner and telescope pictures
READ_BYTES = 1 << 20  # the size of each read call
FILES_MAX = 5_000_000
# The maximum length and folder depth of a path in an archive.
NAME_CHARS_MAX = 1_024
FOLDER_DEPTH_MAX = 64
COMPRESSION_RATIO_MAX = 100  # guards against decompression bombs; pictures compress by a few percent, text tenfold
# Maps the magic bytes of a compressed file to the function that opens it.
UNPACKERS: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"\xfd7zXZ": lzma.open,
    **{b"BZh%d" % level: bz2.open for level in range(1, 10)},  # a table's first cell may begin with BZh
}


class Tree(ABC):
    """A collection of files that are read by name.

    Attributes:
        skipped: (name, reason) for each file that is excluded from `names`, such as a hidden file.
        folders: All folders, including empty ones.
    """

    def __init__(self) -> None:
        self.diagnostics = DataDiagnostics()
        self.skipped: list[tuple[str, str]] = []
        self.folders: list[str] = []
        self.sizes: dict[str, int] = {}  # file name -> size in bytes

    @abstractmethod
    def read(self, name: str, size: int = 0) -> bytes:
        """Return a file's content, or its first `size` bytes. Thread-safe. Raises DataError."""

    @cached_property
    def names(self) -> list[str]:
        return sorted(self.sizes)

    @cached_property
    def pictures(self) -> list[str]:
        return [name for name, reason in self._skip_reasons.items() if not reason]

    @cached_property
    def _skip_reasons(self) -> dict[str, str]:
        return {name: skip_reason(name, self.read) for name in self.names}

    def survey(self) -> DataDiagnostics:
        """Return diagnostics that count all files and record why each non-picture is left out."""
        diagnostics = DataDiagnostics()
        diagnostics.extend(self.diagnostics)
        for name, reason in sorted([*self._skip_reasons.items(), *self.all_skipped()]):
            diagnostics.file_count += 1
            if reason:
                diagnostics.leave_out(reason, name)
        return diagnostics

    def all_skipped(self) -> list[tuple[str, str]]:
        """Return `skipped` plus the files in hidden folders, which can be slow to list."""
        return self.skipped

    def path_including_archive(self, name: str) -> str:
        """Return a file's path with its enclosing archive included as a folder."""
        return name

    def _add(self, path: str, size: int | None) -> str:
        """Register a file and return its name, or "" if it is skipped. `size` is None for a broken link or a pipe."""
        parts = [part for part in _normalise_name(path).split("/") if part not in ("", ".")]
        name = "/".join(parts)
        if len(path) > NAME_CHARS_MAX or len(parts) > FOLDER_DEPTH_MAX:
            reason = f"files of more than {NAME_CHARS_MAX:,} letters or {FOLDER_DEPTH_MAX} folders in their path"
        elif ".." in parts:
            reason = "files whose path leads out of the archive"
        elif any(map(is_hidden, parts)):
            reason = hidden_file_reason(name)
        elif size is None or not name:
            reason = CANNOT_OPEN
        else:
            if name in self.sizes:
                self.skipped.append((name, "files that are replaced by a later file of the same name"))
            self.sizes[name] = size
            return name
        self.skipped.append((name[:NAME_CHARS_MAX], reason))
        return ""


def find_decompressor(first_bytes: bytes) -> Callable[[BinaryIO], Any] | None:
    """Return the function that opens a compressed file with these first bytes, or None if it is not compressed."""
    return next((opener for start, opener in UNPACKERS.items() if first_bytes.startswith(start)), None)


def open_tree(path: Path, *, with_archives: bool = False) -> Tree:
    """Open a folder or an archive. Nested archives are included if they outnumber the pictures.

    Args:
        path: The folder or archive.
        with_archives: Always include nested archives, so that adding one picture cannot change which files are read,
            or what they are called. Differential privacy requires this.

    Raises:
        DataError: If an archive is unsupported, damaged or too large, or there are too many files.
    """
    tree = FolderTree(path) if path.is_dir() else _open_archive(path)
    archives = [name for name in tree.names if name.lower().endswith(ARCHIVE_SUFFIXES)]
    if not archives or (not with_archives and len(archives) <= len(tree.pictures)):
        return tree
    if isinstance(tree, FolderTree):
        return JoinedTree(tree, {name: _open_archive(tree.paths[name]) for name in archives}, with_archives)
    sizes = [tree.sizes[name] for name in archives]
    if max(sizes) > FILE_BYTES_MAX or sum(sizes) > COMPRESSION_RATIO_MAX * path.stat().st_size:
        raise DataError(f"{path}: holds large archives, such as {archives[0]}; unpack it first")
    inner = {}
    for name in archives:
        try:
            file = cast("BinaryIO", tempfile.TemporaryFile())  # noqa: SIM115 - the nested tree reads it later
            file.write(tree.read(name))
            inner[name] = _open_archive(path / name, file)
        except (DataError, OSError) as error:
            raise DataError(f"{path}: the nested archive {name} cannot be opened; unpack it first") from error
    return JoinedTree(tree, inner, with_archives)


def _open_archive(path: Path, file: BinaryIO | None = None) -> Tree:
    """Open a zip or tar file. If `file` is given, it is read instead, and `path` is only used in messages."""
    try:
        file = file or path.open("rb")
        file.seek(257)  # the offset of the magic bytes in a tar header
        # Check for tar first: given a tar file that contains zip files, zipfile would open the last of those.
        is_tar = file.read(5) == b"ustar"
        if not is_tar and zipfile.is_zipfile(file):
            return ZipTree(path, file)
        file.seek(0)
        if tarfile.is_tarfile(file):
            return TarTree(path, file)
    except (tarfile.TarError, *ARCHIVE_READ_ERRORS) as error:
        raise DataError(f"{path}: a damaged archive ({cause(error)}); copy or download it again") from error
    raise DataError(
        f"{path}: neither a table, a folder, nor a zip or tar file; expected a table with equally many cells in each "
        "row, such as a CSV file, or pictures in a folder per class"
    )


class FolderTree(Tree):
    """A folder and its subfolders. Symlinks are followed last, and never to a visited folder or an ancestor."""

    def __init__(self, folder: Path, files_max: int = FILES_MAX) -> None:
        """List the folder's files. Raises DataError if there are more than `files_max`."""
        super().__init__()
        self.paths: dict[str, Path] = {}
        original_path = folder
        folder = long_path(folder, always=True)
        self._root = folder
        self._hidden: list[str] = []
        seen = {*folder.resolve().parents}
        queue = deque([""])
        while queue:
            subfolder = queue.popleft()
            if (real_path := (folder / subfolder).resolve()) in seen:
                self.diagnostics.add("links to folders that are read already, not followed", _normalise_name(subfolder))
                continue
            seen.add(real_path)
            try:
                entries = sorted(os.scandir(folder / subfolder), key=lambda entry: entry.name)
            except OSError:
                self.diagnostics.add("folders that cannot be read", _normalise_name(subfolder) or str(original_path))
                continue
            self.folders.append(_normalise_name(subfolder))
            for entry in entries:
                path = posixpath.join(subfolder, entry.name)
                size = None
                is_folder = False
                with contextlib.suppress(OSError):
                    size = entry.stat().st_size if entry.is_file() else None
                    is_folder = entry.is_dir()
                if is_folder and (is_hidden(entry.name) or _is_run_output_folder(Path(entry.path))):
                    self._hidden.append(path)
                elif is_folder:
                    queue.insert(len(queue) if entry.is_symlink() else 0, path)
                elif name := self._add(path, size):
                    self.paths[name] = long_path(original_path / path)
            _refuse_too_many(len(self.paths), original_path, files_max)

    def all_skipped(self) -> list[tuple[str, str]]:
        return self.skipped + [
            (_normalise_name(Path(directory, name).relative_to(self._root).as_posix()), HIDDEN)
            for folder in self._hidden
            for directory, _, names in os.walk(self._root / folder)
            for name in names
        ]

    def read(self, name: str, size: int = 0) -> bytes:
        try:
            with self.paths[name].open("rb") as file:
                return file.read(size) if size else _read_with_limit(file, name)
        except OSError as error:
            raise DataError(f"{name}: cannot be read ({error.strerror})") from error


class ZipTree(Tree):
    """A zip file. Handles the file name encodings and separators of macOS, Windows and older tools."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        super().__init__()
        self._archive = zipfile.ZipFile(file)
        members = self._archive.infolist()
        _refuse_too_many(len(members), path)
        self._members: dict[str, zipfile.ZipInfo] = {}
        for member in members:
            name = member.filename
            if has_unknown_encoding(member):
                with contextlib.suppress(UnicodeDecodeError):  # macOS writes UTF-8 without saying so
                    name = name.encode("cp437").decode()
            name = name if "/" in name else name.replace("\\", "/")
            if name.endswith("/"):
                self.folders.append(_normalise_name(name).strip("/"))
            elif clean_name := self._add(name, member.file_size):
                self._members[clean_name] = member

    def read(self, name: str, size: int = 0) -> bytes:
        member = self._members[name]
        if member.flag_bits & ENCRYPTED_FLAG:
            raise DataError(f"{name}: encrypted with a password; expected a zip file without one")
        try:
            with self._archive.open(member) as file:
                return file.read(size) if size else _read_with_limit(file, name)
        except NotImplementedError as error:
            raise DataError(f"{name}: compressed in a way that cannot be read here") from error
        except ARCHIVE_READ_ERRORS as error:
            raise DataError(f"{name}: damaged in its zip file") from error


class TarTree(Tree):
    """A tar file. A compressed one has no index, so it is first unpacked into an anonymous temporary file."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        super().__init__()
        self._file = _uncompressed(path, file)
        self._offsets: dict[str, int] = {}
        with tarfile.open(fileobj=self._file, mode="r:") as archive:
            for count, member in enumerate(archive):
                _refuse_too_many(count, path)
                size = member.size if member.isfile() and not member.issparse() else None
                offset = member.offset_data
                if (
                    member.islnk()
                    and (link_target := posixpath.normpath(_normalise_name(member.linkname))) in self.sizes
                ):
                    size = self.sizes[link_target]
                    offset = self._offsets[link_target]
                if member.isdir():
                    self.folders.append(posixpath.normpath(_normalise_name(member.name)))
                elif clean_name := self._add(member.name, size):
                    self._offsets[clean_name] = offset
        self._file.seek(0)

    def read(self, name: str, size: int = 0) -> bytes:
        offset = self._offsets[name]
        size = min(size or self.sizes[name], self.sizes[name])
        if size > FILE_BYTES_MAX:
            raise _too_large_error(name)
        content = read_at(self._file.fileno(), size, offset)
        if len(content) < size:
            raise DataError(f"{name}: cut off, because the tar file is incomplete")
        return content


class JoinedTree(Tree):
    """Presents several archives as if they were extracted into their folder.

    An archive named after a split, such as train.zip, becomes a folder of that name. If file names collide, as in
    WebDataset shards, they are prefixed with the archive's name.
    """

    def __init__(self, outer: Tree, parts: Mapping[str, Tree], renames_singly: bool = False) -> None:
        """Merge `outer` with its nested archives.

        Args:
            outer: The folder or archive that holds them.
            parts: Each archive's tree, by its name.
            renames_singly: Whether to prefix only the names that collide, and not all names of their archive.
        """
        super().__init__()
        self._locations: dict[str, tuple[Tree, str, str]] = {}  # name -> its tree, its name there, and its archive
        self._outer = outer
        self.diagnostics = outer.diagnostics
        # For a picture data set, keep the outer files too, such as a labels.csv beside images.zip.
        if outer.pictures or any(tree.pictures for tree in parts.values()):
            self._locations = {self._add(n, outer.sizes[n]): (outer, n, "") for n in outer.names if n not in parts}
        folders = {archive: _extraction_folder(archive) for archive in parts}
        name_counts = Counter(str(folders[archive] / name) for archive, tree in parts.items() for name in tree.names)
        name_counts.update(self._locations.keys())
        for archive, tree in parts.items():
            self.skipped += [(f"{archive}/{name}", reason) for name, reason in tree.skipped]
            path = PurePosixPath(archive)
            folder = folders[archive]
            inner_names = {str(folder / name): name for name in tree.names}
            if renames_singly:
                inner_names = {
                    new if name_counts[new] == 1 else str(folder / _prefix_file_name(name, path.name)): name
                    for new, name in inner_names.items()
                }
            for prefix in () if renames_singly else (path.name.partition(".")[0], path.name):
                if not inner_names.keys().isdisjoint(self._locations):
                    inner_names = {str(folder / _prefix_file_name(name, prefix)): name for name in tree.names}
            self._locations |= {
                self._add(new, tree.sizes[name]): (tree, name, archive) for new, name in inner_names.items()
            }
            self.folders += [str(folder / name) for name in tree.folders] if tree.names else [archive]

    def read(self, name: str, size: int = 0) -> bytes:
        tree, inner, _ = self._locations[name]
        return tree.read(inner, size)

    def all_skipped(self) -> list[tuple[str, str]]:
        return self.skipped + self._outer.all_skipped()

    def path_including_archive(self, name: str) -> str:
        _, inner, archive = self._locations[name]
        return posixpath.join(archive, inner)


def _extraction_folder(archive: str) -> PurePosixPath:
    path = PurePosixPath(archive)
    stem = path.name.partition(".")[0]
    return path.with_name(stem) if is_held_out_path(stem) is not None else path.parent


def _prefix_file_name(name: str, prefix: str) -> PurePosixPath:
    path = PurePosixPath(name)
    return path.with_name(f"{prefix} {path.name}")


# -- Names and limits --------------------------------------------------------------------------------------------


def _is_run_output_folder(folder: Path) -> bool:
    """Return whether this is gossip's own output folder, created by a run inside the picture folder."""
    return folder.name == "runs" and any(folder.glob("*/run.json"))


def _normalise_name(name: str) -> str:
    """Normalise a file name to NFC. Names that are not UTF-8 arrive with surrogates and are decoded as cp1252."""
    return normalised("NFC", decode_utf_8_or_cp1252(name.encode(errors="surrogateescape")))


def _read_with_limit(file: IO[bytes], name: str) -> bytes:
    content = read_at_most(file, FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise _too_large_error(name)
    return content


def read_at_most(file: IO[bytes], size: int) -> bytes:
    """Read up to `size` bytes incrementally, because `file.read(size)` would allocate the full size up front."""
    buffers = [file.read(min(size, READ_BYTES))]
    while len(buffers[-1]) == READ_BYTES and (remaining := size - READ_BYTES * len(buffers)):
        buffers.append(file.read(min(remaining, READ_BYTES)))
    return b"".join(buffers)


def _too_large_error(name: str) -> DataError:
    return DataError(f"{name}: more than {format_bytes(FILE_BYTES_MAX)}; expected smaller files")


def _refuse_too_many(count: int, path: Path, limit: int = FILES_MAX) -> None:
    if count > limit:
        raise DataError(f"{path}: more than {limit:,} files; give a folder that holds only the pictures")


def _uncompressed(path: Path, file: BinaryIO) -> BinaryIO:
    """Return the tar file, decompressed into a temporary file if necessary. Raises DataError if it is too large."""
    file.seek(0)
    magic = file.read(6)
    file.seek(0)
    opener = find_decompressor(magic)
    if opener is None:
        return file
    limit = COMPRESSION_RATIO_MAX * os.fstat(file.fileno()).st_size
    decompressed = cast("BinaryIO", tempfile.TemporaryFile())  # noqa: SIM115 - read until the process ends
    try:
        with file, opener(file) as packed:
            while decompressed.tell() <= limit and (part := packed.read(1 << 20)):
                decompressed.write(part)
    except OSError as error:
        if error.errno is None:
            raise  # the archive is corrupt, which the caller reports
        raise DataError(f"{path}: cannot be unpacked in {tempfile.gettempdir()} ({error.strerror})") from error
    if decompressed.tell() > limit:
        raise DataError(
            f"{path}: unpacks to more than {COMPRESSION_RATIO_MAX} times its size; expected an archive of pictures"
        )
    decompressed.seek(0)
    return decompressed
