"""NumPy stand-ins for a user's PyTorch model, so that randomised fault tests (trial.py) can run without PyTorch."""

from collections.abc import Callable

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP
from gossip.swarm.mixing.device_model import Fence, Quantity


class ArrayModel:
    """A `DeviceModel` backed by a flat float32 vector, which the caller trains in place.

    Args:
        x: The parameters, all trainable. The size is a multiple of BLOCK.
        squares: Adam's second moments, with the shape of `x`; None for other optimizers.
        is_asynchronous: Whether copies hold NaN until after the next `check`, which begins each turn of the pipeline.
            They then arrive a step late, as from a GPU.
    """

    compile_s = 0.0
    resolution = float(np.finfo(np.float32).eps)
    is_bfloat16 = False

    def __init__(self, x: Vector, squares: Vector | None = None, is_asynchronous: bool = False) -> None:
        self._x = x.reshape(-1, BLOCK)
        self._squares = (np.zeros_like(x) if squares is None else squares).reshape(-1, BLOCK)
        self.blocks = self.trained_blocks = len(self._x)
        self.has_second_moments = squares is not None
        self._is_asynchronous = is_asynchronous
        self._checks = 0
        self._copies: list[Callable[[], None]] = []  # complete the reads since the last fence

    def begin(self, seed: int) -> None:
        """Do nothing: float32 values need no stochastic rounding, so the seed is unused."""

    def check(self) -> None:
        self._checks += 1

    def wait(self) -> None:
        """Return immediately: NumPy operations are synchronous."""

    def buffer(self, size: int) -> Vector:
        return np.empty(size, np.float32)

    def start_read(self, blocks: Blocks, quantity: Quantity, out: Vector) -> None:
        result = quantity.of((self._squares if quantity is Quantity.SQUARES else self._x)[blocks])
        out[:] = np.nan
        self._copies.append(lambda: np.copyto(out, result))

    def fence(self) -> Fence:
        copies, self._copies = self._copies, []
        checks = self._checks

        def is_passed(blocking: bool) -> bool:
            if self._is_asynchronous and not blocking and self._checks == checks:
                return False
            while copies:
                copies.pop()()
            return True

        return is_passed

    def add(self, blocks: Blocks, change: Vector) -> None:
        self._x[blocks] += change

    def scale_squares(self, blocks: Blocks, factors: Vector, offsets: Vector) -> None:
        self._squares[blocks] = self._squares[blocks] * factors.repeat(GROUP, 1) + offsets.repeat(GROUP, 1)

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
