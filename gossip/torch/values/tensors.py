"""Presents PyTorch tensors on any device as one flat vector, which is copied in buckets.

A bucket holds rows of a large tensor, or several small tensors, because even the smallest copy takes 0.1 ms. On CUDA,
buckets are copied on a separate stream through pinned memory, so that the loop's next steps need not wait. On other
devices a bucket takes one upload and one blocking download. Additions to 16-bit tensors are computed in float32, and
then rounded.
"""

import bisect
import itertools
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Mask
from gossip.kernels.blocks import BLOCK
from gossip.loop.model.mirror import Vector
from gossip.swarm.mixing.device_model import Fence
from gossip.torch.values.blocks import covering_views, download, upload, wait_for
from gossip.torch.values.transfers import Transfers, new_buffer
from gossip.torch.values.weight_copies import WeightCopies

BUCKET_SIZE = 1 << 18  # the number of values in a bucket: 1 MB, which fits into a CPU core's cache


class Rows(NamedTuple):
    """Some rows of a tensor, which lie in one bucket."""

    tensor: int  # the tensor's index
    first: int
    end: int

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return these rows of `tensor`.

        If the rows cover the whole tensor, it is returned as it is, because one slicing operation takes as long as
        adding thousands of values.
        """
        return tensor if not tensor.dim() or self.end - self.first == tensor.shape[0] else tensor[self.first : self.end]


class _Run(NamedTuple):
    """Consecutive parts of a bucket that have the same device and dtype.

    Usually that is the whole bucket. But buckets are laid out before an optimizer creates its state, which need not be
    like its parameter: bitsandbytes's paged optimizers keep only their large moments in CPU tensors.
    """

    parts: Sequence[Rows]
    views: Sequence[torch.Tensor]
    span: slice  # the position within the bucket


class _InFlight(NamedTuple):
    """A run's updated values, while they are being copied to CPU memory."""

    exact: Sequence[torch.Tensor]  # the values before rounding: a tensor for each part of the run, or one for all
    dtype: torch.dtype  # the dtype of the user's tensors
    fence: Fence = lambda blocking: True  # after the copy


class _View(NamedTuple):
    """A NumPy view of a tensor in CPU memory, which other threads may read."""

    memory: tuple[Any, ...]  # its address, type and strides, which tell whether the view is still valid
    array: NDArray[Any]  # has at least one axis; bfloat16 is viewed as int16


