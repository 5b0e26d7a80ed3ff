"""Lets optax's schedules count the steps of the whole swarm, so that they reach their ends together with the run."""

import numpy as np

from gossip.arrays.leaves import Leaves

SCHEDULE_STATES = ("ScaleByScheduleState", "WrappedScheduleState", "InjectHyperparamsState")


class Schedules:
    """Adds the other members' steps to the count of each schedule. Adam's own count stays as it is.

    A count need not rise by 1 in each step: with gradient accumulation, it rises more slowly. So its *pace* is
    measured, at steps 1, 2, 4, 8 and so on, because reading a count waits for the device.
    """

    def __init__(self, leaves: Leaves) -> None:
        self._leaves = leaves
        self._first_counts = {
            number: self._count(number)
            for number, ancestors in enumerate(leaves.ancestry)
            if any(type(parent.node).__name__ in SCHEDULE_STATES and parent.key == "count" for parent in ancestors)
        }
        self._paces = dict.fromkeys(self._first_counts, 0.0)
        self._added = dict.fromkeys(self._first_counts, 0)
        self._steps = 0
        self._others_steps = 0  # since `begin`
        self._earlier_steps = 0

    def begin(self, swarm_steps: int) -> None:
        """Record how many steps the swarm has made before this member's first."""
        self._earlier_steps = swarm_steps

    def restart(self) -> None:
        """Begin at the counts that the leaves hold now."""
        self._first_counts = {number: self._count(number) for number in self._first_counts}

    def on_step(self, swarm_steps: int) -> None:
        self._steps += 1
        self._others_steps = max(self._others_steps, swarm_steps - self._earlier_steps - self._steps)
        for number, first_count in self._first_counts.items():
            if self._steps.bit_count() == 1:
                self._paces[number] = max(0, self._count(number) - first_count - self._added[number]) / self._steps
            pace = self._paces[number]
            missed = max(0.0, pace * self._earlier_steps - first_count)  # a restored count covers earlier steps
            if change := round(missed + pace * self._others_steps) - self._added[number]:
                self._leaves.all[number] = self._leaves.all[number] + change
                self._added[number] += change

    def _count(self, number: int) -> int:
        return int(np.max(np.asarray(self._leaves.all[number])))
