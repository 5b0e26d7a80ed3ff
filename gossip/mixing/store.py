"""Where a replica finds the model's values. A store holds them, and decides nothing about exchanges.

    ArrayStore     the whole model as a NumPy vector, which its trainer changes in place
    DeviceStore    a large model that stays in its owner's tensors; the blocks of one message are fetched at a time

Both present the blocks that are open as rows of two float32 vectors, so the same kernels work on either.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Codec, Coder, Mask, Vector
from gossip.mixing.running_variances import RunningVariances
from gossip.mixing.second_moments import SecondMoments
from gossip.mixing.update import Update
from gossip.rule import Layout

Moments = NDArray[np.float32] | SecondMoments | None  # what exchanges average beside the model, in the rows of x


class ParameterStore(ABC):
    """One member's model, in blocks of 256 values. One thread at a time may call it."""

    blocks: int  # of the model
    exchanged: int  # values in the blocks that are not frozen
    frozen_blocks: Mask  # bool[blocks]: never offered
    x: Vector  # the values of the blocks that are open, and perhaps of others
    ref: Vector  # like x; |x - ref| in a block is how far it has moved since it was last mixed
    variances: RunningVariances  # those that the replica has to widen in x
    statistics: Sequence[slice]  # where the model has running statistics, which the defence does not judge
    layout: Layout  # of `rule_values`
    shares_momentum: bool  # exchanges may average the optimizer's momentum
    has_second_moments: bool  # or else Adam's second moments, once there are some
    gradient_squares: Vector  # float32[blocks], their sum, or that of the squared momentum, at the last survey

    @abstractmethod
    def coder(self, codec: Codec, seed: int) -> Coder:
        """Make the coder that works on this store's `x` and `ref`. Called once."""

    @abstractmethod
    def survey(self, coder: Coder, drift: Vector, offered: int) -> slice:
        """Measure how far some blocks have moved, and keep the coder's ranges up to date.

        Args:
            coder: This store's.
            drift: float32[blocks], |x - ref|^2 or -1 where that is not finite. Measured blocks are overwritten.
            offered: How many blocks the next offer will hold; 0 if the coder needs a survey before an answer.

        Returns:
            The blocks among which that offer may choose.
        """

    @abstractmethod
    def open(self, blocks: Blocks, with_moments: bool) -> AbstractContextManager[Moments]:
        """Within the context `x` and `ref` hold these blocks, and changes to them are kept.

        `as` gets the moments of these blocks, if they are wanted and exchanges may average any.
        """

    def rows_of(self, blocks: Blocks) -> Blocks:
        """Where `x`, `ref` and the moments have these open blocks."""
        return blocks

    @abstractmethod
    def load(self, blocks: Blocks, values: Vector, momentum: Vector | None) -> None:
        """Replace consecutive blocks by another member's, float32[n, BLOCK]. Without its momentum, ours becomes 0."""

    @abstractmethod
    def is_finite(self) -> bool:
        """Whether the model is, as far as it has been read."""

    def trained(self, blocks: Blocks) -> Mask:
        """Which values of these blocks an optimizer trains: bool[n, BLOCK], or [n, 1] where blocks are of one kind."""
        return self.layout.trained(blocks)

    @property
    def rule_values(self) -> Vector:
        """What the update rule takes to be the model: flat, of `layout.blocks` blocks."""
        return self.x

    def seen_by_rule(self, update: Update, failed: Mask) -> tuple[Update, Mask]:
        """An update and its failed blocks, as far as they are in `rule_values`."""
        return update, failed

    # -- For a store that holds the whole model and its optimizer's state ----------------------------

    @property
    def momentum(self) -> Vector | None:
        """The momentum that newcomers get with the model."""
        return None

    @property
    def moments(self) -> Moments:
        """Those of the whole model, for low-rank averaging."""
        return None

    def arrays(self) -> dict[str, NDArray[Any]]:
        """What a checkpoint keeps, by name: not copies."""
        return {}

    def reset_optimizer(self, blocks: Sequence[int]) -> None:  # noqa: B027
        """These blocks were replaced by a peer's, and the optimizer's state would drive them away again."""

    def revert(self) -> None:  # noqa: B027
        """Take back the steps since each block was last mixed, and their momentum."""


def is_finite(values: Vector) -> bool:
    """Whether a flat vector is, by one dot product instead of a test of every element."""
    with np.errstate(over="ignore", invalid="ignore"):
        return math.isfinite(float(np.dot(values, values)))
