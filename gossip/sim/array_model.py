"""NumPy stand-ins for a user's PyTorch model, so that randomised fault tests (trial.py) can run without PyTorch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.mixing.device_model import count_sketch


class ArrayModel:
    """A `DeviceModel` backed by a flat float32 vector, which the caller trains in place.

    Args:
        x: The parameters, all trainable. The size is a multiple of BLOCK.
        squares: Adam's second moments, with the shape of `x`; None for other optimizers.
    """

    resolution = float(np.finfo(np.float32).eps)
    is_bfloat16 = False

    def __init__(self, x: Vector, squares: Vector | None = None) -> None:
        self._x = x.reshape(-1, BLOCK)
        self._squares = (np.zeros_like(x) if squares is None else squares).reshape(-1, BLOCK)
        self.blocks = self.trained_blocks = len(self._x)
        self.has_second_moments = squares is not None

    def begin(self, seed: int) -> None:
        """Do nothing: float32 values need no stochastic rounding, so the seed is unused."""

    def check(self) -> None:
        """Do nothing: the vector cannot be replaced, so there is nothing to check."""

    def wait(self) -> None:
        """Return immediately: NumPy operations are synchronous."""

    def sketch(self, first: int, end: int, with_squares: bool = False) -> Vector:
        """Return a count sketch of each block in the range, and optionally the sum of the block's second moments."""
        sketches = count_sketch(self._x[first:end])
        return np.column_stack([sketches, self._squares[first:end].sum(1)]) if with_squares else sketches

    def read(self, values: Sequence[Blocks], squares: Sequence[Blocks] = ()) -> list[Vector]:
        """Return the parameters for each index array in `values`, then the second moments for those in `squares`."""
        return [*(self._x[blocks] for blocks in values), *(self._squares[blocks] for blocks in squares)]

    def add(self, blocks: Blocks, change: Vector) -> None:
        self._x[blocks] += change

    def add_to_squares(self, blocks: Blocks, change: Vector) -> None:
        self._squares[blocks] = np.maximum(self._squares[blocks] + change, 0.0)

    def write(self, blocks: Blocks, values: Vector) -> None:
        self._x[blocks] = values


class ArrayTensors:
    """A `FlatTensors` (a user's tensors, viewed as one flat vector) backed by a NumPy vector, in a single bucket."""

    def __init__(self, x: Vector) -> None:
        self._x = x
        self.size = x.size
        self.buckets = [slice(0, x.size)]

    def check(self) -> None:
        """Do nothing: the vector cannot be replaced, so there is nothing to check."""

    def wait(self) -> None:
        """Return immediately: NumPy operations are synchronous."""

    def peek(self, first: int, end: int) -> Vector:
        return self._x[first:end].copy()

    def arrays(self, bucket: int) -> None:
        return None

    def begin(self, bucket: int, change: Vector) -> None:
        """Add `change` to the parameters. On a GPU, this would also start to copy them to the CPU."""
        self._x += change

    def is_ready(self, bucket: int) -> bool:
        return True

    def end(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        """Copy the parameters into `exact` and `rounded`, which are equal because float32 values need no rounding."""
        exact[:] = rounded[:] = self._x

    def write(self, bucket: int, exact: Vector, rounded: Vector) -> None:
        """Set the parameters to `exact`, and copy the stored values into `rounded`."""
        self._x[:] = rounded[:] = exact
