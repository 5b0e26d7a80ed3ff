"""What streaming asks of the library that holds a model. torch/device.py implements it.

The model is one vector in blocks. Arguments and results are NumPy arrays, so they are all that crosses between the CPU
and the model's device. `blocks` are int32[n], ascending. Any thread may read; only the user's thread writes.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Mask, Vector
from gossip.codec.momentum import Momentum
from gossip.codec.offer import Offer
from gossip.mixing.update import Update


class Survey(NamedTuple):
    """Root mean squares, float32[n]: of each block's movement since it was last written, and of its values."""

    drift: Vector
    size: Vector


class DeviceModel(Protocol):
    blocks: int
    trained_blocks: int  # the rest holds buffers
    resolution: float  # the machine epsilon of its coarsest type
    is_bfloat16: bool  # all of it
    has_second_moments: bool

    def begin(self, seed: int) -> None:
        """Measure drift from now on. seed: for stochastic rounding."""

    def check(self) -> None:
        """Find the tensors again, after a step. Raises SpecError where the user has replaced them."""

    def read(self, blocks: Blocks) -> Vector:
        """A copy, float32[n, BLOCK]."""

    def write(self, blocks: Blocks, values: Vector, *, is_lasting: bool = True) -> None:
        """values: float32[n, BLOCK]. is_lasting: drift is measured from them."""

    def survey(self, blocks: Blocks) -> Survey: ...

    def encode(self, blocks: Blocks, range_codes: NDArray[np.uint8], bits: int) -> Offer:
        """As `encode` of kernels/exchange.py."""

    def decode(self, offer: Offer) -> tuple[NDArray[np.int8], Mask, Survey]:
        """Half of the way to a peer's values as levels, [n, BLOCK], and which blocks fail their check."""

    def add(self, update: Update) -> None:
        """Add in place, without bias where the type is coarse. Running variances are widened."""

    def second_moments(self, blocks: Blocks) -> Momentum:
        """As `quantise` of kernels/second_moments.py."""

    def average_second_moments(self, blocks: Blocks, given: Momentum) -> None:
        """As `SecondMoments.mix`."""
