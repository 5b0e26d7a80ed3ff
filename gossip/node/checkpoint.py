"""Saves and loads checkpoints: a node's whole state in one file, checkpoints/checkpoint-STEP.safetensors.

The tensors are the trainer's arrays. All other state is stored as JSON under the metadata key "notes". A digest covers
both. Files are written atomically. The newest two are kept, so a damaged file costs only one checkpoint interval. A
real (not simulated) node also keeps some older checkpoints, so that the run can be rolled back.
"""

import contextlib
import errno
import hashlib
import itertools
import json
import re
import shutil
import struct
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from gossip.errors import GossipError, SpecError
from gossip.platforms.files import read_file
from gossip.util.atomic_files import write_parts_atomically
from gossip.util.strict_json import parse_json

if TYPE_CHECKING:
    import numpy as np

FORMAT = "gossip-checkpoint-1"
# The number of most recent checkpoints that are always kept.
NEWEST_KEPT_COUNT = 2
# The maximum number of older checkpoints that are kept in addition. With one save a minute, they cover at least 34
# hours, and each checkpoint is at most three times as old as the next newer checkpoint.
OLDER_MAX = 12
OLDER_GAP_S = 30.0  # minimum time between two older checkpoints
OLDER_GAP_SHARE = 0.5  # that time must also be at least this fraction of the newer checkpoint's age
OLDER_DISK_SHARE = 0.05  # fraction of the free disk space that older checkpoints may use
PIECE_BYTES = 4 * 2**20  # tensors are copied, hashed and written in parts of this size
HEADER_BYTES_MAX = 16 * 2**20  # the metadata takes less than 1 MiB even with 4,096 nodes
_LONG_BITS = 8 * struct.calcsize("l")  # 32 on Windows
DTYPES = {"f": "F32", "i": "I32", "q": "I64", "l": f"I{_LONG_BITS}", "B": "U8"}  # buffer formats -> safetensors' names

