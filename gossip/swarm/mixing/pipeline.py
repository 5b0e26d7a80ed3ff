"""Carries blocks between a streamed model and the threads that average them, so that neither waits for the other.

    the node's threads     request ─┐                  ┌─► average a `Copy` ─► submit ─┐
    the loop's thread               └─► start to copy ─┘                               └─► add the `Change`

The loop's thread calls `advance` between two steps. A copy from a GPU is complete a step later.

A copy is a few steps old when it is used. That does no harm to the loop's own steps, since an exchange only adds to the
model. But two exchanges of one block would both correct the same difference. So every change is also recorded in the
copies that were started too early to contain it. Two copies of the same blocks thus differ by the loop's steps alone.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK, add_to_rows
from gossip.swarm.mixing.device_model import DeviceModel, Fence, Quantity

SPARE_BUFFERS = 2  # of each size
# A further one is dropped once in so many steps. The need varies, and filling new memory takes ten times as long.
DROP_EVERY_STEPS = 8


@dataclass(eq=False)
class Read:
    """A quantity that is being copied from the device. `result` is a float32[n, width]."""

    blocks: Blocks
    quantity: Quantity
    result: Future[Vector] = field(default_factory=Future)
    buffer: Vector | None = None  # which holds the result


@dataclass(eq=False)
class Copy(Read):
    """The values of blocks that an exchange works on. Its buffer is in use until it is released."""

    moments: tuple[Read, ...] = ()  # reads that are complete when this one is
    earlier: Copy | None = None  # of the same blocks, started by the call of `advance` before this one's
    is_started: bool = False
    step: int = 0  # the loop's count of steps at the start
    is_outdated: bool = False  # another model has been loaded since it was started
    missing: list[tuple[Blocks, Vector]] = field(default_factory=list)  # later changes, with their rows in this copy

    def values(self) -> Vector:
        """Return float32[n, BLOCK], with all changes that were submitted so far. The copy must be complete."""
        values = self.result.result(timeout=0)
        while self.missing:
            add_to_rows(values.reshape(-1), *self.missing.pop())
        return values

    def mean_step(self) -> Vector | None:
        """Return the loop's mean step since the `earlier` copy, float32[n, BLOCK]; None if there has been none."""
        earlier = self.earlier
        if earlier is None or earlier.is_outdated or earlier.step == self.step:
            return None
        with np.errstate(invalid="ignore", over="ignore"):
            return (self.values() - earlier.values()) / np.float32(self.step - earlier.step)


class Change(NamedTuple):
    """An update that waits to be added to the model."""

    blocks: Blocks
    values: Vector  # float32[n, BLOCK]
    buffer: Vector | None = None  # which holds the values, if it is one of the pipeline's


class Scaling(NamedTuple):
    """The arguments of `DeviceModel.scale_squares`."""

    blocks: Blocks
    factors: Vector
    offsets: Vector


class _Transfers(NamedTuple):
    fence: Fence
    reads: list[Read]
    uploaded: list[Change]


