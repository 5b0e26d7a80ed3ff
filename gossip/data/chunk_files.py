"""Finds, reads, receives and deletes the local chunk files of one data set.

Chunks are searched for in the manifest's folder and in the cache, and new chunks are written to the cache. A chunk's
SHA-256 is verified when it is received or first read, so damaged content is never returned.

Methods may be called from any thread, but two threads must not work on the same chunk at the same time.
"""

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from gossip.data.chunks import Manifest, chunk_files, chunk_name
from gossip.data.download import PartialDownload, download
from gossip.data.recipes import Recipe, RecipeFile
from gossip.errors import DataError
from gossip.util.atomic_files import write_atomically


class DamagedError(DataError):
    """Raised when a received chunk does not have the SHA-256 that the manifest lists."""


class ChunkFiles:
    """The local chunk files of one data set. `manifest_content` holds the raw bytes of its manifest."""

    def __init__(self, recipe: Recipe, manifest: Manifest, manifest_content: bytes, folders: Sequence[Path]) -> None:
        """Use the chunks/ subfolder of each of `folders`. The first folder is the cache, and receives new chunks."""
        self.manifest_content = manifest_content
        self._files: list[RecipeFile] = chunk_files(recipe, manifest)
        self._folders = list(dict.fromkeys(folders))
        self._paths: dict[int, Path] = {}
        self._verified_chunks: set[int] = set()
        # The unfinished downloads, by chunk number.
        self._open_downloads: dict[int, PartialDownload] = {}

    @property
    def have_urls(self) -> bool:
        """Whether the chunks can be downloaded from a web server."""
        return bool(self._files[0].urls)

    def available_chunks(self) -> list[int]:
        """Return the chunks whose file is on this machine and has the right size."""
        for folder in reversed(self._folders):
            for number, path in self._files_in(folder, r"(\d{5,6})\.bin"):
                self._register_if_complete(number, path)
        return sorted(self._paths)

    def partial_downloads(self) -> dict[int, int]:
        """Return the bytes received so far for each chunk whose download an earlier process left unfinished."""
        parts = self._files_in(self._folders[0], r"\.(\d{5,6})\.bin\.part")
        sizes = {number: self.received_bytes(number) for number, _ in parts if number not in self._paths}
        return {number: size for number, size in sizes.items() if 0 < size < self._files[number].bytes}

    def read(self, number: int) -> bytes | None:
        """Return a chunk's content, or None if its file is missing or damaged."""
        if number not in self._paths:
            self._register_if_complete(
                number, self._cache_path(number)
            )  # another process of this machine may have received it
        try:
            content = self._paths[number].read_bytes()
        except KeyError, OSError:
            content = b""
        if number not in self._verified_chunks and hashlib.sha256(content).hexdigest() != self._files[number].sha256:
            self._forget(number)
            return None
        self._verified_chunks.add(number)
        return content or None

    def read_range(self, number: int, offset: int, size: int) -> bytes | None:
        """Read up to `size` bytes of a chunk at `offset`. Return None if the chunk is missing or damaged."""
        if number not in self._verified_chunks and self.read(number) is None:
            return None
        try:
            with self._paths[number].open("rb") as file:
                file.seek(offset)
                return file.read(size)
        except OSError:
            self._forget(number)
            return None

    def receive(self, number: int, offset: int, body: bytes) -> bool:
        """Append `body` to a chunk that is being received. It is ignored unless `offset` is the current end.

        Returns:
            Whether the chunk is now complete and stored.

        Raises:
            DamagedError: If the complete chunk has the wrong SHA-256.
            OSError: If it cannot be written.
        """
        part = self._open_downloads.get(number)
        if part is None:
            part = self._open_downloads[number] = PartialDownload(self._partial_path(number))
        if offset != len(part.content):
            return False
        part.append(body)
        file = self._files[number]
        if len(part.content) < file.bytes:
            return False
        del self._open_downloads[number]
        content = bytes(part.content)
        part.clear()
        part.close()
        if hashlib.sha256(content).hexdigest() != file.sha256:
            raise DamagedError(f"{file.name}: damaged")
        self._store(number, content)
        return True

    def download(self, number: int) -> None:
        """Get a chunk from the web. Raises DataError or OSError."""
        part = self._open_downloads.pop(number, None)
        if part is not None:
            part.close()
        if self.read(number) is None:
            self._store(
                number, download(self._files[number], self._partial_path(number), lambda name, done, total: None)
            )

    def received_bytes(self, number: int) -> int:
        """Return how many bytes of an incomplete chunk have been received."""
        if number in self._open_downloads:
            return len(self._open_downloads[number].content)
        try:
            return self._partial_path(number).stat().st_size
        except OSError:
            return 0

    def delete(self, number: int) -> None:
        """Delete a chunk from the cache. Copies in the user's own folders are never deleted."""
        self._forget(number)
        self._cache_path(number).unlink(missing_ok=True)

    def _store(self, number: int, content: bytes) -> None:
        write_atomically(self._cache_path(number), content, durable=False)
        self._paths[number] = self._cache_path(number)
        self._verified_chunks.add(number)

    def _files_in(self, folder: Path, pattern: str) -> Iterator[tuple[int, Path]]:
        """Yield (chunk number, path) for each file that matches `pattern`, whose first group is the number."""
        with suppress(OSError):
            for path in (folder / "chunks").iterdir():
                if (match := re.fullmatch(pattern, path.name)) and int(match[1]) < len(self._files):
                    yield int(match[1]), path

    def _register_if_complete(self, number: int, path: Path) -> None:
        with suppress(OSError):
            if path.stat().st_size == self._files[number].bytes:
                self._paths[number] = path

    def _forget(self, number: int) -> None:
        self._paths.pop(number, None)
        self._verified_chunks.discard(number)

    def _cache_path(self, number: int) -> Path:
        return self._folders[0] / chunk_name(number)

    def _partial_path(self, number: int) -> Path:
        cache_path = self._cache_path(number)
        return cache_path.with_name(f".{cache_path.name}.part")
