"""Presents arrays to the node: as buckets to sync with a copy, or, for a large model, as blocks (blocks.py)."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from gossip.arrays.blocks import LeafBlocks
from gossip.arrays.layout import AveragedState, FlatLeaves
from gossip.codec.interface import Vector
from gossip.codec.projections import Tensor
from gossip.loop.model.limits import is_streamed
from gossip.loop.model.user_model import UserModel, describe_tensors
from gossip.rule import Rule
from gossip.swarm.mixing.device_model import DeviceModel

BUCKET_VALUES = 2**18  # small leaves are synced together up to this size; a leaf is never split, since edits copy it


def user_model(
    leaves: FlatLeaves,
    state: AveragedState,
    rule: Rule,
    loss: Callable[[], Any] | None = None,
    device_model: Callable[[Any, AveragedState], DeviceModel] = LeafBlocks,
) -> UserModel:
    """Describe the leaves, and their optimizer's state. Raises SpecError if they are too large.

    `device_model` takes both, and gives access to a streamed model.
    """
    squares, momentum = state.squares, state.momentum
    streams = is_streamed(leaves.size, rule)
    return UserModel(
        names=describe_tensors(zip(leaves.names, leaves.shapes, strict=True)),
        tensors=LeafBuckets(leaves),
        shapes=[
            Tensor.of(start, shape) for start, shape in zip(leaves.starts, leaves.shapes, strict=True) if all(shape)
        ],
        running_variances=leaves.running_variances,
        loss=None if loss is None else lambda: float(loss()),
        first_non_finite_tensor=leaves.first_non_finite,
        buffers_start=leaves.starts[leaves.trained] if leaves.running_variances else None,
        is_bfloat16=leaves.is_bfloat16,
        momentum=None if momentum is None or streams else LeafBuckets(momentum),
        has_momentum=momentum is not None,
        second_moments=None if squares is None or streams else LeafBuckets(squares),
        device=device_model(leaves, state) if streams else None,
    )


class LeafBuckets:
    """Implements `FlatTensors`."""

    def __init__(self, leaves: FlatLeaves) -> None:
        self.size = leaves.size
        self.check = leaves.check
        self.wait = leaves.wait
        self._leaves = leaves
        self._results: dict[int, tuple[Vector, Vector]] = {}  # from `begin` to `end`, by bucket
        self._indices: list[list[int]] = []  # of each bucket's leaves
        for index, size in enumerate(leaves.sizes):
            has_room = index and leaves.starts[index] + size - leaves.starts[self._indices[-1][0]] <= BUCKET_VALUES
            if has_room and index != leaves.trained:
                self._indices[-1].append(index)
            else:
                self._indices.append([index])
        starts = [leaves.starts[indices[0]] for indices in self._indices]
        self.buckets = list(map(slice, starts, [*starts[1:], self.size], strict=False))

    def peek(self, first: int, end: int) -> None:
        """Give other threads nothing: the loop may donate the leaves at any moment."""

    def arrays(self, bucket: int) -> Sequence[Vector] | None:
        indices = self._indices[bucket]
        if any(self._leaves.dtype(index) != np.float32 for index in indices):
            return None
        self.check()
        return [self._leaves.edit(index) for index in indices]

    def begin(self, bucket: int, change: Vector) -> None:
        self.check()
        exact = np.zeros_like(change)
        for index, span in self._spans(bucket):
            total = self._leaves.read(index) + change[span]
            exact[span] = total
            if change[span].any():
                self._leaves.edit(index, keeps_values=False)[:] = total
        self._results[bucket] = exact, self._read(bucket)

    def is_ready(self, bucket: int) -> bool:
        return True

    def end(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        exact[:], rounded[:] = self._results.pop(bucket)

    def write(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        for index, span in self._spans(bucket):
            self._leaves.edit(index, keeps_values=False)[:] = exact[span]
        rounded[:] = self._read(bucket)

    def _read(self, bucket: int) -> Vector:
        values = np.zeros(self.buckets[bucket].stop - self.buckets[bucket].start, np.float32)
        for index, span in self._spans(bucket):
            values[span] = self._leaves.read(index)
        return values

    def _spans(self, bucket: int) -> Iterator[tuple[int, slice]]:
        for index in self._indices[bucket]:
            start = self._leaves.starts[index] - self.buckets[bucket].start
            yield index, slice(start, start + self._leaves.sizes[index])
