"""Implements `DeviceModel` (mixing/device_model.py) for the leaves of a streamed model.

The arithmetic is written once, for `xp`, which is NumPy or JAX's equivalent. JAX arrays stay on their devices.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np

from gossip.arrays.jax_parts import JaxParts
from gossip.arrays.layout import AveragedState, FlatLeaves
from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP
from gossip.swarm.mixing.device_model import Fence, Quantity
from gossip.swarm.mixing.parts import Part, locate_blocks
from gossip.swarm.mixing.rounding import DROPPED_BITS, RoundingNoise, round_bits
from gossip.swarm.mixing.running_variances import widened_variance


class LeafBlocks:
    """Reads and updates blocks of leaves. The methods are documented in `DeviceModel`."""

    def __init__(self, leaves: FlatLeaves, state: AveragedState) -> None:
        self.has_second_moments = state.squares is not None
        self.blocks = -(-leaves.size // BLOCK)
        self.trained_blocks = -(-sum(leaves.sizes[: leaves.trained]) // BLOCK)
        self.resolution = max(_epsilon(leaves.dtype(index)) for index in range(len(leaves.names)))
        self.is_bfloat16 = leaves.is_bfloat16
        self.check = leaves.check
        self._leaves = leaves
        self._state = state
        self._starts = np.array(leaves.starts, np.int64)
        self._ends = self._starts + leaves.sizes
        self._reads: list[tuple[Any, Vector]] = []  # JAX arrays since the last fence, and the rows to add them to
        self._jax = JaxParts()
        self.begin(0)

    @property
    def compile_s(self) -> float:
        return self._jax.compile_s

    def begin(self, seed: int) -> None:
        self._noise = RoundingNoise(seed)
        self._noise_sequence = cache(self._noise.new_sequence)

    def wait(self) -> None:
        if self._leaves.jax_array(0) is None:
            self._leaves.wait()

    def buffer(self, size: int) -> Vector:
        return np.empty(size, np.float32)

    def start_read(self, blocks: Blocks, quantity: Quantity, out: Vector) -> None:
        out[:] = 0.0
        leaves = self._state.squares if quantity is Quantity.SQUARES else self._leaves
        if leaves is None:
            return
        for part in self._parts(blocks, leaves):
            first, column = divmod(part.span_in_blocks.start, BLOCK)
            rows = out[first : -(-part.span_in_blocks.stop // BLOCK)]
            if (array := leaves.jax_array(part.tensor)) is not None:
                self._reads.append((self._jax.start_read(array, part, quantity), rows))
                continue
            values = leaves.read_part(part).reshape(-1, part.width).astype(np.float32, copy=False)
            if part.width < BLOCK:
                values = np.pad(values, ((0, 0), (column, BLOCK - column - part.width)))
            rows += quantity.of(values)

    def fence(self) -> Fence:
        reads, self._reads = self._reads, []

        def is_passed(blocking: bool) -> bool:
            while reads and (blocking or reads[-1][0].is_ready()):
                array, rows = reads.pop()
                rows += np.asarray(array)[: len(rows)]
            return not reads

        return is_passed

    def add(self, blocks: Blocks, change: Vector) -> None:
        with self._widening_variances(blocks):
            for part in self._parts(blocks, self._leaves):
                rows = _rows_of(change, part)
                if (dtype := self._leaves.dtype(part.tensor)).itemsize >= 4:
                    self._update(self._leaves, part, _sum, rows)
                else:
                    bits = DROPPED_BITS[dtype.name]
                    noise: Any = self._noise_sequence(bits)[self._noise.next_span(rows.size)].reshape(rows.shape)
                    self._update(self._leaves, part, _rounded_sum(bits), rows, noise)

    def scale_squares(self, blocks: Blocks, factors: Vector, offsets: Vector) -> None:
        if (squares := self._state.squares) is not None and (firsts := self._state.firsts) is not None:
            operands = factors.repeat(GROUP, 1), offsets.repeat(GROUP, 1)
            for part in self._parts(blocks, squares):
                rows = [_rows_of(operand, part) for operand in operands]
                bounds = np.full_like(rows[0], firsts.lower_bound_factor)
                self._update(squares, part, _scaled, *rows, bounds, beside=firsts)

    def write(self, blocks: Blocks, values: Vector) -> None:
        trained = self._leaves.trained
        for part in self._parts(blocks, self._leaves):
            is_variance = part.tensor > trained and (part.tensor - trained) % 2 == 1
            rows = _rows_of(values, part)
            self._update(self._leaves, part, _replaced, np.maximum(rows, 0) if is_variance else rows)

    def _parts(self, blocks: Blocks, leaves: FlatLeaves) -> Iterator[Part]:
        """Locate blocks in the model, or in moments, which have only its trained leaves."""
        count = len(leaves.names)
        return locate_blocks(blocks, self._starts[:count], self._ends[:count])

    @contextmanager
    def _widening_variances(self, blocks: Blocks) -> Iterator[None]:
        """Correct the running variances for the movement of their means; see mixing/running_variances.py."""
        leaves = self._leaves
        touched = {part.tensor for part in self._parts(blocks, leaves)} if blocks[-1] >= self.trained_blocks else ()
        means = [n for n in range(leaves.trained, len(leaves.names), 2) if n in touched or n + 1 in touched]

        def values(index: int) -> Any:
            array = leaves.jax_array(index)
            return (leaves.read(index) if array is None else array.reshape(-1)).astype(np.float32).copy()

        before = {index: (values(index), values(index + 1) / 2) for index in means}
        yield
        for index, (mean, variance_min) in before.items():
            widened = widened_variance(values(index + 1), values(index) - mean, variance_min)
            if (array := leaves.jax_array(index + 1)) is None:
                leaves.edit(index + 1)[:] = widened
            else:
                leaves.replace(index + 1, widened.reshape(array.shape).astype(array.dtype))

    def _update(
        self,
        leaves: FlatLeaves,
        part: Part,
        combine: Callable[..., Any],
        *operands: Vector,
        beside: FlatLeaves | None = None,
    ) -> None:
        """Replace a part's values by `combine(xp, values, *operands)`. Those of `beside` are a further operand."""
        index = part.tensor
        array = leaves.jax_array(index)
        other = beside and beside.jax_array(index)
        if array is not None and (other is None) == (beside is None):
            own = array if leaves.is_private(index) else array.copy()  # the user may still hold the array
            leaves.replace(index, self._jax.update(own, part, combine, *operands, beside=other))
            return
        old, *others = (source.read_part(part).reshape(-1, part.width) for source in filter(None, (leaves, beside)))
        old, *others = (rows.astype(np.float32) if rows.itemsize < 4 else rows for rows in (old, *others))
        leaves.write_part(part, combine(np, old, *operands, *others).reshape(-1))


def _rows_of(rows: Vector, part: Part) -> Vector:
    return rows.reshape(-1)[part.span_in_blocks].reshape(-1, part.width)


def _sum(xp: Any, values: Any, change: Any) -> Any:
    return values + change


@cache
def _rounded_sum(dropped_bits: int) -> Callable[..., Any]:
    """Return a sum that rounds to a 16-bit type. JAX compiles once for each function, hence the cache."""
    return lambda xp, values, change, noise: round_bits((values + change).view("int32"), noise, dropped_bits).view(
        "float32"
    )


def _scaled(xp: Any, squares: Any, factors: Any, offsets: Any, bounds: Any, firsts: Any) -> Any:
    return xp.maximum(squares * factors + offsets, bounds * firsts**2)


def _replaced(xp: Any, values: Any, new: Any) -> Any:
    return new


def _epsilon(dtype: np.dtype[Any]) -> float:
    return 2.0**-7 if dtype.name == "bfloat16" else float(np.finfo(dtype).eps)