class Tensors:
    """Implements `FlatTensors` of loop/model/mirror.py, which documents the methods.

    `begin` adds a change to a bucket and starts copying the result to the CPU, and `end` completes the copy. `exact`
    holds a bucket's values in float32, and `rounded` holds them after rounding to the tensors' dtype.
    """

    def __init__(
        self,
        find: Callable[[], Sequence[torch.Tensor]],
        buffers_index: int = -1,
        lower_bound: Callable[[Rows], torch.Tensor | None] = lambda rows: None,
        copies: WeightCopies | None = None,
        on_change: Callable[[int], None] = lambda index: None,
        bounded: Container[int] = (),
    ) -> None:
        """Divide the tensors into buckets.

        Args:
            find: Returns the current tensors. Their number and shapes must not change.
            buffers_index: The index of the first buffer. That buffer starts a new block of 256 values. A block is
                quantized relative to its largest value, so large buffer values would reduce the precision of weights in
                the same block.
            lower_bound: Called before rows change. Returns their minimum values, or None for no limit.
            copies: The optimizers' weight copies, which get the same changes.
            on_change: Called with a tensor's index after an addition to it.
            bounded: The indices of the tensors that need `lower_bound` or `on_change`.
        """
        self._lower_bound = lower_bound
        self._bounded = bounded
        self.copies = copies
        self.on_change = on_change
        self._find = find
        self._tensors = find()
        self._in_flight: dict[int, list[tuple[slice, _InFlight]]] = {}  # with each run's span
        self._views: Sequence[_View] | None = _numpy_views(self._tensors, None)
        self._transfers = Transfers()
        self.changed_blocks: Mask | None = None  # see `track_changes`
        self._parts: list[list[Rows]] = []  # the rows in each bucket
        self.buckets: list[slice] = []
        self.size = 0
        self.starts: list[int] = []  # each tensor's offset in the vector
        bucket_type = None  # device and type of the last bucket
        for index, tensor in enumerate(self._tensors):
            if index == buffers_index:
                self.size = -(-self.size // BLOCK) * BLOCK
                bucket_type = None
            self.starts.append(self.size)
            rows = tensor.shape[0] if tensor.dim() else 1
            row_size = tensor.numel() // max(1, rows)
            rows_per_bucket = max(1, BUCKET_SIZE // max(1, row_size))
            for first in range(0, rows if row_size else 0, rows_per_bucket):
                part = Rows(index, first, min(rows, first + rows_per_bucket))
                end = self.size + (part.end - part.first) * row_size
                if bucket_type == (tensor.device, tensor.dtype) and end - self.buckets[-1].start <= BUCKET_SIZE:
                    self._parts[-1].append(part)
                    self.buckets[-1] = slice(self.buckets[-1].start, end)
                else:
                    self._parts.append([part])
                    self.buckets.append(slice(self.size, end))
                self.size = end
                bucket_type = (tensor.device, tensor.dtype)

    def check(self) -> None:
        """Look the tensors up again. Raises SpecError if the user has replaced them."""
        self._tensors = self._find()
        self._views = _numpy_views(self._tensors, self._views)
        if self.copies is not None:
            self.copies.refresh()

    def all(self) -> Sequence[torch.Tensor]:
        """Return the tensors as they were at the last `check`."""
        return self._tensors

    def devices(self) -> set[torch.device]:
        """Return the devices that hold the tensors."""
        return {tensor.device for tensor in self._tensors}

    def track_changes(self) -> None:
        """From now on, mark the blocks that gossip changes in `changed_blocks`. The caller clears the marks."""
        self.changed_blocks = np.zeros(-(-self.size // BLOCK), np.bool_)

    def on_blocks_changed(self, blocks: Blocks | slice) -> None:
        if self.changed_blocks is not None:
            self.changed_blocks[blocks] = True

    def wait(self) -> None:
        for device in self.devices():
            if device.type != "cuda":
                wait_for(device)

    def peek(self, first: int, end: int) -> Vector | None:
        if (views := self._views) is None:
            return None
        result = np.zeros(end - first, np.float32)
        for index in range(max(0, bisect.bisect(self.starts, first) - 1), bisect.bisect_left(self.starts, end)):
            array = views[index].array
            array = array.reshape(-1) if array.flags.c_contiguous else array
            start = self.starts[index]
            for view, span in covering_views(
                array, max(0, first - start), min(array.size, end - start), max(0, start - first)
            ):
                values = (view.astype(np.int32) << 16).view(np.float32) if view.dtype == np.int16 else view
                result[span].reshape(view.shape)[:] = values
        return result

    def arrays(self, bucket: int) -> Sequence[Vector] | None:
        if (views := self._views) is None or self.copies or self.changed_blocks is not None:
            return None
        arrays = []
        for rows in self._parts[bucket]:
            memory, array = views[rows.tensor]
            if memory != _memory_of(self._tensors[rows.tensor]):  # the loop has rebound `.data` since `check`
                return None
            if array.dtype != np.float32 or not array.flags.c_contiguous or rows.tensor in self._bounded:
                return None
            arrays.append(array[rows.first : rows.end].reshape(-1))
        return arrays

    @torch.no_grad()
    def begin(self, bucket: int, change: Vector) -> None:
        if self.changed_blocks is not None and change.any():
            self.on_blocks_changed(self._blocks_of(bucket))
        self._in_flight[bucket] = [(run.span, self._begin(run, change[run.span])) for run in self._runs(bucket)]

    def is_ready(self, bucket: int) -> bool:
        return all(transfer.fence(blocking=False) for _, transfer in self._in_flight[bucket])

    @torch.no_grad()
    def end(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        for span, transfer in self._in_flight.pop(bucket):
            transfer.fence(blocking=True)
            values = transfer.exact[0].reshape(-1) if len(transfer.exact) == 1 else _concatenate(transfer.exact)
            download(values, exact[span])
            _round(exact[span], rounded[span], transfer.dtype)

    @torch.no_grad()
    def write(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        self.on_blocks_changed(self._blocks_of(bucket))
        for parts, views, span in self._runs(bucket):
            new_values = _split(torch.from_numpy(exact[span]).to(views[0].device), views)
            with self._updating_copies(parts):
                for part, values in zip(views, new_values, strict=True):
                    part.copy_(preserve_float64(part, values) if part.dtype == torch.float64 else values)
            _round(exact[span], rounded[span], views[0].dtype)

    def _blocks_of(self, bucket: int) -> slice:
        return slice(self.buckets[bucket].start // BLOCK, -(-self.buckets[bucket].stop // BLOCK))

    def _begin(self, run: _Run, change: Vector) -> _InFlight:
        device = run.views[0].device
        dtype = run.views[0].dtype
        if device.type == "cpu":
            return _InFlight(self._add(run, torch.from_numpy(change) if change.any() else None), dtype)
        if device.type == "cuda":
            return self._begin_on_cuda(run, change)
        sums = self._add(run, upload(change.copy(), device) if change.any() else None)
        return _InFlight([_concatenate(sums)], dtype)

    def _add(self, run: _Run, change: torch.Tensor | None) -> Sequence[torch.Tensor]:
        """Add a vector to the parts of a run. Returns the updated parts, in at least float32 precision."""
        parts, views, _ = run
        sums = [part if part.element_size() >= 4 else part.float() for part in views]
        if change is None:
            return sums
        limits = [self._lower_bound(part) for part in parts]
        with self._updating_copies(parts):
            for part, total, values, lower_bound in zip(views, sums, _split(change, views), limits, strict=True):
                total.add_(values)
                if lower_bound is not None:
                    total.clamp_(min=lower_bound)
                if total is not part:
                    part.copy_(total)
        for rows in parts:
            self.on_change(rows.tensor)
        return sums

    def _updating_copies(self, parts: Sequence[Rows]) -> ExitStack:
        """Return a context that repeats changes to these parts in the optimizers' weight copies."""
        stack = ExitStack()
        if self.copies:
            for rows in parts:
                stack.enter_context(self.copies.propagating_changes(self._tensors[rows.tensor], rows.of))
        return stack

    def _begin_on_cuda(self, run: _Run, change: Vector) -> _InFlight:
        """Add the change on the loop's stream, and do both transfers on other streams."""
        device = run.views[0].device
        values = self._transfers.upload(change, device) if change.any() else None  # through a copy in pinned memory
        exact = _concatenate(self._add(run, values))  # a new tensor, so later steps cannot change it
        fetched = new_buffer(len(exact), is_pinned=True)
        self._transfers.download(exact, fetched)
        return _InFlight([torch.from_numpy(fetched)], run.views[0].dtype, self._transfers.fence())

    def _runs(self, bucket: int) -> Iterator[_Run]:
        """Yield the parts of the user's tensors that lie in this bucket, grouped by their current device and dtype.

        The views use `.data` to hide changes from autograd. With several optimizers, a backward pass may still be
        pending, and it would fail if it detected an in-place change.
        """
        pairs = [(part, part.of(self._tensors[part.tensor].data)) for part in self._parts[bucket]]
        start = 0
        for _, group in itertools.groupby(pairs, lambda pair: (pair[1].device, pair[1].dtype)):
            parts, views = zip(*group, strict=True)
            end = start + sum(view.numel() for view in views)
            yield _Run(parts, views, slice(start, end))
            start = end


def preserve_float64(original: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Convert float32 `values` to float64, keeping each `original` value that rounds to the same float32."""
    return torch.where(original.float() == values, original, values.double())


def _memory_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.dtype, tensor.stride()


def _numpy_views(tensors: Sequence[torch.Tensor], cached_views: Sequence[_View] | None) -> list[_View] | None:
    """Return NumPy views of all tensors, reusing valid cached views, or None if any tensor cannot be viewed."""
    views = []
    for index, tensor in enumerate(tensors):
        if not tensor.is_cpu:
            return None
        try:
            memory = _memory_of(tensor)
            if cached_views is not None and cached_views[index].memory == memory:
                views.append(cached_views[index])
            else:
                plain = tensor.data.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor.data
                views.append(_View(memory, np.atleast_1d(plain.numpy())))
        except TypeError, RuntimeError:  # a type that NumPy lacks, or a subclass without memory of its own
            return None
    return views


def _concatenate(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate tensors into a new float32 vector on their device."""
    return torch.cat([part.reshape(-1) for part in parts]).float()


def _split(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Split a flat vector into views with the shapes of `like`."""
    parts = flat.split([part.numel() for part in like])
    return [part.view(template.shape) for part, template in zip(parts, like, strict=True)]


def _round(exact: Vector, rounded: Vector, dtype: torch.dtype) -> None:
    """Round `exact` to `dtype`, and store the result in the float32 array `rounded`."""
    values = torch.from_numpy(exact)
    torch.from_numpy(rounded).copy_(values if dtype == torch.float32 else values.to(dtype))