class Pipeline:
    """The queues between a device and the node's threads. Only the loop's thread calls `advance` and `discard`.

    Args:
        model: The streamed model.
        on_work: Tells the loop's thread that it should call `advance`. Without it, the calling thread does all work at
            once, which suits scripts.

    Attributes:
        steps: The count of the loop's steps, which its thread keeps current.
        moved_values: The count of values that were read, summed or changed on the device so far.
        accepts_changes: Clear it once the model must stay as it is.
    """

    def __init__(self, model: DeviceModel, on_work: Callable[[], None] | None = None) -> None:
        self.steps = self.moved_values = 0
        self.accepts_changes = True
        self._model = model
        self._on_work = on_work or partial(self.advance, blocking=True)
        self._lock = threading.Lock()  # guards the next three lists
        self._requested: list[Read] = []
        self._submitted: list[Change | Scaling] = []
        self._copies: list[Copy] = []  # from their request until their release
        self._to_add: deque[Change | Scaling] = deque()  # the work of the current call of `advance`
        self._to_start: deque[Read] = deque()
        self._started: list[Read] = []  # since the last fence, like `_uploaded`
        self._uploaded: list[Change] = []
        self._in_flight: deque[_Transfers] = deque()
        self._free_buffers: defaultdict[int, list[Vector]] = defaultdict(list)  # by size, a power of two

    # -- For the node's threads ----------------------------------------------------------------------

    def read(self, blocks: Blocks, quantity: Quantity) -> Read:
        """Request a quantity. Its result does not include changes that are submitted after the copy has started."""
        with self._lock:
            read = self._request(blocks, quantity)
        self._on_work()
        return read

    def copy(self, blocks: Blocks, *squares: Blocks, earlier_readings: int = 0) -> Copy:
        """Request the values of `blocks`, and the second moments of further blocks. Release the copy afterwards.

        Each of the `earlier_readings` delays the copy by one call of `advance`.
        """
        with self._lock:
            moments = tuple(self._request(indices, Quantity.SQUARES) for indices in squares)
            copies = [Copy(blocks, Quantity.VALUES, moments=moments)]
            for _ in range(earlier_readings):
                copies.append(Copy(blocks, Quantity.VALUES, moments=moments, earlier=copies[-1]))
            self._requested += copies
            self._copies += copies
        self._on_work()
        return copies[-1]

    def release(self, copy: Copy, changed: Blocks | None = None) -> None:
        """End the use of a copy. With `changed`, the first rows of its values hold the changes to these blocks."""
        with self._lock:
            self._copies.remove(copy)
        if copy.earlier is not None:
            self.release(copy.earlier)
        if changed is not None and changed.size:
            self.submit(Change(changed, copy.values()[: changed.size], copy.buffer))
        else:
            copy.result.add_done_callback(lambda _: self._recycle(copy.buffer))

    def submit(self, update: Change | Scaling) -> None:
        """Queue an update for the model. Only one thread may submit updates and request copies."""
        overlaps = self._overlaps(update) if isinstance(update, Change) else []
        with self._lock:
            self._submitted.append(update)
            for copy, rows, values in overlaps:
                if copy.is_started:  # any other will be made after this update has been added
                    copy.missing.append((rows, values))
        self._on_work()

    def _request(self, blocks: Blocks, quantity: Quantity) -> Read:
        """Return a read for the next call of `advance`. Requests with the same array of blocks share one."""
        for read in self._requested:
            if read.blocks is blocks and read.quantity is quantity and not isinstance(read, Copy):
                return read
        self._requested.append(Read(blocks, quantity))
        return self._requested[-1]

    def _overlaps(self, change: Change) -> list[tuple[Copy, Blocks, Vector]]:
        """Return each copy that has some of a change's blocks, with their rows there and their changes."""
        overlaps = []
        for copy in self._copies:
            if copy.blocks[0] <= change.blocks[-1] and change.blocks[0] <= copy.blocks[-1]:
                rows, is_common = find_blocks(copy.blocks, change.blocks)
                if is_common.any():
                    overlaps.append((copy, rows[is_common], change.values[is_common]))
        return overlaps

    # -- For the loop's thread -----------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether `advance` has something to queue on the device."""
        return bool(self._requested or self._submitted or self._to_add or self._to_start)

    @property
    def is_idle(self) -> bool:
        """Whether `advance` would do nothing."""
        return not (self.has_work or self._started or self._in_flight)

    def advance(self, blocking: bool = False) -> None:
        """Add the submitted updates, start the requested reads, and hand over those that are complete.

        If it is interrupted, the next call goes on. At worst, a part of one update is lost.
        """
        if not (self._to_add or self._to_start):
            self._take_work(with_later_readings=blocking)
        while self._to_add:
            self._add(self._to_add.popleft())
        self._put_fence()
        complete = self._take_complete(blocking)  # on a CPU, this frees the updates' buffers for the reads
        try:
            while self._to_start:
                self._start(self._to_start[0])
                self._started.append(self._to_start.popleft())
            self._put_fence()
            complete += self._take_complete(blocking)
            if self.steps % DROP_EVERY_STEPS == 0:
                self._drop_spare_buffer()
        finally:  # last, because the threads that this wakes would compete with the loop's
            for read in complete:
                self._hand_over(read)

    def discard(self) -> None:
        """Drop the updates that were meant for the current model, before another is loaded."""
        with self._lock:
            self._submitted = []
            self._to_add.clear()
            for copy in self._copies:
                copy.is_outdated = copy.is_started

    def _take_work(self, with_later_readings: bool) -> None:
        with self._lock:
            self._to_add, self._submitted = deque(self._submitted), []
            requested, self._requested = self._requested, []
            for read in requested:
                earlier = read.earlier if isinstance(read, Copy) else None
                is_due = earlier is None or earlier.is_started or with_later_readings
                (self._to_start if is_due else self._requested).append(read)
            for read in self._to_start:
                if isinstance(read, Copy):
                    read.is_started, read.step = True, self.steps

    def _add(self, update: Change | Scaling) -> None:
        if isinstance(update, Change):
            self._uploaded.append(update)
        if not self.accepts_changes:
            return
        self.moved_values += update.blocks.size * BLOCK
        if isinstance(update, Change):
            self._model.add(update.blocks, update.values)
        else:
            self._model.scale_squares(*update)

    def _start(self, read: Read) -> None:
        size = 1 << (read.blocks.size * read.quantity.width - 1).bit_length()
        read.buffer = self._free_buffers[size].pop() if self._free_buffers[size] else self._model.buffer(size)
        self._model.start_read(read.blocks, read.quantity, _rows(read))
        self.moved_values += read.blocks.size * BLOCK

    def _put_fence(self) -> None:
        if self._started or self._uploaded:
            self._in_flight.append(_Transfers(self._model.fence(), self._started, self._uploaded))
            self._started, self._uploaded = [], []

    def _take_complete(self, blocking: bool) -> list[Read]:
        reads = []
        while self._in_flight and self._in_flight[0].fence(blocking):
            transfers = self._in_flight.popleft()
            reads += transfers.reads
            for change in transfers.uploaded:
                self._recycle(change.buffer)
        return reads

    def _hand_over(self, read: Read) -> None:
        if isinstance(read, Copy):
            read.result.set_result(_rows(read))
        else:
            read.result.set_result(_rows(read).copy())
            self._recycle(read.buffer)

    def _drop_spare_buffer(self) -> None:
        """Drop one of the buffers that this step has not needed, so that a burst does not hold memory for good.

        A pinned one only returns to PyTorch's cache, which cannot be emptied without also taking the program's blocks.
        """
        sizes = [size for size, buffers in list(self._free_buffers.items()) if len(buffers) > SPARE_BUFFERS]
        if sizes:
            self._free_buffers[max(sizes)].pop(0)

    def _recycle(self, buffer: Vector | None) -> None:
        if buffer is not None:
            self._free_buffers[buffer.size].append(buffer)


def find_blocks(among: Blocks, blocks: Blocks) -> tuple[Blocks, NDArray[np.bool_]]:
    """Return the positions of `blocks` in the non-empty `among`, and which of them are there at all."""
    positions = np.minimum(among.searchsorted(blocks), among.size - 1).astype(np.int32)
    return positions, among[positions] == blocks


def _rows(read: Read) -> Vector:
    assert read.buffer is not None
    return read.buffer[: read.blocks.size * read.quantity.width].reshape(read.blocks.size, -1)
