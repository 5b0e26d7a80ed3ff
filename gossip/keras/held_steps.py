"""Holds the steps that loop/sync/gradient_pairs.py asks for, and recovers their gradients as arrays/gradients.py does.

All of it happens between two calls of the training function, so the compiled step stays as it is.

A rate of 0 holds Adam, whose first moments still take in the gradient. SGD keeps its rate inside its momentum, and
other optimizers show their gradient only in their step. So these make the step in full, and get their weights back.
"""

from collections.abc import Callable
from typing import Any

import keras

from gossip.arrays.gradients import GradientRecovery, Source
from gossip.keras.variables import ModelVariables, Variables
from gossip.loop.sync.gradient_pairs import GradientPairs

SEVERAL_STEPS_NOTICE = (
    "with steps_per_execution above 1, gossip cannot measure how much further members help, so this member assumes "
    "that they do not shorten the run. Compile the model with steps_per_execution=1"
)


class HeldSteps:
    """Supplies a model's `GradientPairs`, unless one call makes several steps, which hides all but their sum."""

    def __init__(self, variables: ModelVariables, steps_per_execution: int, notify: Callable[[str], None]) -> None:
        source, sampled = _find_source(variables)
        self._gradients = GradientRecovery(source) if steps_per_execution == 1 else None
        self._backend = variables.backend
        self._sampled = sampled.variables[: sampled.trained]
        weights = variables.weights
        self._restored = [] if variables.firsts else weights.variables[: weights.trained]
        self._copies: list[tuple[Any, Any]] = []  # the variables and their values, during a held step
        self._notify: Callable[[str], None] | None = notify  # None once it was used

    def before_step(self, pairs: GradientPairs, factor: float) -> float:
        """Prepare a step, and return the factor on its rate. `factor` is that of a step that is not held."""
        if (gradients := self._gradients) is None:
            if pairs.is_needed and self._notify is not None:
                self._notify(SEVERAL_STEPS_NOTICE)
                self._notify = None
            return factor
        if gradients.wants_step(pairs):
            gradients.before_step(self._backend.start_sampling(self._sampled))
        if not (pairs.is_held and gradients.is_watching):  # a step that only accumulates needs no holding
            return factor
        self._copies = [(variable, self._backend.copy(variable)) for variable in self._restored]
        return factor if self._copies else 0.0

    def after_step(self, pairs: GradientPairs) -> None:
        """Report a step before it is counted, and undo it if it is held."""
        if (gradients := self._gradients) is not None:
            gradients.after_step(pairs, self._backend.start_sampling(self._sampled) if gradients.is_watching else None)
        while self._copies:
            self._backend.write(*self._copies.pop())


def _find_source(variables: ModelVariables) -> tuple[Source, Variables]:
    """Return what shows the gradients best. A model's several optimizers may differ in their coefficients."""
    optimizer = variables.optimizers[0] if len(variables.optimizers) == 1 else None
    is_sgd = isinstance(optimizer, keras.optimizers.SGD)
    if variables.firsts is not None:
        return Source(True, True, _number(optimizer, "beta_1")), variables.firsts
    coefficient = _number(optimizer, "momentum") if is_sgd else None
    if variables.momentum is not None:
        return Source(True, not is_sgd, coefficient), variables.momentum
    return Source(coefficient=coefficient), variables.weights


def _number(optimizer: Any, name: str) -> float | None:
    value = getattr(optimizer, name, None)
    return float(value) if isinstance(value, int | float) else None