_LENGTH = struct.Struct("<Q")
# deploy/ssh/remote/folders.py duplicates this file name pattern, because it runs on hosts without importing gossip.
_NAME = re.compile(r"checkpoint-(\d{1,19})\.safetensors")


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A loaded checkpoint. `arrays` are read-only views of the file, and `notes` is the non-tensor state."""

    path: Path
    step: int
    arrays: dict[str, np.ndarray]
    notes: dict[str, Any]


class Checkpoints:
    """The checkpoints of one run, in a folder of their own."""

    def __init__(self, folder: Path, older_max: int = 0) -> None:
        """Keep the newest NEWEST_KEPT_COUNT checkpoints, and up to `older_max` older ones at growing intervals."""
        self.folder = folder
        self._older_max = older_max

    def save(self, step: int, arrays: Mapping[str, Any], notes: Mapping[str, Any]) -> Path:
        """Write a checkpoint, and then delete the old checkpoints that are no longer needed.

        Args:
            step: The training step, which becomes part of the file name.
            arrays: C-contiguous buffers of float32, int32, int64 or uint8. Another thread may modify them during the
                call. The file then mixes old and new values, but is still valid.
            notes: All other state, as JSON-compatible data.

        Returns:
            The path of the new file.

        Raises:
            OSError: If writing fails, or (with EFBIG) if `notes` is too large to load. Existing checkpoints are kept.
        """
        path = self.folder / f"checkpoint-{step}.safetensors"
        buffers = {name: memoryview(array) for name, array in sorted(arrays.items())}
        notes_json = json.dumps(notes, separators=(",", ":"), allow_nan=False)
        digest = _compute_digest(notes_json)
        # The digest is known only after all parts are written. So write a header of equal length, and replace it later.
        header = _header(buffers, notes_json, digest.hexdigest())
        parts = itertools.chain((header,), _pieces(buffers, digest))
        write_parts_atomically(path, parts, lambda: _header(buffers, notes_json, digest.hexdigest()))
        self._prune([old for old in self.paths() if old != path][NEWEST_KEPT_COUNT - 1 :])
        return path

    def delete_older_checkpoints(self) -> None:
        """Delete all but the NEWEST_KEPT_COUNT most recent checkpoints. Call this when the run has ended."""
        self._older_max = 0
        self._prune(self.paths()[NEWEST_KEPT_COUNT:])

    def _prune(self, older: list[Path]) -> None:
        """Apply the retention policy to `older`, which is sorted newest first."""
        with contextlib.suppress(OSError):  # leftover files are harmless, and the next save tries again
            files = [(path, path.stat()) for path in reversed(older)]
            ages = [time.time() - status.st_mtime for _, status in files]
            retained = select_retained(ages, self._older_max)
            budget_bytes = OLDER_DISK_SHARE * shutil.disk_usage(self.folder).free if retained else 0.0
            for index, (path, status) in reversed(list(enumerate(files))):
                budget_bytes -= status.st_size if index in retained else 0
                if index not in retained or budget_bytes < 0:
                    path.unlink()

    def load(self, accept: Callable[[Checkpoint], None] = lambda _: None) -> tuple[Checkpoint | None, list[str]]:
        """Load the newest valid checkpoint.

        Args:
            accept: Raises GossipError for a checkpoint that does not belong to this run.

        Returns:
            The checkpoint, or None if there are no files, and an error message for each newer file that was rejected.

        Raises:
            SpecError: If there are files, but none is valid.
        """
        errors: list[str] = []
        for path in self.paths():
            try:
                checkpoint = read_checkpoint(path)
                accept(checkpoint)
                return checkpoint, errors
            except GossipError as error:
                errors.append(str(error) if str(path) in str(error) else f"{path}: {error}")
        if errors:
            raise SpecError(
                f"{'; '.join(errors)}. Restore one of these checkpoints from a copy (a backup holds the newest one), "
                "or start a new run with --fresh"
            )
        return None, []

    def paths(self) -> list[Path]:
        """Return the files, newest first."""
        return sorted((path for path in self._files() if _NAME.fullmatch(path.name)), key=step_of, reverse=True)

    def set_aside(self, newer_than: int) -> None:
        """Rename the checkpoints after step `newer_than`, which `load` refused.

        Otherwise they would count among the NEWEST_KEPT_COUNT newest files, and valid checkpoints would be deleted
        instead.
        """
        for path in self.paths():
            if step_of(path) > newer_than:
                with contextlib.suppress(OSError):
                    path.replace(path.with_suffix(".damaged"))

    def remove_temporary_files(self) -> None:
        """Delete the temporary files of processes that were killed while they wrote. Call it with the run's lock held.

        Files that `set_aside` renamed are deleted too, once there are NEWEST_KEPT_COUNT valid checkpoints again.
        """
        has_enough = len(self.paths()) >= NEWEST_KEPT_COUNT
        for path in self._files():
            if path.name.startswith(".checkpoint-") or (has_enough and path.suffix == ".damaged"):
                path.unlink(missing_ok=True)

    def _files(self) -> list[Path]:
        try:
            return list(self.folder.iterdir())
        except OSError:
            return []


def select_retained(ages: Sequence[float], count: int) -> list[int]:
    """Return the indices of at most `count` checkpoints to keep, given their ages in seconds, oldest first.

    The required gap between retained checkpoints grows with their age. Calling this after every save therefore leaves
    checkpoints at roughly exponentially spaced ages.
    """
    retained: list[int] = []
    for index, age in enumerate(ages):
        if not retained or ages[retained[-1]] - age >= max(OLDER_GAP_S, OLDER_GAP_SHARE * age):
            retained.append(index)
    return retained[-count:] if count else []


def step_of(path: Path) -> int:
    return int(path.stem.removeprefix("checkpoint-"))


def saved_at(path: Path, notes: Mapping[str, Any]) -> float:
    """Return a checkpoint's Unix time. For files from before 0.3.0, use the modification time. Raises OSError."""
    return float(notes.get("saved_at", 0.0)) or path.stat().st_mtime


