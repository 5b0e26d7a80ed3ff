"""Keeps on the disk whatever is as large as the model, and reads it one fragment at a time."""

from __future__ import annotations

import hashlib
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from gossip.codec.fragment import fragment_count, fragment_span
from gossip.codec.interface import Blocks, Vector
from gossip.errors import SpecError, cause
from gossip.kernels.blocks import BLOCK
from gossip.protocol.interface.messages import START_DIGEST_BYTES
from gossip.streaming.device import DeviceModel

ADVICE = "free some space, or give join another folder"


def blocks_of(model: DeviceModel, fragment: int) -> Blocks:
    first, count = fragment_span(model.blocks, fragment)
    return np.arange(first, first + count, dtype=np.int32)


class Snapshot:
    """A model's values in a file: little-endian float32, or their upper halves for bfloat16. Any thread may read it."""

    def __init__(self, model: DeviceModel, path: Path) -> None:
        """Writes the file, unless a complete one is there. Raises SpecError."""
        self._model, self.path, self._width = model, path, 2 if model.is_bfloat16 else 4
        size = model.blocks * BLOCK * self._width
        if path.exists() and path.stat().st_size == size:
            return
        if size > (free := shutil.disk_usage(path.parent).free):
            raise SpecError(
                f"{path.parent} has {free / 1e9:.2f} GB free, and a copy of the model takes {size / 1e9:.2f}: {ADVICE}"
            )
        with _writing(path), path.open("wb") as file:
            for index in range(fragment_count(model.blocks)):
                words = model.read(blocks_of(model, index)).view(np.uint32)
                file.write((words >> 32 - 8 * self._width).astype(f"<u{self._width}").data)

    def values(self, fragment: int) -> Vector:
        """float32[n, BLOCK]."""
        words = np.frombuffer(self._bytes(fragment), f"<u{self._width}").astype(np.uint32)
        words <<= 32 - 8 * self._width
        return words.view(np.float32).reshape(-1, BLOCK)

    def digest(self, fragment: int) -> bytes:
        return hashlib.sha256(self._bytes(fragment)).digest()[:START_DIGEST_BYTES]

    def _bytes(self, fragment: int) -> bytes:
        first, count = fragment_span(self._model.blocks, fragment)
        with self.path.open("rb") as file:
            file.seek(first * BLOCK * self._width)
            return file.read(count * BLOCK * self._width)


class Bodies:
    """Fragments as members have sent them, in a temporary file."""

    def __init__(self, folder: Path) -> None:
        self.places: dict[bytes, dict[int, tuple[int, int]]] = {}  # offset and length, by member and fragment
        self._folder, self._lock = folder, threading.Lock()
        with _writing(folder):
            self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115

    def put(self, member: bytes, fragment: int, body: bytes) -> None:
        """Raises SpecError where the disk is full."""
        with self._lock, _writing(self._folder):
            self.places.setdefault(member, {})[fragment] = self._file.seek(0, 2), self._file.write(body)

    def get(self, member: bytes, fragment: int) -> bytes | None:
        if (place := self.places.get(member, {}).get(fragment)) is None:
            return None
        with self._lock:
            self._file.seek(place[0])
            return self._file.read(place[1])

    def close(self) -> None:
        self._file.close()


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({cause(error)}); {ADVICE}") from error
