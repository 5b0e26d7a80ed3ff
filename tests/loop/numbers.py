"""A model of one NumPy vector, as a training loop's own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from gossip.loop.mirror import Vector
from gossip.loop.node import LoopOptions
from gossip.loop.user_model import UserModel


class Weights:
    """`w` is the user's, in pieces of `piece` numbers. With `delay`, a piece is ready after so many questions."""

    def __init__(self, size: int = 700, start: float = 0.0, piece: int = 300, delay: int = 0) -> None:
        self.size, self.w = size, np.full(size, start, np.float32)
        self.pieces = [slice(first, min(size, first + piece)) for first in range(0, size, piece)]
        self._delay, self._asked = delay, 0
        self._sums: dict[int, Vector] = {}

    def check(self) -> None: ...

    def wait(self) -> None: ...

    def peek(self, first: int, end: int) -> Vector | None:
        values = self.w[first:end]
        return np.pad(values, (0, end - first - values.size))

    def begin(self, piece: int, change: Vector) -> None:
        self.w[self.pieces[piece]] += change
        self._sums[piece], self._asked = self.w[self.pieces[piece]].copy(), 0

    def is_ready(self, piece: int) -> bool:
        self._asked += 1
        return self._asked > self._delay

    def end(self, piece: int, exact: Vector, rounded: Vector) -> None:
        exact[:] = rounded[:] = self._sums.pop(piece)

    def write(self, piece: int, exact: Vector, rounded: Vector) -> None:
        self.w[self.pieces[piece]] = rounded[:] = exact


def model(weights: Weights, *names: str, **more: Any) -> UserModel:
    return UserModel(names=names or (f"w {weights.size}",), tensors=weights, **more)


def options(folder: Path, ticket: str = "", **more: Any) -> LoopOptions:
    return LoopOptions(ticket=ticket, listen="tcp://127.0.0.1:0", run_dir=folder, **more)
