"""Finds Adam's second moments in an optimizer's state, so that members can average them. The rest stays local."""

from __future__ import annotations

from typing import Any

import numpy as np

from gossip.arrays.leaves import Leaves
from gossip.arrays.trees import flatten
from gossip.errors import SpecError

# The names of the first and second moments in optax, in Kingma & Ba 2015, and in PyTorch.
MOMENT_NAMES = (("mu", "nu"), ("m", "v"), ("exp_avg", "exp_avg_sq"))
# With the usual betas, Adam's second moment is at least this times the square of the first. A stale update could lower
# it further, and cause a huge step.
LOWER_BOUND_FACTOR = 0.019


class AdamState:
    """An optimizer's state.

    Attributes:
        squares: Its second moments, with the layout of the trained parameters; None if it has none for each of them.
    """

    def __init__(self, state: Any, params: Leaves) -> None:
        self._names, self._all, self._rebuild = flatten(state)
        self._firsts: list[int] = []
        self._seconds: list[int] = []
        self._given: list[Any] = []
        for pair in MOMENT_NAMES:
            firsts, seconds = ([n for n, name in enumerate(self._names) if word in name.split("/")] for word in pair)
            shapes = [[np.shape(self._all[number]) for number in numbers] for numbers in (firsts, seconds)]
            if shapes[0] == shapes[1] == params.shapes[: params.trained]:
                self._firsts, self._seconds = firsts, seconds
        self.squares = Leaves([self._all[number] for number in self._seconds]) if self._seconds else None

    def take(self, state: Any) -> None:
        """Adopt the state after a step. Raises SpecError if its structure has changed."""
        names, leaves, rebuild = flatten(state)
        if names != self._names:
            raise SpecError(
                "the optimizer's state has another structure than in join(); pass it to both, or to neither"
            )
        if self.squares is not None:
            self._given = self.squares.take([leaves[number] for number in self._seconds])
        self._all, self._rebuild = leaves, rebuild

    def result_of_step(self) -> Any:
        """Return the state with the peers' updates."""
        if (squares := self.squares) is not None and self._given:
            for index in squares.edited:
                first = np.asarray(self._all[self._firsts[index]]).reshape(-1)
                bound = np.square(first, dtype=np.float32)
                bound *= LOWER_BOUND_FACTOR
                np.maximum(squares.edit(index), bound, out=squares.edit(index), casting="unsafe")
            for number, leaf in zip(self._seconds, squares.result_of_step(self._given, 1.0), strict=True):
                self._all[number] = leaf
        return self._rebuild(iter(self._all))
