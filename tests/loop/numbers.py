"""A fake user model that consists of one NumPy vector, for tests of loops without PyTorch."""

from pathlib import Path
from typing import Any

import numpy as np

from gossip.loop.model.mirror import Vector
from gossip.loop.model.user_model import UserModel
from gossip.loop.options import LoopOptions


class Weights:
    """Implements `FlatTensors` (gossip/loop/model/mirror.py) for the weight vector `w`.

    The vector is copied in ranges called buckets. `begin` adds a change to a bucket and starts copying it. `end`
    returns the copy, both in float32 (`exact`) and rounded to the model's dtype (`rounded`), which are equal here.

    Args:
        size: The number of weights.
        start: The initial value of every weight.
        bucket: The number of weights in a bucket.
        delay: How often `is_ready` returns False after `begin`, to imitate an asynchronous GPU copy.
    """

    def __init__(self, size: int = 700, start: float = 0.0, bucket: int = 300, delay: int = 0) -> None:
        self.size = size
        self.w = np.full(size, start, np.float32)
        self.buckets = [slice(first, min(size, first + bucket)) for first in range(0, size, bucket)]
        self._delay = delay
        self._polls = 0
        self._pending_copies: dict[int, Vector] = {}

    def check(self) -> None: ...

    def wait(self) -> None: ...

    def peek(self, first: int, end: int) -> Vector | None:
        values = self.w[first:end]
        return np.pad(values, (0, end - first - values.size))

    def arrays(self, bucket: int) -> None:
        return None

    def begin(self, bucket: int, change: Vector) -> None:
        self.w[self.buckets[bucket]] += change
        self._pending_copies[bucket] = self.w[self.buckets[bucket]].copy()
        self._polls = 0

    def is_ready(self, bucket: int) -> bool:
        self._polls += 1
        return self._polls > self._delay

    def end(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        exact[:] = rounded[:] = self._pending_copies.pop(bucket)

    def write(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        self.w[self.buckets[bucket]] = rounded[:] = exact


def model(weights: Weights, *names: str, **overrides: Any) -> UserModel:
    return UserModel(names=names or (f"w {weights.size}",), tensors=weights, **overrides)


def options(folder: Path, ticket: str = "", **overrides: Any) -> LoopOptions:
    """Return the options for a member on localhost. It joins the swarm that `ticket` names, or starts a new swarm."""
    return LoopOptions(ticket=ticket, listen="tcp://127.0.0.1:0", run_dir=folder, **overrides)
