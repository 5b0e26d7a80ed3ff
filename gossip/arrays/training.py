"""Follows a user's parameters and optimizer from step to step, in the same way for a live and a simulated member."""

from typing import Any

import numpy as np

from gossip.arrays.gradients import GradientRecovery, Source, sample_arrays
from gossip.arrays.leaves import Leaves
from gossip.arrays.moments import OptimizerState
from gossip.arrays.schedules import Schedules
from gossip.loop.sync.gradient_pairs import GradientPairs, Sample

SETTLED_BATCHES = 1000  # after so many, the bias correction of Equinox's BatchNorm no longer depends on the count


class Training:
    """The parameters and the optimizer's state. The arguments are those of `Leaves`."""

    def __init__(self, params: Any, state: Any = None, *, is_plain: bool = False) -> None:
        self.leaves = leaves = Leaves(params, state, is_plain=is_plain)
        self.optimizer = OptimizerState(leaves)
        self.schedules = Schedules(leaves)
        # With gradient accumulation most steps are empty, and a factor that was collected for one would be lost.
        leaves.collects_factors = not self.optimizer.has_field("mini_step")
        self._batch_counters = [n for n in leaves.batch_counters.values() if np.max(leaves.all[n]) < SETTLED_BATCHES]
        self._given: list[Any] = []
        self._momentum = self.optimizer.firsts or self.optimizer.momentum
        is_adam = self.optimizer.firsts is not None
        self._gradients = GradientRecovery(Source(bool(self._momentum), is_adam, self.optimizer.momentum_coefficient))

    def watch_step(self, pairs: GradientPairs) -> None:
        """Sample what the coming step begins with, if `pairs` needs that. Call it once all updates are applied."""
        if self._gradients.wants_step(pairs):
            self._gradients.before_step(self._sample(self.leaves.all))

    def report_step(self, pairs: GradientPairs) -> None:
        """Tell `pairs` about the step that `take` has adopted, before that step is counted."""
        gradients = self._gradients
        gradients.after_step(pairs, self._sample(self._given) if gradients.is_watching else None)
        self.leaves.collects_factors &= gradients.cycle.length <= 1

    def _sample(self, leaves: list[Any]) -> Sample:
        return sample_arrays(self._momentum.arrays() if self._momentum else self.leaves.trained_of(leaves))

    def take(self, params: Any, state: Any) -> None:
        """Adopt the result of a step. Raises SpecError if it is not like the last one."""
        self._given = self.leaves.take(params, state)
        self.optimizer.fetch()

    def end_step(self, factor: float, swarm_steps: int) -> None:
        """Apply the peers' updates, and prepare to scale the next step by `factor`."""
        self.optimizer.store()
        self.schedules.on_step(swarm_steps)
        self.leaves.end_step(self._given, factor)

    def on_state_replaced(self) -> None:
        """Adopt a saved state that has been put among the leaves, before the first step is counted."""
        self.optimizer.restart()
        self.schedules.restart()

    def set_batch_counters(self, batches: int) -> None:
        """Tell Equinox's BatchNorm how many batches its running statistics have seen, if they came from peers."""
        for number in self._batch_counters:
            self.leaves.all[number] = self.leaves.all[number] * 0 + batches
