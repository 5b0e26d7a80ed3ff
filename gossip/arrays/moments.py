"""Finds Adam's second moments or SGD's momentum in an optimizer's state, for averaging. The rest stays local."""

from __future__ import annotations

from typing import Any

import numpy as np

from gossip.arrays.layout import FlatLeaves
from gossip.arrays.leaves import Leaves
from gossip.arrays.trees import flatten
from gossip.errors import SpecError

# The names of Adam's first and second moments in optax, in Kingma & Ba 2015, and in PyTorch.
ADAM_NAMES = (("mu", "nu"), ("m", "v"), ("exp_avg", "exp_avg_sq"))
MOMENTUM_NAMES = ("trace", "momentum", "velocity")  # the first is optax's
# With the usual betas, Adam's second moment is at least this times the square of the first. A stale update could lower
# it further, and cause a huge step.
LOWER_BOUND_FACTOR = 0.019


def bound_squares(squares: FlatLeaves, firsts: FlatLeaves) -> None:
    """Raise the edited second moments to the lower bound that the first moments imply."""
    for index in squares.edited:
        bound = np.square(firsts.read(index), dtype=np.float32)
        bound *= LOWER_BOUND_FACTOR
        np.maximum(squares.edit(index), bound, out=squares.edit(index), casting="unsafe")


class OptimizerState:
    """An optimizer's state.

    Attributes:
        squares: Its second moments, with the layout of the trained parameters; None if it has none for each of them.
        firsts: The first moments that go with them.
        momentum: Likewise its momentum, if it has no second moments.
    """

    def __init__(self, state: Any, params: Leaves) -> None:
        self._names, self._all, self._rebuild = flatten(state)
        self._given: list[Any] = []

        def find(word: str) -> list[int]:
            numbers = [number for number, name in enumerate(self._names) if word in name.split("/")]
            return numbers if [np.shape(self._all[n]) for n in numbers] == params.shapes[: params.trained] else []

        pairs = ((find(first), find(second)) for first, second in ADAM_NAMES)
        self._first_numbers, seconds = next(filter(all, pairs), ([], []))
        self._numbers = seconds or next(filter(None, map(find, MOMENTUM_NAMES)), [])  # of the averaged leaves
        self._averaged = Leaves([self._all[number] for number in self._numbers]) if self._numbers else None
        self.squares = self._averaged if seconds else None
        self.firsts = Leaves([self._all[number] for number in self._first_numbers]) if seconds else None
        self.momentum = None if seconds else self._averaged

    def take(self, state: Any) -> None:
        """Adopt the state after a step. Raises SpecError if its structure has changed."""
        names, leaves, rebuild = flatten(state)
        if names != self._names:
            raise SpecError(
                "the optimizer's state has another structure than in join(); pass it to both, or to neither"
            )
        if self._averaged is not None:
            self._given = self._averaged.take([leaves[number] for number in self._numbers])
        if self.firsts is not None:
            self.firsts.take([leaves[number] for number in self._first_numbers])
        self._all, self._rebuild = leaves, rebuild

    def result_of_step(self) -> Any:
        """Return the state with the peers' updates."""
        if self._averaged is not None and self._given:
            if self.squares is not None and self.firsts is not None:
                bound_squares(self.squares, self.firsts)
            for number, leaf in zip(self._numbers, self._averaged.result_of_step(self._given, 1.0), strict=True):
                self._all[number] = leaf
        return self._rebuild(iter(self._all))
