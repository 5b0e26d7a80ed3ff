"""Finds blocks of the vector in the tensors that make it up, and moves arrays to and from their devices.

Uses only operations that CUDA and MPS both have, and none that makes the CPU wait for a result.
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

AT_ONCE = 1024  # blocks in a part: 1 MB, which stays in a core's cache
UNCONSUMED_BYTES_MAX = 1 << 27  # of uploads without a download between them; an exchange has 40 MB at most

# Sources of uploads that a device may still read. MPS reads them in place, and some versions do not keep them alive
# (pytorch/pytorch#189690). They belong to no model, since an upload may outlast it.
_unconsumed: dict[torch.device, list[torch.Tensor]] = {}


class Part(NamedTuple):
    """Values of one tensor, counted in row-major order whatever its memory format."""

    tensor: int  # its number
    first: int
    end: int
    place: slice  # where they are in the flattened blocks that were asked for
    rows: Any = None  # int64[n]: only these blocks, counted from `first`. None for all values before `end`

    def read(self, tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        """Copy these values of a tensor to a vector: `out`, or a new one of the tensor's type."""
        if out is None:
            out = tensor.new_empty(self.place.stop - self.place.start)
        if self.rows is None:
            for box, span in boxes(tensor.view(-1) if tensor.is_contiguous() else tensor, self.first, self.end):
                out[span].view(box.shape).copy_(box)
        elif not tensor.is_contiguous():
            out.copy_(tensor[self._coordinates(tensor)])
        elif out.dtype == tensor.dtype:
            torch.index_select(self._as_blocks(tensor), 0, self.rows, out=out.view(-1, BLOCK))
        else:
            out.copy_(self._as_blocks(tensor).index_select(0, self.rows).view(-1))
        return out

    def write(self, tensor: torch.Tensor, values: torch.Tensor) -> None:
        """Replace these values of a tensor by a vector, of any floating-point type."""
        if self.rows is None:
            for box, span in boxes(tensor.view(-1) if tensor.is_contiguous() else tensor, self.first, self.end):
                box.copy_(values[span].view(box.shape))
        elif tensor.is_contiguous():  # not `index_copy_`, which MPS lacks in older versions
            self._as_blocks(tensor).index_put_((self.rows,), values.to(tensor.dtype).view(-1, BLOCK))
        else:
            tensor.index_put_(self._coordinates(tensor), values.to(tensor.dtype))

    def _as_blocks(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.view(-1)[self.first : self.end].view(-1, BLOCK)

    def _coordinates(self, tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """As `torch.unravel_index`, which would upload the shape and wait for that."""
        in_first = torch.arange(self.first, self.first + BLOCK, device=tensor.device)
        rest, found = (self.rows[:, None] * BLOCK + in_first).view(-1), []
        for size in reversed(tensor.shape[1:]):
            outer = rest.div(size, rounding_mode="trunc")
            found.append(rest.sub_(outer, alpha=size))
            rest = outer
        return rest, *reversed(found)


def parts_of(blocks: Blocks, starts: NDArray[np.int64], ends: NDArray[np.int64]) -> Iterator[Part]:
    """Divide blocks among the tensors, in order, into parts of at most AT_ONCE blocks. Their `rows` are NumPy arrays.

    Args:
        blocks: int32[n], ascending, with n > 0.
        starts: Where each tensor begins in the vector.
        ends: Where each one ends.
    """
    firsts = blocks.astype(np.int64) * BLOCK
    for number in range(np.searchsorted(ends, firsts[0], "right"), np.searchsorted(starts, firsts[-1] + BLOCK)):
        start, end = int(starts[number]), int(ends[number])
        low, whole, rest, high = np.searchsorted(firsts, [start - BLOCK + 1, start, end - BLOCK + 1, end]).tolist()
        # A block at either end of the tensor may be cut off. Between them, all are whole.
        edges = sorted({low, *range(whole, rest, AT_ONCE), max(whole, rest), high}) if start < end else []
        for row, row_end in itertools.pairwise(edges):
            at, stop = int(firsts[row]), int(firsts[row_end - 1]) + BLOCK
            first, last = max(start, at), min(end, stop)
            place = slice(row * BLOCK + first - at, row_end * BLOCK + last - stop)
            is_consecutive = stop - at == (row_end - row) * BLOCK
            rows = None if is_consecutive else (firsts[row:row_end] - at) // BLOCK
            yield Part(number, first - start, last - start, place, rows)


def with_rows_on(device: torch.device, parts: Sequence[Part]) -> list[Part]:
    """These parts with their `rows` on a device, after at most one upload."""
    rows = [part.rows for part in parts if part.rows is not None]
    uploaded = iter(upload(np.concatenate(rows), device).split([len(each) for each in rows]) if rows else ())
    return [part if part.rows is None else part._replace(rows=next(uploaded)) for part in parts]


def boxes(array: Any, first: int, end: int, at: int = 0) -> Iterator[tuple[Any, slice]]:
    """A few views that cover `array.flatten()[first:end]`, each with its span in that range, counted from `at`.

    array: a tensor or a NumPy array, with any strides and at least one axis.
    """
    each = math.prod(array.shape[1:])
    while first < end:
        row, within = divmod(first, each)
        if within or end - first < each:
            size = min(each - within, end - first)
            yield from boxes(array[row], within, within + size, at)
        else:
            size = (end - first) // each * each
            yield array[row : row + size // each], slice(at, at + size)
        first, at = first + size, at + size


def spread_values(tensor: torch.Tensor, count: int = 256) -> torch.Tensor:
    """A float32 copy of about so many evenly spread values, on the tensor's device."""
    return tensor.detach().reshape(-1)[:: tensor.numel() // count | 1].to(torch.float32, copy=True)


# -- Transfers ---------------------------------------------------------------------------------------


def upload(array: NDArray[Any], device: torch.device) -> torch.Tensor:
    """An array on a device, without waiting for it. The caller must not change the array afterwards."""
    source = torch.from_numpy(np.require(array, requirements=["C", "W"]))
    if device.type == "cpu":
        return source
    if device.type == "cuda":  # PyTorch does not reuse pinned memory before the copy is complete
        return pinned_like(source).copy_(source).to(device, non_blocking=True)
    if sum(each.nbytes for each in _unconsumed.get(device, ())) > UNCONSUMED_BYTES_MAX:
        wait_for(device)
    uploaded = source.to(device, non_blocking=True)
    _unconsumed.setdefault(device, []).append(source)
    return uploaded


def download(tensor: torch.Tensor, out: NDArray[Any]) -> None:
    """Copy a tensor to an array of its shape and type. That waits for all work that its device has queued."""
    sources = _unconsumed.pop(tensor.device, None)
    torch.from_numpy(out).copy_(tensor)
    del sources


def wait_for(device: torch.device) -> None:
    """Wait for the work that a device has queued; of CUDA, for that of the current stream."""
    sources = _unconsumed.pop(device, None)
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
    """An empty tensor in page-locked CPU memory, whatever the user has made PyTorch's default device and type."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
