"""Finds the schedulers that a loop has not passed to gossip, and advances them with the swarm.

Such a scheduler may be stepped after each step, each epoch, or only in a part of the run. So it is
advanced only while the loop is seen to step it regularly, and by as much as the loop has skipped.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gossip.torch.instances import instances
from gossip.torch.optim.optimizers import unwrap_optimizers
from gossip.torch.optim.schedules import advance_schedule, schedule_position, unwrap_schedule


def find_schedulers(optimizers: Sequence[Optimizer]) -> list[Any]:
    """Return the PyTorch schedulers of these optimizers that count, without those inside other schedulers."""
    if not any("initial_lr" in group for optimizer in optimizers for group in optimizer.param_groups):
        return []
    found = [
        scheduler
        for scheduler in instances(LRScheduler)
        if hasattr(scheduler, "optimizer")
        and unwrap_schedule(scheduler) is scheduler
        and unwrap_optimizers(scheduler.optimizer)[0] in optimizers
    ]
    inner = {id(part) for scheduler in found for part in getattr(scheduler, "_schedulers", ())}
    return [scheduler for scheduler in found if id(scheduler) not in inner]


class Pace:
    """Watches a scheduler at the ticks of one clock, which are a loop's steps or its epochs.

    Args:
        scheduler: A PyTorch scheduler.
        confirmations: How often the loop must have stepped it at the same interval, before it is advanced.
        interval_max: The most ticks between two of its steps.
    """

    def __init__(self, scheduler: Any, confirmations: int, interval_max: float = 1) -> None:
        self._scheduler = scheduler
        self._confirmations = confirmations
        self._interval_max = interval_max
        self._position = schedule_position(scheduler)
        self._ticks = self._interval = self._streak = self._moves = 0
        self._offset = 0  # the intervals of the run in which the loop has not stepped it

    @property
    def is_regular(self) -> bool:
        return self._streak >= self._confirmations

    def restart(self) -> None:
        """Take the scheduler's position as that of the first tick."""
        self._position = schedule_position(self._scheduler)

    def observe(self, tick: float) -> bool:
        """Count a tick, at which the swarm has made `tick`. Return whether the scheduler is due to be advanced."""
        self._ticks += 1
        before, self._position = self._position, schedule_position(self._scheduler)
        if self._position == before:
            self._streak = self._streak if self._ticks < self._interval else 0
            return False
        interval, self._ticks = self._ticks, 0
        self._moves += 1
        if self._position != before + 1 or interval > self._interval_max:
            self._streak = 0
        elif self._streak and interval == self._interval:
            self._streak += 1
        else:
            self._streak = 1
            self._offset = 0 if self._moves == 1 else max(0, int(tick / interval) - self._position)
        self._interval = interval
        return self.is_regular

    def advance(self, tick: float, length: int) -> None:
        """Advance the scheduler to the swarm's `tick`, of `length` in all."""
        if (steps := round(length / self._interval) - self._offset) > 0:
            advance_schedule(self._scheduler, min(1.0, (tick / self._interval - self._offset) / steps), steps)
        self._position = schedule_position(self._scheduler)


class FoundSchedules:
    """The schedulers that a loop has not passed.

    Args:
        schedulers: The result of `find_schedulers`.
        may_count_epochs: Whether the loop makes whole epochs of its own, which gossip knows only by their steps.
        before_advancing: Called before a scheduler is advanced.
    """

    def __init__(
        self, schedulers: Sequence[Any], may_count_epochs: bool, before_advancing: Callable[[], None] = lambda: None
    ) -> None:
        self._schedulers = schedulers
        self._before_advancing = before_advancing
        self._by_steps = [Pace(each, 2, math.inf if may_count_epochs else 1) for each in schedulers]
        self._by_epochs: list[Pace] = []
        self._steps = 0

    @property
    def are_followed(self) -> bool:
        """Whether a scheduler is advanced whenever the loop falls behind."""
        return any(pace.is_regular for pace in (*self._by_steps, *self._by_epochs))

    def on_step(self, steps_done: float, planned_steps: int, is_behind: bool) -> None:
        """Call this after each optimizer step, before the loop steps its schedulers. `steps_done` is the swarm's."""
        self._steps += 1
        if self._steps == 1:
            for pace in self._by_steps:
                pace.restart()
            return
        self._advance(self._by_steps, steps_done - 1, planned_steps, is_behind)

    def on_epoch(self, epochs_done: int, epochs: int, is_behind: bool) -> None:
        """Call this when an epoch begins."""
        if self._by_epochs:
            pairs = zip(self._by_epochs, self._by_steps, strict=True)
            self._advance([pace for pace, other in pairs if not other.is_regular], epochs_done, epochs, is_behind)
        else:
            self._by_epochs = [Pace(scheduler, 1) for scheduler in self._schedulers]

    def _advance(self, paces: Sequence[Pace], tick: float, length: int, is_behind: bool) -> None:
        for pace in [pace for pace in paces if pace.observe(tick) and is_behind]:
            self._before_advancing()
            pace.advance(tick, length)
