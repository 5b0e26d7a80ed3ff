"""Lets members on a slow link average where their models are heading, instead of where they are.

An optimizer with momentum goes on in the direction of its last step. Two members that have just been averaged therefore
drift apart again at once, and stay so until the block's next exchange. So both sides compare

    x + L v,    L = min(c / (1 - c), AGE_SHARE age, steps_max)

in place of x. v is the member's own last step, and c the correlation of consecutive steps, so c / (1 - c) further steps
are to be expected; none without momentum. The *age* is the number of steps since the block was last averaged. Along
steep directions, steps reverse instead of going on, so a block diverges if it is corrected by more than it moves.

Only the size of an exchange's update changes. The two sides still add opposite updates, and nothing more is sent.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.rule.layout import Blocks, Floats

AGE_SHARE = 0.6  # at 1, a transformer that is averaged every three steps ends far worse
CORRELATION_MEMORY = 16  # measurements; one held step (loop/sync/gradient_pairs.py) should not end the look-ahead


class Consecutive(NamedTuple):
    """What two consecutive intervals of steps have changed in the same sample of values, float32[n] each."""

    earlier: Floats
    later: Floats
    steps: int  # in the later interval


class OwnSteps(ABC):
    """Tells a member's own steps from what exchanges change. mixing/own_steps.py has one for each kind of model."""

    @abstractmethod
    def follow(self, x: Floats, steps: int, has_momentum: bool) -> Consecutive | None:
        """Take note of `steps` more steps, which have led to the rule's values x. Return a new measurement, if any.

        Without `has_momentum`, `last` is hardly of use, and need not be known.
        """

    @abstractmethod
    def last(self, blocks: Blocks) -> Floats | None:
        """Return v for open blocks as a new float32[n, BLOCK], which is 0 at untrained values; None if unknown."""

    @abstractmethod
    def forget(self) -> None:
        """Free the memory, and do no work until `follow` is called again."""

    def leaving_out(self, blocks: Blocks | slice) -> AbstractContextManager[None]:
        """Count no change of these blocks within the context as a step."""
        return nullcontext()


class LookAhead:
    """Decides how far one member's blocks are moved ahead. Without `own_steps`, they never are.

    Attributes:
        steps: L for a block of any age.
    """

    def __init__(self, blocks: int = 0, own_steps: OwnSteps | None = None) -> None:
        self.own_steps = own_steps
        self._averaged_at = np.zeros(blocks, np.int64)
        self.steps = 0.0
        self._followed = 0  # the steps since it last forgot
        self._product = self._square = 0.0  # moving averages, whose quotient is c

    def forget(self) -> None:
        """Look ahead again only after further steps. Call this when the model was replaced."""
        if self.own_steps is not None and self._followed:
            self.own_steps.forget()
            self._averaged_at[:] = self._followed = 0
            self.steps = self._product = self._square = 0.0

    def on_steps(self, x: Floats, steps: int, steps_max: float) -> None:
        """Measure what `steps` more steps have changed. With a `steps_max` of 0, nothing is tracked."""
        if self.own_steps is None or not steps_max:
            self.forget()
            return
        self._followed += steps
        if (changes := self.own_steps.follow(x, steps, has_momentum=self.steps >= 1)) is not None:
            self.steps = min(steps_max, changes.steps * self._expected_repeats(changes))

    def on_averaged(self, blocks: Blocks) -> None:
        if self._followed:
            self._averaged_at[blocks] = self._followed

    def leaving_out(self, blocks: Blocks | slice) -> AbstractContextManager[None]:
        """See `OwnSteps`."""
        return nullcontext() if self.own_steps is None else self.own_steps.leaving_out(blocks)

    def shift(self, blocks: Blocks, values: Floats) -> Floats | None:
        """Return L v for open blocks that hold `values`, float32[n, BLOCK] both; None if it is 0 throughout.

        It is 0 where it would exceed the block, which the loop has then replaced.
        """
        if self.own_steps is None or not self.steps or (shift := self.own_steps.last(blocks)) is None:
            return None
        ages = self._followed - self._averaged_at[blocks]
        with np.errstate(invalid="ignore", over="ignore"):
            shift *= np.minimum(self.steps, AGE_SHARE * ages).astype(np.float32)[:, None]
            shift[~(np.square(shift).sum(1) < np.square(values).sum(1))] = 0.0
        return shift

    @contextmanager
    def ahead(self, blocks: Blocks, rows: Blocks, x: Floats, *others: Floats) -> Iterator[None]:
        """Move open blocks ahead within the context, in x and in other vectors like it. What it adds remains.

        `rows` are the blocks' positions in these vectors, float32[any * BLOCK].
        """
        if not self.steps or (shift := self.shift(blocks, x.reshape(-1, BLOCK)[rows])) is None:
            yield
            return
        matrices = [vector.reshape(-1, BLOCK) for vector in (x, *others)]
        all_before = [matrix[rows] for matrix in matrices]
        for matrix, before in zip(matrices, all_before, strict=True):
            matrix[rows] = before + shift
        try:
            yield
        finally:  # in this order, a value that the context has not changed comes back exactly
            for matrix, before in zip(matrices, all_before, strict=True):
                matrix[rows] = before + difference(matrix[rows], before + shift)

    def _expected_repeats(self, changes: Consecutive) -> float:
        """Update c, and return c / (1 - c)."""
        earlier, later = changes.earlier.astype(np.float64), changes.later.astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):  # a loop reports invalid weights itself
            square = math.sqrt((earlier @ earlier) * (later @ later))
        if not math.isfinite(square):
            return 0.0
        self._product += (float(earlier @ later) - self._product) / CORRELATION_MEMORY
        self._square += (square - self._square) / CORRELATION_MEMORY
        return max(0.0, self._product) / max(self._square - self._product, 1e-300)


def difference(after: Floats, before: Floats) -> Floats:
    """Return `after - before`, which is 0 for an infinite value that has stayed as it was."""
    return np.subtract(after, before, out=np.zeros_like(after), where=after != before)
