"""A parameter store backed by one NumPy vector: the built-in trainer's parameters, or a copy of a user's model.

A *survey* measures the drift of many blocks, so that the node can choose which blocks to offer to a peer.

All blocks are always in memory, so `open` costs nothing. The store also keeps `ref`, the value of each parameter after
its last exchange, which takes 4 bytes per parameter.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Codec, Coder, Vector
from gossip.codec.offer import MODEL_BLOCKS_MAX
from gossip.codec.projections import Tensor
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.segments import SEGMENT, TRAINED
from gossip.rule import Layout
from gossip.rule.low_rank import LOW_RANK_PARAMETERS_MAX
from gossip.swarm.mixing.frozen import Frozen
from gossip.swarm.mixing.pipeline import Copy
from gossip.swarm.mixing.running_variances import RunningVariances
from gossip.swarm.mixing.second_moments import SecondMoments
from gossip.swarm.mixing.store import Estimate, Moments, ParameterStore, is_finite

# The largest number of blocks whose drift is measured before one offer: 4 million parameters, which takes about 2 ms.
# The other blocks keep their last measured drift, because measuring 125 million parameters would take as long as a
# training step.
SURVEYED_MAX = 16_384


class OptimizerState(Protocol):
    """The part of an optimizer's state that exchanges and downloads need. Its arrays have the same size as x."""

    @property
    def arrays(self) -> dict[str, Vector]: ...
    @property
    def momentum(self) -> Vector | None:
        """The momentum buffer, which joining nodes download with the model; None if the optimizer has none."""

    @property
    def has_second_moments(self) -> bool: ...
    @property
    def second_moments(self) -> SecondMoments | None:
        """Adam's second moments, or None before the first step. Exchanges may average them; downloads omit them."""

    def on_model_loaded(self) -> None:
        """Reset the state that downloads omit, after part of x was loaded from another node."""


class ExternalOptimizerState:
    """The `OptimizerState` of an external optimizer. Holds only the moments that exchanges may average.

    `squares` holds Adam's second moments.
    """

    def __init__(self, momentum: Vector | None = None, squares: Vector | None = None) -> None:
        self.momentum = momentum
        self.has_second_moments = squares is not None
        self.second_moments = None if squares is None else SecondMoments(squares)
        self.arrays: dict[str, Vector] = {} if momentum is None else {"momentum": momentum}

    def on_model_loaded(self) -> None:
        """Do nothing: an external optimizer keeps its state."""


