"""Stores model-sized data on disk, and reads it back one fragment at a time."""

import hashlib
import io
import itertools
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.fragment import blocks_in_fragment, fragment_count
from gossip.codec.interface import Blocks, Vector
from gossip.errors import SpecError, cause
from gossip.kernels.blocks import BLOCK
from gossip.swarm.protocol.interface.messages import START_DIGEST_BYTES
from gossip.util.units import format_bytes

DISK_FULL_ADVICE = "free some space, or give join another folder"  # "join" is the function `gossip.torch.join`

BATCH_FRAGMENTS = 8  # fragments that are read from a model, or loaded into it, at a time

Read = Callable[[Blocks], Vector]  # reads consecutive blocks of a model as float32[n, BLOCK]


class ModelStorageFormat(NamedTuple):
    """A model's size and dtype, as needed to store and encode it."""

    blocks: int
    trained_blocks: int  # the remaining blocks hold buffers
    is_bfloat16: bool  # every tensor is bfloat16

    def fragments(self) -> Iterator[Blocks]:
        """Yield the block indices of each fragment in turn."""
        return (blocks_in_fragment(self.blocks, index) for index in range(fragment_count(self.blocks)))

    def words(self, values: Vector) -> NDArray[Any]:
        """Return float32 values as they are stored. A bfloat16 value is the upper half of a float32 value."""
        words = values.view(np.uint32)
        return (words >> 16).astype("<u2") if self.is_bfloat16 else words.astype("<u4", copy=False)


def batches[Item](items: Iterable[Item]) -> Iterator[list[Item]]:
    """Group what belongs to consecutive fragments, since each access to a model has a fixed cost."""
    remaining = iter(items)
    while batch := list(itertools.islice(remaining, BATCH_FRAGMENTS)):
        yield batch


class Snapshot:
    """A copy of a model's values in a file, as little-endian float32 or bfloat16. Any thread may read it."""

    def __init__(self, storage_format: ModelStorageFormat, read: Read, path: Path, needs_digests: bool = False) -> None:
        """Write the file, unless a complete one exists. Raises SpecError if it cannot be written.

        With `needs_digests`, another thread computes them meanwhile.
        """
        self.storage_format = storage_format
        self.path = path
        self._digests: list[bytes] = []
        self._item_bytes = 2 if storage_format.is_bfloat16 else 4
        size = self.size_of(storage_format)
        # True if the file has to be written now.
        self.is_new = not (path.exists() and path.stat().st_size == size)
        if not self.is_new:
            return
        free = shutil.disk_usage(path.parent).free
        if size > free:
            raise SpecError(
                f"{path.parent} has {format_bytes(free)} free, and a copy of the model takes {format_bytes(size)}: "
                f"{DISK_FULL_ADVICE}"
            )
        with _writing(path), path.open("wb") as file, ThreadPoolExecutor(1) as hashing:
            for fragments in batches(storage_format.fragments()):
                words = storage_format.words(read(np.concatenate(fragments)))
                parts = np.split(words, np.cumsum([blocks.size for blocks in fragments[:-1]], dtype=int))
                digests = hashing.submit(list, map(_digest, parts if needs_digests else ()))
                file.write(words.data)
                self._digests += digests.result()

    @staticmethod
    def size_of(storage_format: ModelStorageFormat) -> int:
        """Return the bytes of a complete file."""
        return storage_format.blocks * BLOCK * (2 if storage_format.is_bfloat16 else 4)

    def read(self, blocks: Blocks) -> Vector:
        """Read consecutive blocks as a new float32[n, BLOCK]."""
        words = self._words(blocks)
        if self.storage_format.is_bfloat16:
            words = np.left_shift(words, 16, dtype=np.uint32)
        values: Vector = words.astype(np.uint32, copy=False).view(np.float32)
        return values

    def digests(self) -> tuple[bytes, ...]:
        """Return the digest of each fragment."""
        return tuple(self._digests or (_digest(self._words(blocks)) for blocks in self.storage_format.fragments()))

    def _words(self, blocks: Blocks) -> NDArray[Any]:
        words = np.empty((blocks.size, BLOCK), f"<u{self._item_bytes}")
        with self.path.open("rb") as file:
            file.seek(int(blocks[0]) * BLOCK * self._item_bytes)
            if file.readinto(words.data) < words.nbytes:
                raise SpecError(f"{self.path} has been cut short; delete it, and join again")
        return words


def _digest(words: NDArray[Any]) -> bytes:
    return hashlib.sha256(words.data).digest()[:START_DIGEST_BYTES]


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
            if self._file.closed:  # by another thread
                return None
            self._file.seek(location[0])
            return self._file.read(location[1])

    def count(self, member: bytes) -> int:
        """Return the number of fragments stored from this member."""
        return sum(member in members for members in self._locations.values())

    def close(self) -> None:
        with self._lock:
            self._file.close()


@contextmanager
def _writing(path: Path | None) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({cause(error)}); {DISK_FULL_ADVICE}") from error
