"""The interface through which a node reads and writes its parameters while it averages them with peers.

    ArrayStore     the whole model as a NumPy vector, which its trainer changes in place
    DeviceStore    a large model that stays in the user's tensors; the blocks of each message are copied out

The caller *fetches* the blocks that it needs, and then *opens* them. Both stores then present these blocks as rows of
the float32 vectors `x` and `ref`, so the same kernels work on either store. A store only provides access: `Replica`
makes all decisions.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Codec, Coder, Mask, Vector
from gossip.rule import Layout
from gossip.swarm.mixing.pipeline import Copy
from gossip.swarm.mixing.running_variances import RunningVariances
from gossip.swarm.mixing.second_moments import SecondMoments
from gossip.swarm.mixing.update import Update

Moments = NDArray[np.float32] | SecondMoments | None  # optimizer state that exchanges average; laid out like x
Estimate = Callable[[slice], Vector]  # returns a stand-in for the drift of some blocks


class ParameterStore(ABC):
    """One member's model, in blocks of 256 values. One thread at a time may call it."""

    is_streamed = False  # whether `fetch` returns copies, for which the caller has to wait
    run_blocks = 1  # how many consecutive blocks should preferably be exchanged together
    blocks: int  # number of blocks in the model
    exchanged: int  # number of values in the blocks that are not frozen
    frozen_blocks: Mask  # bool[blocks]: the blocks that are not trained, and so are never sent in an offer
    x: Vector  # the current values of the open blocks; it may hold other blocks too
    ref: Vector  # reference values, laid out like x, such that |x - ref| in a block is the block's drift
    variances: RunningVariances  # the running variances in x that the replica has to correct
    # The spans that hold running statistics. The checks for harmful updates skip them.
    statistics: Sequence[slice]
    layout: Layout  # the layout of the vector `rule_values`
    shares_momentum: bool  # whether exchanges may average the optimizer's momentum
    has_second_moments: bool  # whether exchanges may average Adam's second moments instead, after the first step
    # float32[blocks]: each block's sum of second moments or of squared momentum, as of the last call of `survey`
    gradient_squares: Vector

    @abstractmethod
    def coder(self, codec: Codec, seed: int) -> Coder:
        """Create the coder, which encodes and decodes exchanges on this store's `x` and `ref`. Called once."""

    @abstractmethod
    def survey(self, coder: Coder, drift: Vector, offered: int, estimate: Estimate | None = None) -> slice:
        """Measure the drift of some blocks, and update the coder's quantisation ranges.

        Args:
            coder: The coder that `coder()` returned.
            drift: float32[blocks], |x - ref|^2 or -1 if that is not finite. Measured blocks are overwritten.
            offered: How many blocks the next offer will hold; 0 if the call prepares an answer to a peer's offer.
            estimate: Given if bytes are so plentiful that a store need not pay for measurements.

        Returns:
            The range of blocks from which the next offer's blocks may be chosen.
        """

    def fetch(self, blocks: Blocks, with_moments: bool) -> Copy | None:
        """Request a copy of these blocks for `open`, or return None if they are at hand."""
        return None

    def release(self, copy: Copy | None) -> None:  # noqa: B027
        """Give back a copy that will not be opened again."""

    @abstractmethod
    def open(
        self, blocks: Blocks, with_moments: bool, copy: Copy | None = None, keeps_copy: bool = False
    ) -> AbstractContextManager[Moments]:
        """Return a context in which `x` and `ref` hold these blocks. Changes to them reach the model after its exit.

        Args:
            blocks: The blocks to open.
            with_moments: Whether the context should yield their moments, if exchanges may average any, instead of None.
            copy: From `fetch`, and complete. It may hold further blocks.
            keeps_copy: Whether the copy will be opened again. Changes to x then count only if passed to `submit`.
        """

    def submit(self, blocks: Blocks, change: Vector) -> None:  # noqa: B027
        """Pass on a change, float32[n, BLOCK], that was made to x while a copy was open with `keeps_copy`."""

    def rows_of(self, blocks: Blocks) -> Blocks:
        """Return the row indices of these open blocks in `x`, `ref` and the moments."""
        return blocks

    @abstractmethod
    def load(self, blocks: Blocks, values: Vector, momentum: Vector | None) -> None:
        """Overwrite consecutive blocks with downloaded values, float32[n, BLOCK]. A `momentum` of None means zeros."""

    @abstractmethod
    def is_finite(self) -> bool:
        """Return whether the part of the model that the store has read is finite."""

    def clear_untrained(self, blocks: Blocks, change: Vector) -> None:
        """Set `change`, float32[n, BLOCK], to 0 at the values of these blocks that no optimizer trains."""
        self.layout.clear_untrained(blocks, change)

    @property
    def rule_values(self) -> Vector:
        """The flat vector that is passed to the update rule: the model or a sample of it, in `layout.blocks` blocks."""
        return self.x

    def restrict_to_rule_sample(self, update: Update, failed: Mask) -> tuple[Update, Mask]:
        """Restrict an update and its mask of failed blocks to the blocks in `rule_values`."""
        return update, failed

    # -- For a store that holds the whole model and its optimizer's state ----------------------------

    @property
    def momentum(self) -> Vector | None:
        """The momentum buffer, which joining nodes download with the model."""
        return None

    @property
    def moments(self) -> Moments:
        """The optimizer's moments for the whole model, which low-rank averaging needs."""
        return None

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the arrays for a checkpoint by name, without copying them."""
        return {}

    def reset_optimizer(self, blocks: Sequence[int]) -> None:  # noqa: B027
        """Reset the optimizer state of blocks that had diverged and were replaced with a peer's values.

        The old state would make them diverge again.
        """

    def revert(self) -> None:  # noqa: B027
        """Reset each block to its value after its last exchange, and zero the momentum."""


def is_finite(values: Vector) -> bool:
    """Return whether a flat vector is finite, using one dot product instead of testing every element."""
    with np.errstate(over="ignore", invalid="ignore"):
        return math.isfinite(float(np.dot(values, values)))
