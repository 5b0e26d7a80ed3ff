"""Reads and writes all of a user's model: to let peers download it, or to load another model into it temporarily.

Background threads serve the downloads. They read tensors in CPU memory directly. For tensors on a GPU, they read a copy
that the training loop's thread (the user's thread) has made.

Exchanges normally work on a CPU copy of the model, the mirror.
"""

import math
import threading
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.loop.model.mirror import Mirror
from gossip.loop.model.user_model import UserModel
from gossip.swarm.mixing.device_model import DeviceModel, read_now
from gossip.swarm.transfer.files import Read, Snapshot
from gossip.swarm.transfer.transfer import Fragments, assemble_into, rows_reader

SNAPSHOT_SHARE = 0.02  # fraction of the loop's time that writing snapshots for downloads may take
# An outdated snapshot is deleted after this long without a request. This exceeds the 10 s within which a joining peer
# repeats a refused request.
SNAPSHOT_IDLE_S = 15.0


class WholeModel(ABC):
    """Gives access to all values of a model. Only `read_for_peer` may be called outside the user's thread."""

    def __init__(self, model: UserModel) -> None:
        self._model = model
        self.is_set_aside = False  # whether the tensors temporarily hold another model
        self._served_copy: Read | None = None  # if set, downloads read this copy instead of the tensors
        self._serving_lock = threading.Lock()  # held while `_served_copy` is replaced or read

    @abstractmethod
    def read(self, blocks: Blocks) -> Vector:
        """Return these blocks as float32[n, BLOCK]. They are read from the mirror, if the model has one."""

    @abstractmethod
    def write(self, fragments: Fragments) -> None:
        """Load another model into the tensors, without changing the mirror or other state of the exchanges."""

    @abstractmethod
    def reader(self) -> Read:
        """Return what reads the latest values, to save them. Those of a streamed model change with further steps."""

    def open(self, start: Snapshot) -> None:  # noqa: B027
        """Receive the file with the starting weights, once it is in the run folder."""

    def refresh_download_snapshot(self) -> None:  # noqa: B027
        """Copy the model if a peer has asked to download it and there is no copy. Delete an outdated copy."""

    def close(self) -> None:  # noqa: B027
        """Stop serving downloads."""

    def read_for_peer(self, blocks: Blocks) -> Vector | None:
        """Return consecutive blocks for a peer's download, or None if the user's thread must make a copy first."""
        with self._serving_lock:
            return self._served_copy(blocks) if self._served_copy else self._read_for_download(blocks)

    @contextmanager
    def set_aside(self) -> Iterator[Read]:
        """Save the local model, and restore it when the context ends. Yields a function that reads the saved blocks."""
        with self._serve_from_copy() as read_local:
            self.is_set_aside = True
            should_restore = True
            try:
                yield read_local
            except GeneratorExit:  # the context was discarded without exiting: keep the model that the user has loaded
                should_restore = False
                raise
            finally:
                if should_restore:
                    self.write((blocks, read_local(blocks)) for blocks in self._model.storage_format.fragments())
                self.is_set_aside = False

    def serving_fixed_values(self) -> AbstractContextManager[object]:
        """Return a context in which all downloads get the same values, provided that the tensors do not change."""
        # Tensors in CPU memory (`_peek` succeeds) are read directly. Tensors on a GPU need a copy.
        return self._serve_from_copy() if self._peek(np.zeros(1, np.int32)) is None else ExitStack()

    @contextmanager
    def _serve_from_copy(self) -> Iterator[Read]:
        with self._copy_tensors() as read_local:
            with self._serving_lock:
                previous_copy = self._served_copy
                self._served_copy = read_local
            try:
                yield read_local
            finally:
                with self._serving_lock:
                    self._served_copy = previous_copy

    def _peek(self, blocks: Blocks) -> Vector | None:
        values = self._model.tensors.peek(int(blocks[0]) * BLOCK, (int(blocks[-1]) + 1) * BLOCK)
        return None if values is None else values.reshape(-1, BLOCK)

    @abstractmethod
    def _read_for_download(self, blocks: Blocks) -> Vector | None: ...

    @abstractmethod
    def _copy_tensors(self) -> AbstractContextManager[Read]:
        """Return a context that copies the tensors, and yields a function that reads the copy."""


