"""Presents arrays to the node: as buckets to sync with a copy, or, for a large model, as blocks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.arrays.layout import FlatLeaves
from gossip.codec.interface import Blocks, Vector
from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK
from gossip.loop.limits import is_streamed
from gossip.loop.user_model import UserModel, describe_tensors
from gossip.mixing.device_model import count_sketch
from gossip.rule import Rule

BUCKET_VALUES = 2**18  # small leaves are synced together up to this size; a leaf is never split, since edits copy it
USUAL_MOMENTUM = 0.9  # an optimizer's state does not tell; the run's settings only need a value above 0
SKETCHED_BLOCKS = 4_096  # at a time


def user_model(
    leaves: FlatLeaves,
    squares: FlatLeaves | None,
    momentum: FlatLeaves | None,
    rule: Rule,
    loss: Callable[[], Any] | None = None,
) -> UserModel:
    """Describe the leaves, with Adam's second moments or SGD's momentum. Raises SpecError if they are too large."""
    spans = [slice(start, start + size) for start, size in zip(leaves.starts, leaves.sizes, strict=True)]
    statistics = spans[leaves.trained :]
    streams = is_streamed(leaves.size, rule)
    return UserModel(
        names=describe_tensors(zip(leaves.names, leaves.shapes, strict=True)),
        tensors=LeafBuckets(leaves),
        shapes=[Tensor.of(span.start, shape) for span, shape in zip(spans, leaves.shapes, strict=True) if all(shape)],
        running_variances=list(zip(statistics[::2], statistics[1::2], strict=True)),
        loss=None if loss is None else lambda: float(loss()),
        first_non_finite_tensor=leaves.first_non_finite,
        buffers_start=statistics[0].start if statistics else None,
        is_bfloat16=_is_bfloat16(leaves),
        momentum=None if momentum is None or streams else LeafBuckets(momentum),
        momentum_coefficient=0.0 if momentum is None else USUAL_MOMENTUM,
        second_moments=None if squares is None or streams else LeafBuckets(squares),
        device=LeafBlocks(leaves, squares) if streams else None,
    )


def _is_bfloat16(leaves: FlatLeaves) -> bool:
    return all(leaves.dtype(index).name == "bfloat16" for index in range(len(leaves.names)))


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
        self.buckets = list(map(slice, starts, [*starts[1:], self.size]))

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


class LeafBlocks:
    """Implements `DeviceModel`."""

    def __init__(self, leaves: FlatLeaves, squares: FlatLeaves | None = None) -> None:
        self.has_second_moments = squares is not None
        self._squares = None if squares is None else LeafBlocks(squares)
        self.blocks = -(-leaves.size // BLOCK)
        self.trained_blocks = -(-sum(leaves.sizes[: leaves.trained]) // BLOCK)
        self.resolution = max(_epsilon(leaves.dtype(index)) for index in range(len(leaves.names)))
        self.is_bfloat16 = _is_bfloat16(leaves)
        self.check = leaves.check
        self.wait = leaves.wait
        self._leaves = leaves
        self._rng = np.random.default_rng(0)

    def begin(self, seed: int) -> None:
        self._rng = np.random.default_rng(seed)

    def sketch(self, first: int, end: int, with_squares: bool = False) -> Vector:
        starts = range(first, end, SKETCHED_BLOCKS)
        parts = (np.arange(start, min(end, start + SKETCHED_BLOCKS), dtype=np.int32) for start in starts)

        def sketch_part(blocks: Blocks) -> Vector:
            sums = count_sketch(self._read(blocks))
            return np.column_stack([sums, self._read_squares(blocks).sum(1)]) if with_squares else sums

        return np.concatenate(list(map(sketch_part, parts)))

    def read(self, values: Sequence[Blocks], squares: Sequence[Blocks] = ()) -> list[Vector]:
        return [*map(self._read, values), *map(self._read_squares, squares)]

    def add(self, blocks: Blocks, change: Vector) -> None:
        with self._widening_variances(blocks):
            for index, place, span in self._parts(blocks):
                values = self._leaves.edit(index)
                values[place] = self._rounded(values[place], change.reshape(-1)[span])

    def add_to_squares(self, blocks: Blocks, change: Vector) -> None:
        if self._squares is not None:
            self._squares.write(blocks, np.maximum(self._squares._read(blocks) + change, 0))

    def write(self, blocks: Blocks, values: Vector) -> None:
        for index, place, span in self._parts(blocks):
            new = values.reshape(-1)[span]
            self._leaves.edit(index)[place] = np.maximum(new, 0) if self._is_variance(index) else new

    def _read_squares(self, blocks: Blocks) -> Vector:
        return np.zeros((blocks.size, BLOCK), np.float32) if self._squares is None else self._squares._read(blocks)

    def _is_variance(self, index: int) -> bool:
        return index > self._leaves.trained and (index - self._leaves.trained) % 2 == 1

    @contextmanager
    def _widening_variances(self, blocks: Blocks) -> Iterator[None]:
        """Correct the running variances for the movement of their means; see mixing/running_variances.py."""
        leaves = self._leaves
        means = range(leaves.trained, len(leaves.names), 2) if blocks[-1] >= self.trained_blocks else ()
        before = {index: (leaves.read(index).astype(np.float32), leaves.read(index + 1) / 2) for index in means}
        yield
        for index, (mean, variance_min) in before.items():
            widened = leaves.read(index + 1) + np.square(leaves.read(index) - mean)
            leaves.edit(index + 1)[:] = np.maximum(widened, variance_min)

    def _rounded(self, values: NDArray[Any], change: Vector) -> NDArray[Any]:
        """Return the sums, with noise that makes their rounding to a 16-bit type unbiased."""
        total: NDArray[Any] = values + change
        if values.itemsize < 4:
            spacing = np.ldexp(np.float32(_epsilon(values.dtype) / 2), np.frexp(total)[1])
            total += (self._rng.random(total.size, np.float32) - 0.5) * spacing * (change != 0)
        return total

    def _read(self, blocks: Blocks) -> Vector:
        rows = np.zeros(blocks.size * BLOCK, np.float32)
        for index, place, span in self._parts(blocks):
            rows[span] = self._leaves.read(index)[place]
        return rows.reshape(-1, BLOCK)

    def _parts(self, blocks: Blocks) -> Iterator[tuple[int, Any, slice]]:
        """Yield each leaf that the blocks touch, the positions in that leaf, and their span in the blocks' values."""
        leaves = self._leaves
        starts = np.array(leaves.starts)
        firsts, ends = (_values_before(blocks, positions) for positions in (starts, starts + leaves.sizes))
        is_consecutive = blocks[-1] - blocks[0] + 1 == blocks.size
        positions = None if is_consecutive else (blocks[:, None] * np.int64(BLOCK) + np.arange(BLOCK)).reshape(-1)
        for index in np.flatnonzero(firsts < ends).tolist():
            span = slice(firsts[index], ends[index])
            if positions is None:
                offset = int(blocks[0]) * BLOCK - starts[index]
                yield index, slice(span.start + offset, span.stop + offset), span
            else:
                yield index, positions[span] - starts[index], span


def _values_before(blocks: Blocks, positions: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return how many of the blocks' values lie before each of these positions in the flat vector."""
    counts = np.searchsorted(blocks, positions // BLOCK)
    is_inside = blocks[np.minimum(counts, blocks.size - 1)] == positions // BLOCK
    return np.asarray(counts * BLOCK + is_inside * (positions % BLOCK))


def _epsilon(dtype: np.dtype[Any]) -> float:
    return 2.0**-7 if dtype.name == "bfloat16" else float(np.finfo(dtype).eps)