class ArrayStore(ParameterStore):
    """Holds the whole model in CPU memory. The trainer may change the parameter vector x in place between calls."""

    def __init__(
        self,
        x: Vector,
        optimizer: OptimizerState | None = None,
        frozen: Frozen | None = None,
        *,
        shares_momentum: bool = True,
        running_variances: Sequence[tuple[slice, slice]] = (),
        tensors: Sequence[Tensor] = (),
        buffers: Sequence[slice] = (),
    ) -> None:
        """Wrap a vector, without copying it.

        Args:
            x: float32[n * BLOCK], padded with zeros. It is changed in place, and never replaced.
            optimizer: The state of the optimizer that trains x.
            frozen: Parameters that exchanges must not change.
            shares_momentum: Whether exchanges may average the optimizer's momentum, if it has any.
            running_variances: The spans of x that hold the means and the variances of each batch normalisation.
            tensors: The model's arrays, for low-rank averaging. Without them only blocks are exchanged.
            buffers: The spans of x that hold other values that no optimizer trains.

        Raises:
            InvariantError: If x is not of that form, or too large.
        """
        if x.dtype != np.float32 or x.ndim != 1 or x.size % BLOCK or not 0 < x.size <= MODEL_BLOCKS_MAX * BLOCK:
            raise InvariantError(f"a store of {x.dtype}{x.shape}: expected float32[n * {BLOCK}]")
        self.x = x
        self.ref = x.copy()
        self.blocks = x.size // BLOCK
        self.frozen = frozen = frozen or Frozen(np.array([(0, x.size, TRAINED)], SEGMENT), x.size)
        self.exchanged = frozen.exchanged  # the number of values in blocks that are not entirely frozen
        self.frozen_blocks = frozen.blocks
        self.variances = RunningVariances(running_variances)
        self.statistics = [span for mean_and_variance in running_variances for span in mean_and_variance]
        self._optimizer = optimizer = optimizer or ExternalOptimizerState()
        self.shares_momentum = shares_momentum and optimizer.momentum is not None
        self.has_second_moments = optimizer.has_second_moments
        low_rank_tensors = [
            tensor
            for tensor in (tensors if x.size <= LOW_RANK_PARAMETERS_MAX else ())
            if not any(span.start <= tensor.start < span.stop for span in frozen.spans)
        ]
        self.layout = Layout(
            self.blocks,
            [*self.statistics, *buffers, *frozen.spans],
            tensors=low_rank_tensors,
            exchanged=frozen.exchanged // BLOCK,
            is_adam=self.has_second_moments,
        )
        # For each block, the sum of Adam's second moments, or else of the squared momentum.
        self.gradient_squares = np.zeros(self.blocks, np.float32)
        self._all_blocks = np.arange(self.blocks, dtype=np.int32)
        self._next_survey_block = 0  # index of the block at which the next survey starts

    def coder(self, codec: Codec, seed: int) -> Coder:
        return codec.coder(self.ref, seed)

    def survey(self, coder: Coder, drift: Vector, offered: int, estimate: Estimate | None = None) -> slice:
        """Measure the drift of the next SURVEYED_MAX blocks, or of all blocks if the coder needs a full survey.

        That is cheap, so neither `offered` nor `estimate` is needed here.

        Returns the span of the whole model, because an offer may choose any block.
        """
        blocks = self._all_blocks
        if not coder.needs_survey:
            blocks = blocks[self._next_survey_block : self._next_survey_block + SURVEYED_MAX]
        coder.measure(self.x, drift, blocks)
        span = slice(blocks[0], blocks[-1] + 1)
        if (moments := self._optimizer.second_moments) is not None:
            self.gradient_squares[span] = np.einsum("ij->i", moments.squares.reshape(-1, BLOCK)[span])
        elif self.momentum is not None:
            rows = self.momentum.reshape(-1, BLOCK)[span]
            self.gradient_squares[span] = np.einsum("ij,ij->i", rows, rows)
        self._next_survey_block = (self._next_survey_block + blocks.size) % self.blocks
        if not self._next_survey_block:
            coder.on_surveyed()
        return slice(0, self.blocks)

    @contextmanager
    def open(
        self, blocks: Blocks, with_moments: bool, copy: Copy | None = None, keeps_copy: bool = False
    ) -> Iterator[Moments]:
        with self.frozen.preserving_values(self.x, self.ref):
            yield self.moments if with_moments else None

    def load(self, blocks: Blocks, values: Vector, momentum: Vector | None) -> None:
        if blocks[0] == 0:
            self._optimizer.on_model_loaded()
        span = slice(int(blocks[0]) * BLOCK, (int(blocks[-1]) + 1) * BLOCK)
        self.x[span] = self.ref[span] = values.ravel()
        if (own_momentum := self.momentum) is not None:
            own_momentum[span] = 0.0 if momentum is None else momentum.ravel()
        self._next_survey_block = 0

    def is_finite(self) -> bool:
        return is_finite(self.x)

    @property
    def momentum(self) -> Vector | None:
        return self._optimizer.momentum

    @property
    def moments(self) -> Moments:
        return self._optimizer.momentum if self.shares_momentum else self._optimizer.second_moments

    def arrays(self) -> dict[str, NDArray[Any]]:
        return {"x": self.x, **self._optimizer.arrays, "ref": self.ref}

    def reset_optimizer(self, blocks: Sequence[int]) -> None:
        for array in self._optimizer.arrays.values():
            array.reshape(-1, BLOCK)[list(blocks)] = 0.0

    def revert(self) -> None:
        np.copyto(self.x, self.ref)
        if (momentum := self.momentum) is not None:
            momentum[:] = 0.0
