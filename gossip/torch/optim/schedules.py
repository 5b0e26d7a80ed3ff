"""Advances PyTorch's learning rate schedulers, which count a member's own steps, to the swarm's progress."""

import warnings
from collections.abc import Iterable, Iterator
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gossip.torch.optim.scaled_rate import set_rate


def advance_schedule(schedule: Any, progress: float, steps: int) -> None:
    """Advance a schedule of length `steps` to the swarm's progress, if it is behind.

    The trainer keeps stepping the schedule too. So its counter is held one step before the end, beyond which some
    schedules raise an error and others rise again.
    """
    if (schedule := unwrap_schedule(schedule)) is None:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns if the optimizer has not stepped yet, as in a late joiner
        while schedule_position(schedule) < int(progress * steps + 1e-6):
            schedule.step()
    if (excess := schedule_position(schedule) - max(0, steps - 1)) > 0:
        for scheduler in schedule_parts(schedule):
            scheduler.last_epoch -= excess


def unwrap_schedule(schedule: Any) -> Any:
    """Return the schedule without Accelerate's wrappers, or None if it does not count steps."""
    while hasattr(schedule, "scheduler"):
        schedule = schedule.scheduler
    counts_steps = isinstance(schedule, LRScheduler) and not isinstance(schedule, ReduceLROnPlateau)
    return schedule if counts_steps and schedule_position(schedule) >= 0 else None


def schedule_position(schedule: Any) -> int:
    """Return how often a schedule was stepped, or -1 if it has no counter."""
    return next((scheduler.last_epoch for scheduler in schedule_parts(schedule)), -1)


def schedule_parts(schedule: Any) -> Iterator[Any]:
    """Yield the schedule and its nested schedules, if they have a `last_epoch`. A ChainedScheduler has none."""
    if hasattr(schedule, "last_epoch"):
        yield schedule
    for scheduler in getattr(schedule, "_schedulers", ()):
        yield from schedule_parts(scheduler)


class Rewind:
    """Undoes a loop's own steps of its schedules, for a member that makes more steps than they were made for."""

    def __init__(self) -> None:
        self._counters: list[tuple[Any, dict[str, int]]] = []
        self._rates: list[tuple[dict[str, Any], Any]] = []  # each parameter group with its rate

    def save(self, schedules: Iterable[Any]) -> None:
        schedulers = list(filter(None, map(unwrap_schedule, schedules)))
        parts = [part for scheduler in schedulers for part in schedule_parts(scheduler)]
        self._counters = [(part, {name: n for name, n in vars(part).items() if type(n) is int}) for part in parts]
        # `* 1` copies a learning rate that is a tensor.
        self._rates = [(group, group["lr"] * 1) for each in schedulers for group in each.optimizer.param_groups]
        for scheduler in schedulers:  # trainers log `_last_lr`
            scheduler._last_lr = [group["lr"] * 1 for group in scheduler.optimizer.param_groups]

    def restore(self) -> None:
        """Return to the saved counters and rates, if a schedule was stepped since."""
        if any(part.last_epoch != counters["last_epoch"] for part, counters in self._counters):
            for part, counters in self._counters:
                vars(part).update(counters)
            for group, rate in self._rates:
                set_rate(group, rate)
