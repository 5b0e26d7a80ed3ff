"""Stores model-sized data on disk, and reads it back one fragment at a time."""

from __future__ import annotations

import hashlib
import io
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np

from gossip.codec.fragment import blocks_in_fragment, fragment_count
from gossip.codec.interface import Blocks, Vector
from gossip.errors import SpecError, cause
from gossip.kernels.blocks import BLOCK
from gossip.protocol.interface.messages import START_DIGEST_BYTES

DISK_FULL_ADVICE = "free some space, or give join another folder"  # "join" is the function `gossip.torch.join`

Read = Callable[[Blocks], Vector]  # reads consecutive blocks of a model as float32[n, BLOCK]


class ModelStorageFormat(NamedTuple):
    """A model's size and dtype, as needed to store and encode it."""

    blocks: int
    trained_blocks: int  # the remaining blocks hold buffers
    is_bfloat16: bool  # every tensor is bfloat16

    def fragments(self) -> Iterator[Blocks]:
        """Yield the block indices of each fragment in turn."""
        return (blocks_in_fragment(self.blocks, index) for index in range(fragment_count(self.blocks)))


class Snapshot:
    """A copy of a model's values in a file, as little-endian float32 or bfloat16. Any thread may read it."""

    def __init__(self, storage_format: ModelStorageFormat, read: Read, path: Path) -> None:
        """Write the file, unless a complete one exists. Raises SpecError if it cannot be written."""
        self.storage_format = storage_format
        self.path = path
        self._item_bytes = 2 if storage_format.is_bfloat16 else 4
        size = storage_format.blocks * BLOCK * self._item_bytes
        # True if the file has to be written now.
        self.is_new = not (path.exists() and path.stat().st_size == size)
        if not self.is_new:
            return
        free = shutil.disk_usage(path.parent).free
        if size > free:
            raise SpecError(
                f"{path.parent} has {free / 1e9:.2f} GB free, and a copy of the model takes {size / 1e9:.2f} GB: "
                f"{DISK_FULL_ADVICE}"
            )
        with _writing(path), path.open("wb") as file:
            for blocks in storage_format.fragments():
                # A bfloat16 value is the upper half of a float32 value.
                words = read(blocks).view(np.uint32)
                file.write((words >> 32 - 8 * self._item_bytes).astype(f"<u{self._item_bytes}").data)

    def read(self, blocks: Blocks) -> Vector:
        """Read consecutive blocks as float32[n, BLOCK]."""
        words = np.frombuffer(self._bytes(blocks), f"<u{self._item_bytes}").astype(np.uint32)
        words <<= 32 - 8 * self._item_bytes
        return words.view(np.float32).reshape(-1, BLOCK)

    def digest(self, blocks: Blocks) -> bytes:
        return hashlib.sha256(self._bytes(blocks)).digest()[:START_DIGEST_BYTES]

    def _bytes(self, blocks: Blocks) -> bytes:
        with self.path.open("rb") as file:
            file.seek(int(blocks[0]) * BLOCK * self._item_bytes)
            return file.read(blocks.size * BLOCK * self._item_bytes)


class FragmentBuffer:
    """Stores received fragments, still encoded, in a temporary file in `folder`, or in memory if that is None."""

    def __init__(self, folder: Path | None) -> None:
        self._locations: dict[int, dict[bytes, tuple[int, int]]] = {}  # offset and length, by fragment and member
        self._folder = folder
        self._lock = threading.Lock()
        with _writing(folder):
            self._file: IO[bytes] = tempfile.TemporaryFile(dir=folder) if folder else io.BytesIO()  # noqa: SIM115

    def put(self, member: bytes, fragment: int, body: bytes, *, replaces: bool = False) -> None:
        """Store a fragment. `replaces` discards other members' copies. Raises SpecError if the disk is full."""
        with self._lock, _writing(self._folder):
            if replaces:
                self._locations.pop(fragment, None)
            offset = self._file.seek(0, io.SEEK_END)
            size = self._file.write(body)
            self._locations.setdefault(fragment, {})[member] = offset, size

    def get(self, member: bytes, fragment: int) -> bytes | None:
        if (location := self._locations.get(fragment, {}).get(member)) is None:
            return None
        with self._lock:
            self._file.seek(location[0])
            return self._file.read(location[1])

    def count(self, member: bytes) -> int:
        """Return the number of fragments stored from this member."""
        return sum(member in members for members in self._locations.values())

    def close(self) -> None:
        self._file.close()


@contextmanager
def _writing(path: Path | None) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({cause(error)}); {DISK_FULL_ADVICE}") from error
