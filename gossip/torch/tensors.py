"""PyTorch tensors as one vector in pieces, on whatever device they are.

A piece holds rows of a large tensor, or several small tensors: a copy takes 0.1 ms however small it is. From an NVIDIA
card, pieces travel on a stream of their own through pinned memory, so that the loop's next steps need not wait for
them. Tensors of two bytes a number are added to in float32, then rounded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from gossip.kernels.blocks import BLOCK
from gossip.loop.mirror import Vector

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

    exact: Sequence[torch.Tensor]  # of each part of the piece
    dtype: torch.dtype  # of the tensors themselves
    event: Any = None  # of the card's stream: set once the copy is complete


class Tensors:
    """Implements `FlatTensors` of loop/mirror.py."""

    def __init__(
        self,
        find: Callable[[], Sequence[torch.Tensor]],
        apart: int = -1,
        least: Callable[[Rows], torch.Tensor | None] = lambda rows: None,
    ) -> None:
        """find: returns the tensors as they are now, always as many and of the same shapes. apart: the number of the
        first one that must not share a block with those before it, since a block is rounded by its largest number.
        least: for some rows, the values that a change must not take them below, asked before it; None for no limit.
        """
        self._least = least
        self._find = find
        self._tensors = find()
        self._in_flight: dict[int, _InFlight] = {}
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

    def all(self) -> Sequence[torch.Tensor]:
        """The tensors as they were at the last `check`."""
        return self._tensors

    @torch.no_grad()
    def begin(self, piece: int, change: Vector) -> None:
        own = self._own(piece)
        if own[0].device.type == "cuda":
            self._in_flight[piece] = self._begin_on_card(piece, own, torch.from_numpy(change))
            return
        sums = own if own[0].element_size() >= 4 else [part.float() for part in own]
        if change.any():
            limits = [self._least(part) for part in self._parts[piece]]
            for part, exact, given in zip(own, sums, _split(torch.from_numpy(change), own), strict=True):
                exact.add_(given.to(part.device))
            _bound(sums, limits)
            if sums is not own:
                for part, exact in zip(own, sums, strict=True):
                    part.copy_(exact)
        self._in_flight[piece] = _InFlight(sums, own[0].dtype)

    def is_ready(self, piece: int) -> bool:
        event = self._in_flight[piece].event
        return event is None or event.query()

    @torch.no_grad()
    def end(self, piece: int, exact: Vector, rounded: Vector) -> None:
        done = self._in_flight.pop(piece)
        if done.event is not None:
            done.event.synchronize()
        copy = torch.from_numpy(exact)
        flat = [each.reshape(-1) for each in done.exact]
        copy.copy_(flat[0] if len(flat) == 1 else torch.cat(flat))
        _round(exact, rounded, done.dtype)

    @torch.no_grad()
    def write(self, piece: int, exact: Vector, rounded: Vector) -> None:
        own = self._own(piece)
        for part, given in zip(own, _split(torch.from_numpy(exact), own), strict=True):
            if part.dtype == torch.float64:  # a value that has not changed keeps its further digits
                given = torch.where(part.cpu().float() == given, part.cpu(), given)
            part.copy_(given)
        _round(exact, rounded, own[0].dtype)

    def _begin_on_card(self, piece: int, own: Sequence[torch.Tensor], given: torch.Tensor) -> _InFlight:
        """Add on the loop's own stream, between two of its steps; copy there and back on another."""
        device = own[0].device
        copying = self._streams.setdefault(device, torch.cuda.Stream(device))
        stepping = torch.cuda.current_stream(device)
        upload = _pinned_like(given).copy_(given)
        with torch.cuda.stream(copying):
            change = upload.to(device, non_blocking=True)
        stepping.wait_stream(copying)
        change.record_stream(stepping)
        exact = change  # of float32, and not touched by the next steps
        sums = _split(exact, own)
        for part, total in zip(own, sums, strict=True):
            total.add_(part)
        _bound(sums, [self._least(part) for part in self._parts[piece]])
        for part, total in zip(own, sums, strict=True):
            part.copy_(total)
        download = _pinned_like(given)
        copying.wait_stream(stepping)
        with torch.cuda.stream(copying):
            download.copy_(exact, non_blocking=True)
            event = copying.record_event()
        exact.record_stream(copying)
        return _InFlight([download], own[0].dtype, event)

    def _own(self, piece: int) -> list[torch.Tensor]:
        """The parts of the user's tensors that lie in this piece.

        Autograd does not see changes to them: between two optimizers' steps, a graph may still wait for its backward.
        """
        return [part.of(self._tensors[part.tensor].data) for part in self._parts[piece]]


def _pinned_like(given: torch.Tensor) -> torch.Tensor:
    """In the CPU's memory and of float32, whatever the user has made PyTorch's default device and type."""
    return torch.empty(given.shape, dtype=torch.float32, device="cpu", pin_memory=True)


def _bound(sums: Sequence[torch.Tensor], limits: Sequence[torch.Tensor | None]) -> None:
    for total, least in zip(sums, limits, strict=True):
        if least is not None:
            total.clamp_(min=least)


def _split(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The numbers of a piece as its parts, which have these shapes: views."""
    parts = flat.split([part.numel() for part in like])
    return [part.view(shaped.shape) for part, shaped in zip(parts, like, strict=True)]


def _round(exact: Vector, rounded: Vector, dtype: torch.dtype) -> None:
    """What float32 numbers are in a tensor of this type."""
    found = torch.from_numpy(exact)
    torch.from_numpy(rounded).copy_(found if dtype == torch.float32 else found.to(dtype))