class CopiedModel(WholeModel):
    """A model with a CPU mirror.

    `has_pending_overwrite` returns True while the mirror holds a model from peers that has not been written to the
    tensors yet.
    """

    def __init__(
        self, model: UserModel, mirror: Mirror, lock: threading.RLock, has_pending_overwrite: Callable[[], bool]
    ) -> None:
        super().__init__(model)
        self._mirror = mirror
        self._lock = lock
        self._has_pending_overwrite = has_pending_overwrite
        self._local_values: Vector | None = None

    def read(self, blocks: Blocks) -> Vector:
        return rows_reader(self._mirror.copy)(blocks)

    def write(self, fragments: Fragments) -> None:
        values = assemble_into(fragments, np.empty_like(self._mirror.copy))
        if self.is_set_aside and self._local_values is not None:
            self.restore_local_statistics(values, self._local_values)
        self._mirror.write(values)

    def reader(self) -> Read:
        with self._lock:
            if not (self._has_pending_overwrite() or self.is_set_aside):
                with suppress(Exception):  # an interrupted step may have donated the arrays, or broken the device
                    self._model.tensors.check()
                    return rows_reader(self._mirror.read())
            return rows_reader(self._mirror.copy.copy())

    def restore_local_statistics(self, x: Vector, local_values: Vector) -> None:
        """Restore the local BatchNorm statistics in x, where they differ only by a download's 8-bit quantization.

        A frozen layer would never recover from that rounding, which turns small variances into 0.
        """
        if self._model.sends_differences:
            return
        for spans in self._model.running_variances:
            indices = np.r_[spans]
            blocks, block_indices = np.unique(indices // BLOCK, return_inverse=True)
            quantization_steps = np.abs(x.reshape(-1, BLOCK)[blocks]).max(1) / 127
            if (np.abs(x[indices] - local_values[indices]) <= quantization_steps[block_indices]).all():
                x[indices] = local_values[indices]

    def _read_for_download(self, blocks: Blocks) -> Vector:
        values = None if self._has_pending_overwrite() else self._peek(blocks)
        return self.read(blocks) if values is None else values

    @contextmanager
    def _copy_tensors(self) -> Iterator[Read]:
        with self._lock:
            self._local_values = self._mirror.read()
        try:
            yield rows_reader(self._local_values)
        finally:
            self._local_values = None


class StreamedModel(WholeModel):
    """A model without a mirror. Its copies are files in the run folder.

    `count_changes` returns the number of steps plus exchanges so far, from which an outdated copy is detected.
    """

    def __init__(
        self, model: UserModel, device: DeviceModel, count_changes: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        super().__init__(model)
        self._device = device
        self._count_changes = count_changes
        self._clock = clock
        self._folder = Path()
        self._snapshot: Snapshot | None = None  # serves downloads of a model on a GPU
        self._snapshot_is_starting_weights = False  # whether the snapshot is the file of the starting weights
        self._change_count_at_snapshot = 0
        self._next_snapshot_at = 0.0
        self._requested_at = self._failed_at = -math.inf

    def read(self, blocks: Blocks) -> Vector:
        return read_now(self._device, blocks)

    def write(self, fragments: Fragments) -> None:
        self._device.check()
        for blocks, values in fragments:
            self._device.write(blocks, values)

    def reader(self) -> Read:
        def read(blocks: Blocks) -> Vector:
            self._device.check()  # a step may have replaced the tensors
            return self.read(blocks)

        return read

    def open(self, start: Snapshot) -> None:
        """Use newly written starting weights as the first snapshot, so that peers can join before the first step."""
        self._folder = start.path.parent
        if start.is_new:
            self._snapshot = start
            self._snapshot_is_starting_weights = True
            self._change_count_at_snapshot = self._count_changes()

    def refresh_download_snapshot(self) -> None:
        now = self._clock()
        has_recent_request = now < self._requested_at + SNAPSHOT_IDLE_S
        is_stale = self._count_changes() != self._change_count_at_snapshot
        if self._snapshot is not None and is_stale and (not has_recent_request or now > self._next_snapshot_at):
            self._delete_snapshot()
        if (
            has_recent_request
            and self._snapshot is None
            and self._served_copy is None
            and now > self._failed_at + SNAPSHOT_IDLE_S
        ):
            try:
                self._snapshot = self._write_snapshot("shared.weights")
                self._change_count_at_snapshot = self._count_changes()
            except SpecError as error:  # a peer's request must not end this member's training
                self._failed_at = now
                warnings.warn(f"other members cannot download this member's model: {error}", stacklevel=1)
            # Keep the snapshot long enough that writing snapshots takes at most SNAPSHOT_SHARE of the time.
            self._next_snapshot_at = now + (self._clock() - now) / SNAPSHOT_SHARE

    def close(self) -> None:
        """Delete the snapshot.

        This is also called when the model is replaced, so that the next download gets a new snapshot.
        """
        self._requested_at = -math.inf
        self._delete_snapshot()

    def _delete_snapshot(self) -> None:
        with self._serving_lock:
            if self._snapshot is not None and not self._snapshot_is_starting_weights:
                self._snapshot.path.unlink(missing_ok=True)
            self._snapshot = None
            self._snapshot_is_starting_weights = False

    def _read_for_download(self, blocks: Blocks) -> Vector | None:
        if (values := self._peek(blocks)) is not None:
            return values
        self._requested_at = self._clock()
        return None if self._snapshot is None else self._snapshot.read(blocks)

    @contextmanager
    def _copy_tensors(self) -> Iterator[Read]:
        snapshot = self._write_snapshot("own.weights")
        try:
            yield snapshot.read
        finally:
            snapshot.path.unlink(missing_ok=True)

    def _write_snapshot(self, name: str) -> Snapshot:
        self._device.check()
        path = self._folder / name
        path.unlink(missing_ok=True)
        try:
            return Snapshot(self._model.storage_format, self.read, path)
        except BaseException:  # a full disk, or Ctrl-C
            path.unlink(missing_ok=True)
            raise
