"""What the callbacks for Hugging Face's Trainer and for Lightning share: their swarm, and schedules that follow it."""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gossip.torch.scaled_rate import set_rate
from gossip.torch.sharding import shard_loader
from gossip.torch.swarm import Swarm


def advance_schedule(schedule: Any, progress: float, steps: int) -> None:
    """Bring a schedule of so many steps to the swarm's place in its run, if it is not as far yet.

    Its trainer goes on to step it: so it stays one step short of its end, beyond which some fail and others rise again.
    """
    if (schedule := _unwrap_schedule(schedule)) is None:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has made no step: a latecomer's has not
        while schedule_position(schedule) < int(progress * steps + 1e-6):
            schedule.step()
    if (excess := schedule_position(schedule) - max(0, steps - 1)) > 0:
        for scheduler in _schedule_parts(schedule):
            scheduler.last_epoch -= excess


def _unwrap_schedule(schedule: Any) -> Any:
    """The schedule without what Accelerate wraps it in; None unless it counts steps."""
    while hasattr(schedule, "scheduler"):
        schedule = schedule.scheduler
    counts_steps = isinstance(schedule, LRScheduler) and not isinstance(schedule, ReduceLROnPlateau)
    return schedule if counts_steps and schedule_position(schedule) >= 0 else None


def schedule_position(schedule: Any) -> int:
    """How often it was stepped; -1 if it does not count that."""
    return next((scheduler.last_epoch for scheduler in _schedule_parts(schedule)), -1)


def _schedule_parts(schedule: Any) -> Iterator[Any]:
    """The schedule and its parts, as far as they have a `last_epoch`: a ChainedScheduler itself has none."""
    if hasattr(schedule, "last_epoch"):
        yield schedule
    for scheduler in getattr(schedule, "_schedulers", ()):
        yield from _schedule_parts(scheduler)


class Membership:
    """The swarm that a trainer is in while it trains. Its methods may be called when it is in none."""

    def __init__(self) -> None:
        self.swarm: Swarm | None = None
        self._is_behind = False
        self._extended_from = math.inf  # the steps that the trainer had planned, if it was given more epochs
        self._saved_counters: list[
            tuple[Any, dict[str, int]]
        ] = []  # its schedules' counters, as `advance_schedule` has set them
        self._saved_rates: list[tuple[dict[str, Any], Any]] = []  # and their parameter groups
        self._unshard_callbacks: list[Callable[[], None]] = []
        self._mean: contextlib.ExitStack | None = None  # what gives the model its own numbers back
        self._lock = threading.Lock()  # `leave` may be called by a LoopWatch too

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy, such as that in a process which Lightning spawns, is in no swarm."""
        return Membership, ()

    def begin(self, swarm: Swarm, loaders: Iterable[Any]) -> None:
        self.swarm, self._is_behind = swarm, False
        self._extended_from, self._saved_counters, self._saved_rates = math.inf, [], []
        self.shard(loaders)

    @property
    def is_extended(self) -> bool:
        return self._extended_from < math.inf

    def extend_to_run_length(self, planned: float, is_joiner: bool, extend: Callable[[int], bool]) -> None:
        """Let a trainer with its own data train for the whole run, since the model forgets what nobody trains on.

        Spreading its few steps over the run does not help: with a tenth of the steps, its classes were not learnt.

        Args:
            planned: The trainer's steps.
            is_joiner: Another member has set the run's length.
            extend: Gives the trainer epochs for so many steps. Returns False if it may not have more.
        """
        assert self.swarm is not None
        total = self.swarm.total_steps
        if 0 < planned < total and not self.swarm.is_private and extend(total):
            self._extended_from, self._is_behind = planned, True
            print(
                f"gossip: this trainer plans {planned:,} of the swarm's {total:,} steps, so it repeats its data until "
                "the run is over; max_steps sets a limit",
                file=sys.stderr,
            )
        elif is_joiner and 2 * total < planned < math.inf:
            warnings.warn(
                f"this trainer plans {planned:,} steps on its own data, but the swarm ends after {total:,} of all "
                "members; give the first member's callback a larger steps=",
                stacklevel=2,
            )

    def has_ended(self, steps_done: int, is_last: bool) -> bool:
        """After a step: whether training is over. After the trainer's last one, waits for the end of the run."""
        assert self.swarm is not None
        is_budget_spent = steps_done >= self._extended_from and self.swarm.is_private  # Opacus was added after joining
        if (is_last or is_budget_spent) and not self.swarm.is_over:
            self.swarm.wait_for_end()
        return is_budget_spent or self.swarm.is_over

    @contextlib.contextmanager
    def advancing_schedules(self, schedules: Iterable[Any]) -> Iterator[None]:
        """Call `advance_schedule` within this. It undoes an extended trainer's own steps of schedules, which would end early."""
        if any(part.last_epoch != counters["last_epoch"] for part, counters in self._saved_counters):
            for part, counters in self._saved_counters:
                vars(part).update(counters)
            for group, rate in self._saved_rates:
                set_rate(group, rate)
        yield
        if self.is_extended:
            schedulers = list(filter(None, map(_unwrap_schedule, schedules)))
            parts = [part for scheduler in schedulers for part in _schedule_parts(scheduler)]
            self._saved_counters = [
                (part, {name: n for name, n in vars(part).items() if type(n) is int}) for part in parts
            ]
            self._saved_rates = [
                (group, group["lr"] * 1) for scheduler in schedulers for group in scheduler.optimizer.param_groups
            ]
            for scheduler in schedulers:  # what trainers log
                scheduler._last_lr = [group["lr"] * 1 for group in scheduler.optimizer.param_groups]

    def is_behind(self, steps_done: int, planned: int) -> bool:
        """Whether the swarm is or was ahead of the trainer's own steps. Until then the trainer is left to itself."""
        self._is_behind |= self.swarm is not None and self.swarm.progress * planned > steps_done + 0.5
        return self._is_behind

    def shard(self, loaders: Iterable[Any]) -> None:
        """Divide the data of these loaders among the members, instead of those before."""
        while self._unshard_callbacks:
            self._unshard_callbacks.pop()()
        if self.swarm is not None:
            self._unshard_callbacks = [shard_loader(loader, self.swarm.sampler) for loader in loaders]

    def load_mean(self) -> None:
        """The model holds the members' mean until `restore_local_model`, for what the trainer evaluates and saves meanwhile."""
        if self.swarm is not None and self._mean is None:
            self._mean = contextlib.ExitStack()
            self._mean.enter_context(self.swarm.mean())

    def restore_local_model(self) -> None:
        if self._mean is not None:
            self._mean.close()
            self._mean = None

    def discard_local_model(self) -> None:
        """The trainer has loaded another model, which stays."""
        self._mean = None

    def metrics(self) -> dict[str, float]:
        """For the trainer's loggers."""
        if self.swarm is None:
            return {}
        losses = [record["loss"] for record in self.swarm.status() if record["loss"] and record["state"] == "alive"]
        loss = {"swarm/loss": sum(losses) / len(losses)} if losses else {}
        return {"swarm/members": float(self.swarm.members), "swarm/progress": self.swarm.progress, **loss}

    def leave(self, error: type[BaseException] | None = None) -> None:
        """error: what has ended the loop, or would have the model stay as it is; else it gets the swarm's."""
        with self._lock:  # to the end: who joins again has to wait until this member has left
            self.restore_local_model()
            self.shard([])
            swarm, self.swarm = self.swarm, None
            if swarm is not None:
                swarm.__exit__(error, None, None)
