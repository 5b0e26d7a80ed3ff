"""Reads and updates parts of JAX arrays on their devices, without waiting for them.

Each function is compiled for an array's shape, and for a few numbers of blocks. An update reuses its array's memory.

Whole blocks of an array on one device are slices of the flattened array. Flattening a sharded array would gather all of
it on each device, so its values are indexed one by one, as are those of a block that lies only partly in the array.
"""

import sys
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP
from gossip.swarm.mixing.device_model import SIGNS, Quantity
from gossip.swarm.mixing.parts import Part

SIZE_RATIO = 4  # a part is padded to a power of this many blocks, by repeating its last one


class JaxParts:
    """Starts reads and updates of parts.

    Attributes:
        compile_s: The total duration of the calls that had to compile.
    """

    def __init__(self) -> None:
        self.compile_s = 0.0
        self._signatures: set[tuple[Any, ...]] = set()

    def start_read(self, array: Any, part: Part, quantity: Quantity) -> Any:
        """Start to copy a quantity of a part's blocks, as if they were 0 outside it. The result has padding rows."""
        result = self._call(_read, quantity, part, array)
        result.copy_to_host_async()
        return result

    def update(self, array: Any, part: Part, combine: Callable[..., Any], *operands: Vector, beside: Any = None) -> Any:
        """Return `array` with new values in a part.

        Args:
            array: Is deleted.
            part: Of n blocks.
            combine: Takes JAX's NumPy functions, the part's values and `operands`, and works value by value.
            *operands: float32[n, part.width]. They are copied.
            beside: Another array, whose values in the part become the last operand.
        """
        if part.width < BLOCK:
            column = part.span_in_blocks.start % BLOCK
            operands = tuple(np.pad(rows, ((0, 0), (column, BLOCK - column - part.width))) for rows in operands)
        return self._call(_update, combine, part, array, beside, *map(_padded, operands))

    def _call(self, function: Callable[..., Any], variant: Any, part: Part, array: Any, *others: Any) -> Any:
        sharding = array.sharding if len(array.devices()) > 1 else None
        as_slices = sharding is None and part.width == BLOCK
        starts = _padded(part.starts - part.span_in_blocks.start % BLOCK)
        compiled = _compiled(function, variant, as_slices, sharding)
        started_at = time.perf_counter()
        result = compiled(starts, array, *others)
        if (signature := (compiled, array.shape, array.dtype, len(starts))) not in self._signatures:
            self._signatures.add(signature)
            self.compile_s += time.perf_counter() - started_at
        return result


def sample_on_device(array: Any, stride: int) -> Any:
    """Return every `stride`th value of an array as float32, without fetching or gathering the others."""
    return _compiled_sampling()(array, stride)


@cache
def _compiled_sampling() -> Any:
    def sample(array: Any, stride: int) -> Any:
        return array[np.unravel_index(np.arange(0, array.size, stride), array.shape)].astype("float32")

    return sys.modules["jax"].jit(sample, static_argnums=1)


def start_sampling(arrays: Sequence[Any], slices: Sequence[slice]) -> Any:
    """Start to copy a slice of each flattened array to the CPU, as one float32 array. All are on the same devices."""
    result = _compiled_slicing()(arrays, tuple((where.start, where.step) for where in slices))
    result.copy_to_host_async()
    return result


@cache
def _compiled_slicing() -> Any:
    jax = sys.modules["jax"]

    def values(array: Any, first: int, stride: int) -> Any:
        array = jax.numpy.atleast_1d(array)
        return array[np.unravel_index(np.arange(first, array.size, stride), array.shape)].astype("float32")

    def sample(arrays: Sequence[Any], slices: Sequence[tuple[int, int]]) -> Any:
        return jax.numpy.concatenate([values(array, *where) for array, where in zip(arrays, slices, strict=True)])

    return jax.jit(sample, static_argnums=1)


def _padded(rows: NDArray[Any]) -> NDArray[Any]:
    """Return a padded copy. JAX may read a NumPy array later, or even use its memory."""
    count = 1
    while count < len(rows):
        count *= SIZE_RATIO
    return rows.take(np.arange(count), axis=0, mode="clip")


@cache
def _compiled(function: Callable[..., Any], variant: Any, as_slices: bool, sharding: Any) -> Any:
    jax = sys.modules["jax"]
    options: dict[str, Any] = {}
    if function is _update:
        options = {"donate_argnums": 1} | ({} if sharding is None else {"out_shardings": sharding})
    return jax.jit(partial(function, jax, variant, as_slices), **options)


def _indices(xp: Any, starts: Any, array: Any) -> tuple[Any, ...]:
    """Return an index [n, BLOCK] for each axis. The first is out of bounds for values that lie outside the array."""
    flat = starts[:, None] + xp.arange(BLOCK)
    first, *others = xp.unravel_index(flat, array.shape)
    return xp.where((flat >= 0) & (flat < array.size), first, len(array)), *others


def _take(jax: Any, as_slices: bool, starts: Any, array: Any) -> Any:
    """Return [n, BLOCK], in at least 32 bits."""
    if as_slices:
        rows = jax.vmap(lambda start: jax.lax.dynamic_slice(array.reshape(-1), (start,), (BLOCK,)))(starts)
    else:
        array = jax.numpy.atleast_1d(array)
        rows = array.at[_indices(jax.numpy, starts, array)].get(mode="fill", fill_value=0)
    return rows.astype(jax.numpy.promote_types(array.dtype, "float32"))


def _read(jax: Any, quantity: Quantity, as_slices: bool, starts: Any, array: Any) -> Any:
    rows = _take(jax, as_slices, starts, array).astype("float32")
    if quantity is Quantity.VALUES:
        return rows
    groups = rows.reshape(len(rows), -1, GROUP)
    return (groups * SIGNS if quantity is Quantity.SKETCH else groups).sum(2)


def _update(
    jax: Any, combine: Callable[..., Any], as_slices: bool, starts: Any, array: Any, beside: Any, *operands: Any
) -> Any:
    others = () if beside is None else (_take(jax, as_slices, starts, beside),)
    rows = combine(jax.numpy, _take(jax, as_slices, starts, array), *operands, *others).astype(array.dtype)
    if as_slices:
        dimensions = jax.lax.ScatterDimensionNumbers((1,), (), (0,))
        return jax.lax.scatter(array.reshape(-1), starts[:, None], rows, dimensions).reshape(array.shape)
    values = jax.numpy.atleast_1d(array)
    return values.at[_indices(jax.numpy, starts, values)].set(rows, mode="drop").reshape(array.shape)
