"""Reads and writes parts of tensors (mixing/parts.py), and copies arrays to and from their devices.

An upload is a copy from the CPU to a device, and a download is a copy back. The indexing uses only operations that both
CUDA and MPS support, and that do not make the CPU wait for a result.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.parts import Part

# Wait for the device once this many bytes of uploads are pending. One update from a peer needs at most 40 MB.
PENDING_BYTES_MAX = 1 << 27

# CPU tensors that a device may still be copying from. MPS reads them in place, and some PyTorch versions do not keep
# them alive (pytorch/pytorch#189690). The references are global, because a model may be deleted before its upload ends.
_pending_uploads: dict[torch.device, list[torch.Tensor]] = {}


class DevicePart(NamedTuple):
    """A `Part` whose `rows` are on its tensor's device."""

    tensor: int
    first: int
    end: int
    span_in_blocks: slice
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


def upload_row_indices(device: torch.device, parts: Sequence[Part]) -> list[DevicePart]:
    """Return these parts with their `rows` on a device, after at most one upload."""
    rows = [part.rows for part in parts if part.rows is not None]
    uploaded = iter(upload(np.concatenate(rows), device).split([len(indices) for indices in rows]) if rows else ())
    return [DevicePart(*part[:4], None if part.rows is None else next(uploaded)) for part in parts]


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
        pinned = torch.empty(source.shape, dtype=source.dtype, device="cpu", pin_memory=True)
        return pinned.copy_(source).to(device, non_blocking=True)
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
