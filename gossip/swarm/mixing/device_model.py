"""The interface between gossip and the library that holds a streamed model. See torch/values/device.py for PyTorch.

The model is treated as one flat vector, divided into blocks, with the trainable values first. Arguments and results are
NumPy arrays, and no other data move between the CPU and the device. `blocks` arguments are ascending block indices,
int32[n] with n > 0. Padding that belongs to no tensor reads as 0, and is never written.

Only the thread of the user's loop calls these methods, between two of its steps. They queue work in the order of the
calls, after the step that has just ended. pipeline.py decides what to queue.
"""

import enum
from typing import Protocol

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.codec.momentum import GROUPS
from gossip.kernels.blocks import BLOCK
from gossip.kernels.copies import GROUP

# The sign of each value in a block's count sketch, which has one sum for each group. Eight sums estimate how far a
# block has moved to within about 25 %. The first sign in every sum is positive, which kernels/copies.py relies on.
SIGNS = np.random.default_rng(0).choice(np.array([-1, 1], np.float32), (GROUPS, GROUP))
SIGNS[:, 0] = 1


class Quantity(enum.Enum):
    """What can be read of a block."""

    VALUES = enum.auto()
    SKETCH = enum.auto()  # `count_sketch` of the values
    SQUARES = enum.auto()  # the sum of Adam's second moments in each group; 0 for moments that do not exist yet

    @property
    def width(self) -> int:
        """The count of numbers for one block."""
        return BLOCK if self is Quantity.VALUES else GROUPS

    def of(self, rows: Vector) -> Vector:
        """Compute the quantity, float32[n, width], from values or second moments, float32[n, BLOCK]."""
        if self is Quantity.SQUARES:
            return np.asarray(np.einsum("nsv->ns", rows.reshape(-1, GROUPS, GROUP)))
        return rows if self is Quantity.VALUES else count_sketch(rows)


def count_sketch(rows: Vector) -> Vector:
    """Return the count sketch (Charikar et al. 2002) of each block: float32[n, BLOCK] -> float32[n, GROUPS].

    The squared distance between two sketches is an unbiased estimate of the squared distance between their blocks.
    """
    return np.asarray(np.einsum("nsv,sv->ns", rows.reshape(-1, GROUPS, GROUP), SIGNS))


class Fence(Protocol):
    def __call__(self, blocking: bool) -> bool:
        """Return whether the transfers before this fence are complete. With `blocking`, wait until they are."""


class DeviceModel(Protocol):
    """A model whose parameters stay in the user's tensors, on the training device."""

    blocks: int
    trained_blocks: int  # the remaining blocks hold buffers
    resolution: float  # the machine epsilon of the model's least precise dtype
    is_bfloat16: bool  # every tensor is bfloat16
    has_second_moments: bool  # the optimizer is Adam or AdamW

    @property
    def compile_s(self) -> float:
        """The time that the methods have spent compiling. It does not recur, so it is no cost of an exchange."""

    def begin(self, seed: int) -> None:
        """Prepare the model for averaging with peers. `seed` seeds the stochastic rounding."""

    def check(self) -> None:
        """Look up the model's tensors again after a step. Raises SpecError if the user has replaced them."""

    def wait(self) -> None:
        """Wait for queued work on devices whose copies block, so that its time is not counted as ours."""

    def buffer(self, size: int) -> Vector:
        """Return a new float32[size] in the kind of CPU memory that the device transfers fastest."""

    def start_read(self, blocks: Blocks, quantity: Quantity, out: Vector) -> None:
        """Start to copy a quantity to `out`, float32[n, width], which holds it once the next fence is passed."""

    def add(self, blocks: Blocks, change: Vector) -> None:
        """Add float32[n, BLOCK] to the model. `change` must stay as it is until the next fence is passed.

        16-bit dtypes are rounded stochastically, and float64 tensors keep their full precision. Running variances are
        corrected for the change in their running means, as in running_variances.py.
        """

    def scale_squares(self, blocks: Blocks, factors: Vector, offsets: Vector) -> None:
        """Multiply each group of Adam's second moments by a factor, and add an offset. Both are float32[n, GROUPS].

        The results are kept above the lower bound of second_moments.py.
        """

    def fence(self) -> Fence:
        """Return a fence after all transfers so far."""

    def write(self, blocks: Blocks, values: Vector) -> None:
        """Overwrite blocks with float32[n, BLOCK], clipping running variances at 0. May wait for the device.

        A float64 parameter is left unchanged if it already equals the new value when rounded to float32.
        """


def read_now(model: DeviceModel, blocks: Blocks, quantity: Quantity = Quantity.VALUES) -> Vector:
    """Return a quantity as a new float32[n, width]. This waits for the device."""
    out = np.empty((blocks.size, quantity.width), np.float32)
    model.start_read(blocks, quantity, out)
    model.fence()(blocking=True)
    return out
