"""The interface between `DeviceStore` and the library that holds a large model. See torch/device.py for PyTorch.

The model is treated as one flat vector, divided into blocks, with the trainable values first. Arguments and results are
NumPy arrays, and no other data move between the CPU and the device. `blocks` arguments are ascending block indices,
int32[n] with n > 0. Padding that belongs to no tensor reads as 0, and is never written.

Only the thread of the user's loop calls these methods, between two of its steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK

# Number of signed sums in a block's count sketch. Eight sums estimate how far a block has moved to within about 25 %.
SKETCH_SIZE = 8
VALUES_PER_SKETCH_SUM = BLOCK // SKETCH_SIZE  # number of consecutive values in each sum
# The sign of each value in its sum. The first sign in every sum is positive, which `DeviceStore` relies on.
SIGNS = np.random.default_rng(0).choice(np.array([-1, 1], np.float32), (SKETCH_SIZE, VALUES_PER_SKETCH_SUM))
SIGNS[:, 0] = 1


def count_sketch(rows: Vector) -> Vector:
    """Return the count sketch (Charikar et al. 2002) of each block: float32[n, BLOCK] -> float32[n, SKETCH_SIZE].

    The squared distance between two sketches is an unbiased estimate of the squared distance between their blocks.
    """
    return np.asarray(np.einsum("nsv,sv->ns", rows.reshape(-1, SKETCH_SIZE, VALUES_PER_SKETCH_SUM), SIGNS))


class DeviceModel(Protocol):
    """A model whose parameters stay in the user's tensors, on the training device."""

    blocks: int
    trained_blocks: int  # the remaining blocks hold buffers
    resolution: float  # the machine epsilon of the model's least precise dtype
    is_bfloat16: bool  # every tensor is bfloat16
    has_second_moments: bool  # the optimizer is Adam or AdamW

    def begin(self, seed: int) -> None:
        """Prepare the model for averaging with peers. `seed` seeds the stochastic rounding."""

    def check(self) -> None:
        """Look up the model's tensors again after a step. Raises SpecError if the user has replaced them."""

    def wait(self) -> None:
        """Wait for the training loop's queued device work, so that its time is not counted as a cost of averaging."""

    def sketch(self, first: int, end: int, with_squares: bool = False) -> Vector:
        """Compute `count_sketch` on the device for the blocks in [first, end), with one blocking transfer.

        If `with_squares` is true, an extra column holds the sum of each block's second moments.
        """

    def read(self, values: Sequence[Blocks], squares: Sequence[Blocks] = ()) -> list[Vector]:
        """Copy blocks to the CPU, all in one blocking transfer.

        Args:
            values: Arrays of block indices, for which the model's parameters are read.
            squares: Arrays of block indices, for which Adam's second moments are read. Moments that do not exist yet
                are read as 0.

        Returns:
            A float32[n, BLOCK] for each index array, in this order. The caller may change them.
        """

    def add(self, blocks: Blocks, change: Vector) -> None:
        """Add float32[n, BLOCK] to the model, without waiting for the device.

        16-bit dtypes are rounded stochastically, and float64 tensors keep their full precision. Running variances are
        corrected for the change in their running means, as in running_variances.py. The method may overwrite or keep
        `change`: the caller does not use it afterwards.
        """

    def add_to_squares(self, blocks: Blocks, change: Vector) -> None:
        """Add `change` to Adam's second moments, keeping them above the lower bound of second_moments.py."""

    def write(self, blocks: Blocks, values: Vector) -> None:
        """Overwrite blocks with float32[n, BLOCK], clipping running variances at 0. May wait for the device.

        A float64 parameter is left unchanged if it already equals the new value when rounded to float32.
        """
