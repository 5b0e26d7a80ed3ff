"""The chunks of one prepared data set on this machine: finds, reads, receives and deletes them.

They are looked for beside the manifest and in the cache; new ones go into the cache. A chunk is checked when it is
first read, and after it was received, so nothing damaged is ever returned. Each method may be called on any thread, but
not for one chunk on two at the same time.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from gossip.data.chunks import Manifest, chunk_files, chunk_name
from gossip.data.download import Part, download
from gossip.data.recipes import Recipe, RecipeFile
from gossip.errors import DataError
from gossip.util.atomic_files import write_atomically


class DamagedError(DataError):
    """A chunk that has arrived is not the one that the manifest names."""


class ChunkFiles:
    """manifest_content: the manifest as its file has it."""

    def __init__(self, recipe: Recipe, manifest: Manifest, manifest_content: bytes, folders: Sequence[Path]) -> None:
        """folders: where chunks may be, in a folder chunks/ of each. The first is the cache's, and takes new ones."""
        self.manifest_content = manifest_content
        self._files: list[RecipeFile] = chunk_files(recipe, manifest)
        self._folders = list(dict.fromkeys(folders))
        self._paths: dict[int, Path] = {}
        self._checked: set[int] = set()
        self._parts: dict[int, Part] = {}

    @property
    def have_urls(self) -> bool:
        return bool(self._files[0].urls)

    def here(self) -> list[int]:
        """The chunks whose file is on this machine and has the right size."""
        for folder in reversed(self._folders):
            for number, path in self._files_in(folder, r"(\d{5,6})\.bin"):
                self._add(number, path)
        return sorted(self._paths)

    def begun(self) -> dict[int, int]:
        """Chunk -> bytes of it that an earlier process has received."""
        parts = self._files_in(self._folders[0], r"\.(\d{5,6})\.bin\.part")
        found = {number: self.kept(number) for number, _ in parts if number not in self._paths}
        return {number: size for number, size in found.items() if 0 < size < self._files[number].bytes}

    def read(self, number: int) -> bytes | None:
        """A chunk's content; None where it is not here, or damaged."""
        if number not in self._paths:
            self._add(number, self._goal(number))  # another process of this machine may have received it
        try:
            content = self._paths[number].read_bytes()
        except (KeyError, OSError):
            content = b""
        if number not in self._checked and hashlib.sha256(content).hexdigest() != self._files[number].sha256:
            self._forget(number)
            return None
        self._checked.add(number)
        return content or None

    def piece(self, number: int, offset: int, size: int) -> bytes | None:
        """So many bytes of a chunk, fewer at its end; None where it is not here, or damaged."""
        if number not in self._checked and self.read(number) is None:
            return None
        try:
            with self._paths[number].open("rb") as file:
                file.seek(offset)
                return file.read(size)
        except OSError:
            self._forget(number)
            return None

    def receive(self, number: int, offset: int, body: bytes) -> bool:
        """Append a piece, which begins at `offset`. Returns whether the chunk is whole now, and kept.

        Raises DamagedError for a whole one with another SHA-256, OSError where it cannot be written. A piece that does
        not go on where the one before ended is ignored.
        """
        part = self._parts.get(number)
        if part is None:
            part = self._parts[number] = Part(self._part_of(number))
        if offset != len(part.content):
            return False
        part.append(body)
        file = self._files[number]
        if len(part.content) < file.bytes:
            return False
        del self._parts[number]
        content = bytes(part.content)
        part.clear()
        part.close()
        if hashlib.sha256(content).hexdigest() != file.sha256:
            raise DamagedError(f"{file.name}: damaged")
        self._keep(number, content)
        return True

    def download(self, number: int) -> None:
        """Get a chunk from the web. Raises DataError or OSError."""
        part = self._parts.pop(number, None)
        if part is not None:
            part.close()
        if self.read(number) is None:
            self._keep(number, download(self._files[number], self._part_of(number), lambda name, done, total: None))

    def kept(self, number: int) -> int:
        """Bytes of an arriving chunk that are on the disk, or in memory where that is full."""
        if number in self._parts:
            return len(self._parts[number].content)
        try:
            return self._part_of(number).stat().st_size
        except OSError:
            return 0

    def delete(self, number: int) -> None:
        """Free the disk of a chunk in the cache. Other folders are the user's own."""
        self._forget(number)
        self._goal(number).unlink(missing_ok=True)

    def _keep(self, number: int, content: bytes) -> None:
        write_atomically(self._goal(number), content, durable=False)
        self._paths[number] = self._goal(number)
        self._checked.add(number)

    def _files_in(self, folder: Path, pattern: str) -> Iterator[tuple[int, Path]]:
        """(chunk, path) of the files whose name matches. The pattern's group is the chunk's number."""
        with suppress(OSError):
            for path in (folder / "chunks").iterdir():
                if (match := re.fullmatch(pattern, path.name)) and int(match[1]) < len(self._files):
                    yield int(match[1]), path

    def _add(self, number: int, path: Path) -> None:
        with suppress(OSError):
            if path.stat().st_size == self._files[number].bytes:
                self._paths[number] = path

    def _forget(self, number: int) -> None:
        self._paths.pop(number, None)
        self._checked.discard(number)

    def _goal(self, number: int) -> Path:
        return self._folders[0] / chunk_name(number)

    def _part_of(self, number: int) -> Path:
        goal = self._goal(number)
        return goal.with_name(f".{goal.name}.part")
