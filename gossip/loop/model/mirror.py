"""Keeps a float32 copy of the user's tensors in CPU memory, to which peers' updates can be added at any time.

A sync adds the copy's changes to the tensors, and copies the sums back. It works on one bucket at a time. On a GPU,
these transfers overlap with the loop's next steps. The copy may therefore be a few steps old. This is harmless: in an
exchange, one partner adds an update and the other subtracts the same update, so the sum of their models is preserved.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.kernels import mirroring
from gossip.swarm.mixing.store import is_finite

Vector = NDArray[np.float32]
IN_FLIGHT_MAX = 8  # the maximum number of concurrent bucket copies from a GPU; each takes 2 MB of pinned memory


class FlatTensors(Protocol):
    """The user's tensors, seen as one flat vector that is divided into buckets.

    The arguments `exact` and `rounded` are float32 arrays of the bucket's length. `exact` holds the values at full
    precision, and `rounded` holds them after rounding to the tensors' dtype.
    """

    size: int
    buckets: list[slice]  # the buckets, which cover 0 to size

    def check(self) -> None:
        """Look the tensors up again at the start of a sync. Raise SpecError if the user has replaced them."""

    def wait(self) -> None:
        """Wait for queued work on devices whose copies block, so that its time is not charged to the sync."""

    def peek(self, first: int, end: int) -> Vector | None:
        """Return a zero-padded copy of the values [first, end), or None unless all tensors are in CPU memory.

        This is the only method that may be called outside the training loop's thread.
        """

    def arrays(self, bucket: int) -> Sequence[Vector] | None:
        """Return flat views of a bucket's parts, if they are float32 in CPU memory and may be changed at will.

        Such a bucket is synced in place, in a single pass. With None, `begin` and `end` sync it.
        """

    def begin(self, bucket: int, change: Vector) -> None:
        """Add `change` to a bucket, and start copying the result to the CPU. The caller may then reuse `change`."""

    def is_ready(self, bucket: int) -> bool:
        """Return whether `end` would return without blocking."""

    def end(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        """Finish the copy that `begin` started, and store it in `exact` and `rounded`."""

    def write(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        """Overwrite a bucket with `exact`, and store the resulting values in `rounded`."""


class Mirror:
    """Keeps `copy`, a zero-padded float32[size], in sync with the tensors. Callers must hold a common lock."""

    def __init__(self, tensors: FlatTensors, size: int) -> None:
        self.copy = np.zeros(size, np.float32)
        # The tensors at the last sync; copy - synced is still to be added to them.
        self.synced = np.zeros(size, np.float32)
        self.is_finite = True  # whether all values copied so far were finite
        self._tensors = tensors
        bucket_size_max = max(bucket.stop - bucket.start for bucket in tensors.buckets)
        self._exact, self._rounded = np.empty((2, bucket_size_max), np.float32)
        self._next_bucket = 0  # the bucket to begin next
        self._in_flight: deque[int] = deque()
        self.sync()

    def sync_buckets(self, has_time: Callable[[], bool] = lambda: True, blocking: bool = False) -> bool:
        """Advance the current sync while there is time.

        Args:
            has_time: Checked after each operation, so at least one is attempted.
            blocking: Wait for a GPU's copies instead of returning.

        Returns:
            Whether the sync is complete.

        Raises:
            SpecError: If the user has replaced the tensors.
        """
        if self._next_bucket == 0:
            self._tensors.check()
        while self._has_buckets_left:
            if self._in_flight and (blocking or self._tensors.is_ready(self._in_flight[0])):
                self._finish_bucket_sync(self._in_flight.popleft())
            elif self._next_bucket < len(self._tensors.buckets) and len(self._in_flight) < IN_FLIGHT_MAX:
                self._begin_bucket_sync(self._next_bucket)
                self._next_bucket += 1
            else:
                return False
            if not has_time() and self._has_buckets_left:
                return False
        self._next_bucket = 0
        return True

    def sync(self) -> None:
        """Sync all buckets, now."""
        self._next_bucket = 0
        self.sync_buckets(blocking=True)

    def has_changes(self) -> bool:
        """Return whether the copy has changed since the last sync."""
        return not np.array_equal(self.copy, self.synced)

    def overwrite(self) -> None:
        """Replace the tensors' values by the copy. This resets `synced`, whose previous contents do not matter."""
        self._cancel_sync()
        for index, bucket in enumerate(self._tensors.buckets):
            self._tensors.write(index, self.copy[bucket], self.synced[bucket])

    def read(self) -> Vector:
        """Return the tensors' current values as a new vector, without changing the copy."""
        self._cancel_sync()
        values = np.zeros_like(self.copy)
        for index, bucket in enumerate(self._tensors.buckets):
            self._tensors.begin(index, values[bucket])
            self._tensors.end(index, values[bucket], np.empty_like(values[bucket]))
        return values

    def write(self, values: Vector) -> None:
        """Overwrite the tensors with `values`. Call `read` first. `copy` does not change, so no lock is needed."""
        for index, bucket in enumerate(self._tensors.buckets):
            self._tensors.write(index, values[bucket], np.empty_like(values[bucket]))

    @property
    def _has_buckets_left(self) -> bool:
        return self._next_bucket < len(self._tensors.buckets) or bool(self._in_flight)

    def _cancel_sync(self) -> None:
        while self._in_flight:
            self._finish_bucket_sync(self._in_flight.popleft(), keep_result=False)
        self._next_bucket = 0

    def _begin_bucket_sync(self, index: int) -> None:
        bucket = self._tensors.buckets[index]
        if (arrays := self._tensors.arrays(index)) is not None:
            self._sync_in_place(bucket.start, arrays)
            return
        change = np.subtract(self.copy[bucket], self.synced[bucket], out=self._exact[: bucket.stop - bucket.start])
        self.synced[bucket] = self.copy[bucket]
        self._in_flight.append(index)
        self._tensors.begin(index, change)

    def _sync_in_place(self, start: int, arrays: Sequence[Vector]) -> None:
        for values in arrays:
            span = slice(start, start + values.size)
            self.is_finite &= math.isfinite(mirroring.sync(values, self.copy[span], self.synced[span]))
            start = span.stop

    def _finish_bucket_sync(self, index: int, keep_result: bool = True) -> None:
        bucket = self._tensors.buckets[index]
        exact, rounded = (array[: bucket.stop - bucket.start] for array in (self._exact, self._rounded))
        self._tensors.end(index, exact, rounded)
        if keep_result:
            self.copy[bucket] -= self.synced[bucket]  # leaves what exchanges have changed since `_begin_bucket_sync`
            self.copy[bucket] += exact
            self.synced[bucket] = rounded
            self.is_finite = self.is_finite and is_finite(exact)
