"""PyTorch tensors as one vector in pieces, on whatever device they are.

A piece holds rows of a large tensor, or several small tensors: a copy takes 0.1 ms however small it is. From an NVIDIA
card, pieces travel on a stream of their own through pinned memory, so that the loop's next steps need not wait for
them. With other devices a piece takes one upload and one blocking download. Tensors of two bytes a number are added to
in float32, then rounded.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.kernels.blocks import BLOCK
from gossip.loop.mirror import Vector
from gossip.torch.blocks import boxes, download, pinned_like, upload, wait_for
from gossip.torch.weight_copies import WeightCopies

PIECE = 1 << 18  # numbers: 1 MB, which stays in a core's cache while it is copied


class Rows(NamedTuple):
    """Some rows of a tensor, which lie in one piece."""

    tensor: int  # its number
    first: int
    end: int

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """These rows of a tensor of that shape. A view takes as long as a sum of thousands of numbers: few are made."""
        return tensor if not tensor.dim() or self.end - self.first == tensor.shape[0] else tensor[self.first : self.end]


class _InFlight(NamedTuple):
    """The sums that `begin` made, on their way to the CPU's memory."""

    exact: Sequence[torch.Tensor]  # of each part of the piece, or of all as one vector
    dtype: torch.dtype  # of the tensors themselves
    event: Any = None  # of the card's stream: set once the copy is complete


class _View(NamedTuple):
    """A tensor in CPU memory, as other threads may read it."""

    memory: tuple[Any, ...]  # its address, type and strides, which tell whether the view is still valid
    array: NDArray[Any]  # with at least one axis; of int16 for bfloat16


