"""Reads and updates parts of JAX arrays on their devices, without waiting for them.

Each function is compiled for an array's shape, and for a few numbers of blocks. Those that return a changed array reuse
the memory of the one that they get.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP
from gossip.mixing.device_model import SIGNS, Quantity
from gossip.mixing.parts import Part

SIZE_RATIO = 4  # a part is padded to a power of this many blocks, by repeating its last one


def start_read(array: Any, part: Part, quantity: Quantity) -> Any:
    """Start to copy a quantity of a part's blocks, as if they were 0 outside it. The result has padding rows."""
    column = part.span_in_blocks.start % BLOCK
    result = _compiled(_read, (3, 4))(array, _padded(part.starts), column, part.width, quantity)
    result.copy_to_host_async()
    return result


def update(array: Any, part: Part, combine: Callable[..., Any], *operands: Vector, beside: Any = None) -> Any:
    """Return `array` with new values in a part.

    Args:
        array: Is deleted.
        part: Of n blocks.
        combine: Takes NumPy's or JAX's functions, the part's values and `operands`. All arrays are [n, width].
        *operands: Are copied.
        beside: Another array, whose values in the part become the last operand.
    """
    function = _compiled(_update, (4, 5), array.sharding if len(array.devices()) > 1 else None)
    return function(array, _padded(part.starts), tuple(map(_padded, operands)), beside, part.width, combine)


def _padded(rows: NDArray[Any]) -> NDArray[Any]:
    """Return a padded copy. JAX may read a NumPy array later, or even use its memory."""
    count = 1
    while count < len(rows):
        count *= SIZE_RATIO
    return rows.take(np.arange(count), axis=0, mode="clip")


@cache
def _compiled(function: Callable[..., Any], static: tuple[int, ...], sharding: Any = None) -> Any:
    jax = sys.modules["jax"]
    options = {"donate_argnums": 0} if function is _update else {}
    placement = {} if sharding is None else {"out_shardings": sharding}
    return jax.jit(partial(function, jax), static_argnums=static, **options, **placement)


def _take(jax: Any, array: Any, starts: Any, width: int) -> Any:
    """Return [n, width], in at least 32 bits."""
    rows = jax.vmap(lambda start: jax.lax.dynamic_slice(array.reshape(-1), (start,), (width,)))(starts)
    return rows.astype(jax.numpy.promote_types(array.dtype, "float32"))


def _read(jax: Any, array: Any, starts: Any, column: Any, width: int, quantity: Quantity) -> Any:
    rows = _take(jax, array, starts, width).astype("float32")
    if width < BLOCK:
        rows = jax.lax.dynamic_update_slice(jax.numpy.zeros((len(rows), BLOCK), "float32"), rows, (0, column))
    if quantity is Quantity.VALUES:
        return rows
    groups = rows.reshape(len(rows), -1, GROUP)
    return (groups * SIGNS if quantity is Quantity.SKETCH else groups).sum(2)


def _update(
    jax: Any, array: Any, starts: Any, operands: tuple[Any, ...], beside: Any, width: int, combine: Callable[..., Any]
) -> Any:
    others = () if beside is None else (_take(jax, beside, starts, width),)
    rows = combine(jax.numpy, _take(jax, array, starts, width), *operands, *others).astype(array.dtype)
    dimensions = jax.lax.ScatterDimensionNumbers((1,), (), (0,))
    return jax.lax.scatter(array.reshape(-1), starts[:, None], rows, dimensions).reshape(array.shape)
