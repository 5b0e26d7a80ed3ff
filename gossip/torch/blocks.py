"""Maps blocks of the flattened model to positions in its tensors, and copies arrays to and from their devices.

An upload is a copy from the CPU to a device, and a download is a copy back. The indexing uses only operations that both
CUDA and MPS support, and that do not make the CPU wait for a result.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.codec.interface import Blocks
from gossip.kernels.blocks import BLOCK

PART_BLOCKS_MAX = 1024  # the maximum number of blocks in a `Part`: 1 MB, which fits into a CPU core's cache
# Wait for the device once this many bytes of uploads are pending. One update from a peer needs at most 40 MB.
PENDING_BYTES_MAX = 1 << 27

# CPU tensors that a device may still be copying from. MPS reads them in place, and some PyTorch versions do not keep
# them alive (pytorch/pytorch#189690). The references are global, because a model may be deleted before its upload ends.
_pending_uploads: dict[torch.device, list[torch.Tensor]] = {}


class Part(NamedTuple):
    """A selection of one tensor's values. `first` and `end` are row-major indices, whatever the memory format."""

    tensor: int  # the tensor's index
    first: int
    end: int
    span_in_blocks: slice  # the values' position within the requested blocks, flattened
    # The indices of the selected blocks, int64[n], counted from `first`. None selects all values from `first` to `end`.
    rows: Any = None

    def read(self, tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        """Copy the selected values of `tensor` to `out`, or to a new vector of the tensor's dtype."""
        if out is None:
            out = tensor.new_empty(self.span_in_blocks.stop - self.span_in_blocks.start)
        if self.rows is None:
            for view, span in covering_views(
                tensor.view(-1) if tensor.is_contiguous() else tensor, self.first, self.end
            ):
                out[span].view(view.shape).copy_(view)
        elif not tensor.is_contiguous():
            out.copy_(tensor[self._coordinates(tensor)])
        elif out.dtype == tensor.dtype and out.device.type != "mps":  # before macOS 15, `out=` may not reach a view
            torch.index_select(self._as_blocks(tensor), 0, self.rows, out=out.view(-1, BLOCK))
        else:
            out.copy_(self._as_blocks(tensor).index_select(0, self.rows).view(-1))
        return out

    def write(self, tensor: torch.Tensor, values: torch.Tensor) -> None:
        """Overwrite the selected values of `tensor` with the vector `values`, which may have any float dtype."""
        if self.rows is None:
            for view, span in covering_views(
                tensor.view(-1) if tensor.is_contiguous() else tensor, self.first, self.end
            ):
                view.copy_(values[span].view(view.shape))
        elif tensor.is_contiguous():  # not `index_copy_`, which MPS lacks in older versions
            self._as_blocks(tensor).index_put_((self.rows,), values.to(tensor.dtype).view(-1, BLOCK))
        else:
            tensor.index_put_(self._coordinates(tensor), values.to(tensor.dtype))

    def _as_blocks(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.view(-1)[self.first : self.end].view(-1, BLOCK)

    def _coordinates(self, tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Return the indices of the selected values. `torch.unravel_index` would block to upload the shape."""
        first_block = torch.arange(self.first, self.first + BLOCK, device=tensor.device)
        flat_indices = (self.rows[:, None] * BLOCK + first_block).view(-1)
        coordinates = []
        for size in reversed(tensor.shape[1:]):
            outer = flat_indices.div(size, rounding_mode="trunc")
            coordinates.append(flat_indices.sub_(outer, alpha=size))
            flat_indices = outer
        return flat_indices, *reversed(coordinates)


def locate_blocks(blocks: Blocks, starts: NDArray[np.int64], ends: NDArray[np.int64]) -> Iterator[Part]:
    """Yield the parts of the tensors that hold these blocks, in order.

    A part has at most PART_BLOCKS_MAX blocks, and its `rows` are a NumPy array.

    Args:
        blocks: int32[n], ascending, with n > 0.
        starts: Where each tensor begins in the vector.
        ends: Where each tensor ends in the vector.
    """
    offsets = blocks.astype(np.int64) * BLOCK
    for index in range(np.searchsorted(ends, offsets[0], "right"), np.searchsorted(starts, offsets[-1] + BLOCK)):
        start, end = int(starts[index]), int(ends[index])
        # blocks[low:high] overlap this tensor, and blocks[full_start:full_end] lie fully inside it.
        low, full_start, full_end, high = np.searchsorted(
            offsets, [start - BLOCK + 1, start, end - BLOCK + 1, end]
        ).tolist()
        # The first and the last block may lie only partly in this tensor, so such a block becomes a part of its own.
        edges = (
            sorted({low, *range(full_start, full_end, PART_BLOCKS_MAX), max(full_start, full_end), high})
            if start < end
            else []
        )
        for row, row_end in itertools.pairwise(edges):
            offset = int(offsets[row])
            stop = int(offsets[row_end - 1]) + BLOCK
            first = max(start, offset)
            last = min(end, stop)
            span_in_blocks = slice(row * BLOCK + first - offset, row_end * BLOCK + last - stop)
            is_consecutive = stop - offset == (row_end - row) * BLOCK
            rows = None if is_consecutive else (offsets[row:row_end] - offset) // BLOCK
            yield Part(index, first - start, last - start, span_in_blocks, rows)


def upload_row_indices(device: torch.device, parts: Sequence[Part]) -> list[Part]:
    """Return these parts with their `rows` on a device, after at most one upload."""
    rows = [part.rows for part in parts if part.rows is not None]
    uploaded = iter(upload(np.concatenate(rows), device).split([len(indices) for indices in rows]) if rows else ())
    return [part if part.rows is None else part._replace(rows=next(uploaded)) for part in parts]


def covering_views(array: Any, first: int, end: int, offset: int = 0) -> Iterator[tuple[Any, slice]]:
    """Yield a few views that cover `array.flatten()[first:end]`, each with its span in that range plus `offset`.

    `array` is a tensor or a NumPy array, with any strides and at least one axis.
    """
    row_size = math.prod(array.shape[1:])
    while first < end:
        row, column = divmod(first, row_size)
        if column or end - first < row_size:
            size = min(row_size - column, end - first)
            yield from covering_views(array[row], column, column + size, offset)
        else:
            size = (end - first) // row_size * row_size
            yield array[row : row + size // row_size], slice(offset, offset + size)
        first = first + size
        offset = offset + size


def strided_sample(tensor: torch.Tensor, count: int = 256) -> torch.Tensor:
    """Return a float32 copy of about `count` evenly spaced values, on the tensor's device."""
    # `| 1` makes the stride odd, so that the sample reaches more columns of a matrix.
    return tensor.detach().reshape(-1)[:: tensor.numel() // count | 1].to(torch.float32, copy=True)


# -- Transfers ---------------------------------------------------------------------------------------


def upload(array: NDArray[Any], device: torch.device) -> torch.Tensor:
    """Copy an array to a device without blocking. The caller must not change the array afterwards."""
    source = torch.from_numpy(np.require(array, requirements=["C", "W"]))
    if device.type == "cpu":
        return source
    if device.type == "cuda":  # PyTorch does not reuse pinned memory before the copy is complete
        return pinned_like(source).copy_(source).to(device, non_blocking=True)
    if sum(pending.nbytes for pending in _pending_uploads.get(device, ())) > PENDING_BYTES_MAX:
        wait_for(device)
    uploaded = source.to(device, non_blocking=True)
    _pending_uploads.setdefault(device, []).append(source)
    return uploaded


def download(tensor: torch.Tensor, out: NDArray[Any]) -> None:
    """Copy a tensor to an array of its shape and type. That waits for all work that its device has queued."""
    sources = _pending_uploads.pop(tensor.device, None)  # these must stay alive until the device has finished
    torch.from_numpy(out).copy_(tensor)
    del sources


def wait_for(device: torch.device) -> None:
    """Wait for a device's queued work. On CUDA, wait only for the current stream."""
    sources = _pending_uploads.pop(device, None)
    if device.type == "cuda":
        event = torch.cuda.Event(blocking=True)  # sleeps, whereas a stream's `synchronize` keeps a core busy
        event.record(torch.cuda.current_stream(device))
        event.synchronize()
    elif device.type == "mps":
        torch.mps.synchronize()
    elif device.type != "cpu":
        torch.zeros(1, dtype=torch.float32, device=device).cpu()  # a download waits on every backend
    del sources


def pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return an empty tensor in pinned CPU memory, regardless of PyTorch's default device and dtype."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