def read_notes(path: Path) -> dict[str, Any]:
    """Return the notes of a checkpoint, without its arrays. Raises SpecError."""
    try:
        with path.open("rb") as file:
            length = file.read(_LENGTH.size)
            header = _read_header(length + file.read(min(HEADER_BYTES_MAX, *_LENGTH.unpack(length))))
        return parse_json(header["__metadata__"]["notes"])
    except (OSError, ValueError, KeyError, TypeError, struct.error) as error:
        raise SpecError(f"{path}: damaged, or not a checkpoint of this version") from error


def read_checkpoint(path: Path) -> Checkpoint:
    """Read one checkpoint and verify its digest. Raises SpecError if the file is unreadable or damaged."""
    import safetensors
    import safetensors.numpy

    try:
        data = read_file(path)
        header = _read_header(data)
        notes, digest = header["__metadata__"]["notes"], header["__metadata__"]["digest"]
        arrays = safetensors.numpy.load(data)
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror})") from error
    except (ValueError, KeyError, TypeError, struct.error, safetensors.SafetensorError) as error:
        raise SpecError(f"{path}: damaged, or from another version ({str(error) or 'empty'})") from error
    contents = {name: _byte_view(memoryview(array.data)) for name, array in sorted(arrays.items())}
    if digest != _compute_digest(notes, contents).hexdigest():
        raise SpecError(f"{path}: damaged, its contents do not match its digest")
    return Checkpoint(path, step_of(path), arrays, parse_json(notes))


def _pieces(buffers: Mapping[str, memoryview], digest: hashlib.blake2b) -> Iterator[bytes]:
    """Yield the bytes of all buffers, PIECE_BYTES at a time. Updates `digest`.

    Each piece is copied first: the trainer may change the buffer between hashing and writing.
    """
    for name, buffer in buffers.items():
        digest.update(_digest_prefix(name, buffer.nbytes))
        for first in range(0, buffer.nbytes, PIECE_BYTES):
            piece = bytes(_byte_view(buffer)[first : first + PIECE_BYTES])
            digest.update(piece)
            yield piece


def _header(buffers: Mapping[str, memoryview], notes_json: str, digest: str) -> bytes:
    """Return the header of a safetensors file: its length, and JSON with the type, shape and offsets of each tensor.

    The safetensors library is not used for this, because it would copy whole tensors.
    """
    table: dict[str, Any] = {"__metadata__": {"format": FORMAT, "digest": digest, "notes": notes_json}}
    end = 0
    for name, buffer in buffers.items():
        first = end
        end = end + buffer.nbytes
        table[name] = {"dtype": DTYPES[buffer.format], "shape": list(buffer.shape or ()), "data_offsets": [first, end]}
    header = json.dumps(table, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    if len(header) > HEADER_BYTES_MAX:
        raise OSError(
            errno.EFBIG, f"the notes take {len(header):,} bytes, at most {HEADER_BYTES_MAX:,} can be read back"
        )
    return _LENGTH.pack(len(header)) + header


def _read_header(data: bytes) -> dict[str, Any]:
    """Return the header's JSON. Raises ValueError, struct.error."""
    (length,) = _LENGTH.unpack_from(data)
    if length > min(HEADER_BYTES_MAX, len(data)):
        raise ValueError("its header is longer than the file")
    header: dict[str, Any] = parse_json(data[_LENGTH.size : _LENGTH.size + length])
    if header["__metadata__"]["format"] != FORMAT:
        raise ValueError(f"format {header['__metadata__']['format']!r}, expected {FORMAT}")
    return header


def _compute_digest(notes: str, contents: Mapping[str, memoryview] = MappingProxyType({})) -> hashlib.blake2b:
    """Compute BLAKE2b over the notes and each tensor's name, length and bytes."""
    digest = hashlib.blake2b(digest_size=16)
    for name, content in {"": memoryview(notes.encode()), **contents}.items():
        digest.update(_digest_prefix(name, content.nbytes))
        digest.update(content)
    return digest


def _byte_view(buffer: memoryview) -> memoryview:
    """Return a view of the same memory as bytes. `cast` refuses empty buffers whose items have several bytes."""
    return buffer.cast("B") if buffer.nbytes else memoryview(b"")


def _digest_prefix(name: str, size: int) -> bytes:
    return f"{name}:{size};".encode()