class Tensors:
    """Implements `FlatTensors` of loop/mirror.py."""

    def __init__(
        self,
        find: Callable[[], Sequence[torch.Tensor]],
        apart: int = -1,
        least: Callable[[Rows], torch.Tensor | None] = lambda rows: None,
        copies: WeightCopies | None = None,
        on_change: Callable[[int], None] = lambda number: None,
    ) -> None:
        """find: returns the tensors as they are now, always as many and of the same shapes. apart: the number of the
        first one that must not share a block with those before it, since a block is rounded by its largest number.
        least: for some rows, the values that a change must not take them below, asked before it; None for no limit.
        copies: those that are to change along with the tensors. on_change: takes the number of one that was added to.
        """
        self._least, self.copies, self.on_change = least, copies, on_change
        self._find = find
        self._tensors = find()
        self._in_flight: dict[int, _InFlight] = {}
        self._views: Sequence[_View] | None = _views_of(self._tensors, None)
        self._streams: dict[torch.device, Any] = {}
        self._parts: list[list[Rows]] = []  # of each piece
        self.pieces: list[slice] = []
        self.size = 0
        self.starts: list[int] = []  # of each tensor
        kind = None  # device and type of the last piece
        for number, tensor in enumerate(self._tensors):
            if number == apart:
                self.size, kind = -(-self.size // BLOCK) * BLOCK, None
            self.starts.append(self.size)
            rows = tensor.shape[0] if tensor.dim() else 1
            each = tensor.numel() // max(1, rows)
            at_once = max(1, PIECE // max(1, each))
            for first in range(0, rows if each else 0, at_once):
                part = Rows(number, first, min(rows, first + at_once))
                end = self.size + (part.end - part.first) * each
                if kind == (tensor.device, tensor.dtype) and end - self.pieces[-1].start <= PIECE:
                    self._parts[-1].append(part)
                    self.pieces[-1] = slice(self.pieces[-1].start, end)
                else:
                    self._parts.append([part])
                    self.pieces.append(slice(self.size, end))
                self.size, kind = end, (tensor.device, tensor.dtype)

    def check(self) -> None:
        """Raises SpecError where the user has replaced the tensors by others."""
        self._tensors = self._find()
        self._views = _views_of(self._tensors, self._views)
        if self.copies is not None:
            self.copies.refresh()

    def all(self) -> Sequence[torch.Tensor]:
        """The tensors as they were at the last `check`."""
        return self._tensors

    def devices(self) -> set[torch.device]:
        """Where the tensors are."""
        return {each.device for each in self._tensors}

    def wait(self) -> None:
        for device in self.devices():
            if device.type != "cuda":
                wait_for(device)

    def peek(self, first: int, end: int) -> Vector | None:
        if (views := self._views) is None:
            return None
        found = np.zeros(end - first, np.float32)
        for number in range(max(0, bisect.bisect(self.starts, first) - 1), bisect.bisect_left(self.starts, end)):
            array, start = views[number].array, self.starts[number]
            for box, span in boxes(array, max(0, first - start), min(array.size, end - start), max(0, start - first)):
                values = (box.astype(np.int32) << 16).view(np.float32) if box.dtype == np.int16 else box
                found[span].reshape(box.shape)[:] = values
        return found

    @torch.no_grad()
    def begin(self, piece: int, change: Vector) -> None:
        own = self._own(piece)
        device, dtype = own[0].device, own[0].dtype
        if device.type == "cpu":
            sums = self._add(piece, own, torch.from_numpy(change) if change.any() else None)
            self._in_flight[piece] = _InFlight(sums, dtype)
        elif device.type == "cuda":
            self._in_flight[piece] = self._begin_on_card(piece, own, change)
        else:
            sums = self._add(piece, own, upload(change.copy(), device) if change.any() else None)
            self._in_flight[piece] = _InFlight([_joined(sums)], dtype)

    def is_ready(self, piece: int) -> bool:
        event = self._in_flight[piece].event
        return event is None or event.query()

    @torch.no_grad()
    def end(self, piece: int, exact: Vector, rounded: Vector) -> None:
        done = self._in_flight.pop(piece)
        if done.event is not None:
            done.event.synchronize()
        download(done.exact[0].reshape(-1) if len(done.exact) == 1 else _joined(done.exact), exact)
        _round(exact, rounded, done.dtype)

    @torch.no_grad()
    def write(self, piece: int, exact: Vector, rounded: Vector) -> None:
        own = self._own(piece)
        with self._changing(piece):
            for part, given in zip(own, _split(torch.from_numpy(exact).to(own[0].device), own), strict=True):
                part.copy_(with_digits_of(part, given) if part.dtype == torch.float64 else given)
        _round(exact, rounded, own[0].dtype)

    def _add(self, piece: int, own: Sequence[torch.Tensor], change: torch.Tensor | None) -> Sequence[torch.Tensor]:
        """Add a vector to the parts of a piece. Returns their sums, in float32 where their own type is coarser."""
        sums = [part if part.element_size() >= 4 else part.float() for part in own]
        if change is None:
            return sums
        limits = [self._least(part) for part in self._parts[piece]]
        with self._changing(piece):
            for part, total, given, least in zip(own, sums, _split(change, own), limits, strict=True):
                total.add_(given)
                if least is not None:
                    total.clamp_(min=least)
                if total is not part:
                    part.copy_(total)
        for rows in self._parts[piece]:
            self.on_change(rows.tensor)
        return sums

    def _changing(self, piece: int) -> ExitStack:
        """A context whose changes to a piece reach the optimizers' copies too."""
        stack = ExitStack()
        if self.copies:
            for rows in self._parts[piece]:
                stack.enter_context(self.copies.following(self._tensors[rows.tensor], rows.of))
        return stack

    def _begin_on_card(self, piece: int, own: Sequence[torch.Tensor], change: Vector) -> _InFlight:
        """Add on the loop's own stream, between two of its steps; copy there and back on another."""
        device, given = own[0].device, None
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)
        copying, stepping = self._streams[device], torch.cuda.current_stream(device)
        if change.any():
            with torch.cuda.stream(copying):
                given = upload(change, device)  # through a copy in pinned memory
            stepping.wait_stream(copying)
            given.record_stream(stepping)
        exact = _joined(self._add(piece, own, given))  # which the next steps do not touch
        fetched = pinned_like(exact)
        copying.wait_stream(stepping)
        with torch.cuda.stream(copying):
            fetched.copy_(exact, non_blocking=True)
            event = copying.record_event()
        exact.record_stream(copying)
        return _InFlight([fetched], own[0].dtype, event)

    def _own(self, piece: int) -> list[torch.Tensor]:
        """The parts of the user's tensors that lie in this piece.

        Autograd does not see changes to them: between two optimizers' steps, a graph may still wait for its backward.
        """
        return [part.of(self._tensors[part.tensor].data) for part in self._parts[piece]]


def with_digits_of(own: torch.Tensor, given: torch.Tensor) -> torch.Tensor:
    """The float32 values `given`, except that the float64 values `own` stay where they round to these."""
    return torch.where(own.float() == given, own, given.double())


def _views_of(tensors: Sequence[torch.Tensor], known: Sequence[_View] | None) -> list[_View] | None:
    """NumPy views of all tensors, of which `known` ones are reused. None unless each can have one."""
    views = []
    for number, tensor in enumerate(tensors):
        if not tensor.is_cpu:
            return None
        try:
            memory = tensor.data_ptr(), tensor.dtype, tensor.stride()
            if known is not None and known[number].memory == memory:
                views.append(known[number])
            else:
                plain = tensor.data.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor.data
                views.append(_View(memory, np.atleast_1d(plain.numpy())))
        except (TypeError, RuntimeError):  # a type that NumPy lacks, or a subclass without memory of its own
            return None
    return views


def _joined(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """A new float32 vector of their values, on their device."""
    return torch.cat([part.reshape(-1) for part in parts]).float()


def _split(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The numbers of a piece as its parts, which have these shapes: views."""
    parts = flat.split([part.numel() for part in like])
    return [part.view(shaped.shape) for part, shaped in zip(parts, like, strict=True)]


def _round(exact: Vector, rounded: Vector, dtype: torch.dtype) -> None:
    """What float32 numbers are in a tensor of this type."""
    found = torch.from_numpy(exact)
    torch.from_numpy(rounded).copy_(found if dtype == torch.float32 else found.to(dtype))
