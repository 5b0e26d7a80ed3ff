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


def follow(schedule: Any, progress: float, steps: int) -> None:
    """Bring a schedule of so many steps to the swarm's place in its run, if it is not as far yet.

    Its trainer goes on to step it: so it stays one step short of its end, beyond which some fail and others rise again.
    """
    if (schedule := _counting(schedule)) is None:
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has made no step: a latecomer's has not
        while place_of(schedule) < int(progress * steps + 1e-6):
            schedule.step()
    if (excess := place_of(schedule) - max(0, steps - 1)) > 0:
        for each in _counters(schedule):
            each.last_epoch -= excess


def _counting(schedule: Any) -> Any:
    """The schedule without what Accelerate wraps it in; None unless it counts steps."""
    while hasattr(schedule, "scheduler"):
        schedule = schedule.scheduler
    counts = isinstance(schedule, LRScheduler) and not isinstance(schedule, ReduceLROnPlateau)
    return schedule if counts and place_of(schedule) >= 0 else None


def place_of(schedule: Any) -> int:
    """How often it was stepped; -1 if it does not count that."""
    return next((each.last_epoch for each in _counters(schedule)), -1)


def _counters(schedule: Any) -> Iterator[Any]:
    """The schedule and its parts, as far as they have a `last_epoch`: a ChainedScheduler itself has none."""
    if hasattr(schedule, "last_epoch"):
        yield schedule
    for each in getattr(schedule, "_schedulers", ()):
        yield from _counters(each)


class Membership:
    """The swarm that a trainer is in while it trains. Its methods may be called when it is in none."""

    def __init__(self) -> None:
        self.swarm: Swarm | None = None
        self._is_behind = False
        self._extended_from = math.inf  # the steps that the trainer had planned, if it was given more epochs
        self._places: list[tuple[Any, dict[str, int]]] = []  # its schedules' counters, as `follow` has set them
        self._rates: list[tuple[dict[str, Any], Any]] = []  # and their parameter groups
        self._undo: list[Callable[[], None]] = []
        self._mean: contextlib.ExitStack | None = None  # what gives the model its own numbers back
        self._lock = threading.Lock()  # `leave` may be called by a LoopWatch too

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy, such as that in a process which Lightning spawns, is in no swarm."""
        return Membership, ()

    def begin(self, swarm: Swarm, loaders: Iterable[Any]) -> None:
        self.swarm, self._is_behind = swarm, False
        self._extended_from, self._places, self._rates = math.inf, [], []
        self.shard(loaders)

    @property
    def is_extended(self) -> bool:
        return self._extended_from < math.inf

    def fit_length(self, planned: float, is_joiner: bool, extend: Callable[[int], bool]) -> None:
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

    def has_ended(self, made: int, is_last: bool) -> bool:
        """After a step: whether training is over. After the trainer's last one, waits for the end of the run."""
        assert self.swarm is not None
        is_spent = made >= self._extended_from and self.swarm.is_private  # Opacus was added after joining
        if (is_last or is_spent) and not self.swarm.is_over:
            self.swarm.wait_for_end()
        return is_spent or self.swarm.is_over

    @contextlib.contextmanager
    def following(self, schedules: Iterable[Any]) -> Iterator[None]:
        """Call `follow` within this. It undoes an extended trainer's own steps of schedules, which would end early."""
        if any(part.last_epoch != place["last_epoch"] for part, place in self._places):
            for part, place in self._places:
                vars(part).update(place)
            for group, rate in self._rates:
                set_rate(group, rate)
        yield
        if self.is_extended:
            held = list(filter(None, map(_counting, schedules)))
            parts = [part for each in held for part in _counters(each)]
            self._places = [(part, {name: n for name, n in vars(part).items() if type(n) is int}) for part in parts]
            self._rates = [(group, group["lr"] * 1) for each in held for group in each.optimizer.param_groups]
            for each in held:  # what trainers log
                each._last_lr = [group["lr"] * 1 for group in each.optimizer.param_groups]

    def is_behind(self, made: int, planned: int) -> bool:
        """Whether the swarm is or was ahead of the trainer's own steps. Until then the trainer is left to itself."""
        self._is_behind |= self.swarm is not None and self.swarm.progress * planned > made + 0.5
        return self._is_behind

    def shard(self, loaders: Iterable[Any]) -> None:
        """Divide the data of these loaders among the members, instead of those before."""
        while self._undo:
            self._undo.pop()()
        if self.swarm is not None:
            self._undo = [shard_loader(loader, self.swarm.sampler) for loader in loaders]

    def show_mean(self) -> None:
        """The model holds the members' mean until `train_on`, for what the trainer evaluates and saves meanwhile."""
        if self.swarm is not None and self._mean is None:
            self._mean = contextlib.ExitStack()
            self._mean.enter_context(self.swarm.mean())

    def train_on(self) -> None:
        if self._mean is not None:
            self._mean.close()
            self._mean = None

    def forget_own(self) -> None:
        """The trainer has loaded another model, which stays."""
        self._mean = None

    def figures(self) -> dict[str, float]:
        """For the trainer's loggers."""
        if self.swarm is None:
            return {}
        losses = [record["loss"] for record in self.swarm.status() if record["loss"] and record["state"] == "alive"]
        loss = {"swarm/loss": sum(losses) / len(losses)} if losses else {}
        return {"swarm/members": float(self.swarm.members), "swarm/progress": self.swarm.progress, **loss}

    def leave(self, error: type[BaseException] | None = None) -> None:
        """error: what has ended the loop, or would have the model stay as it is; else it gets the swarm's."""
        with self._lock:  # to the end: who joins again has to wait until this member has left
            self.train_on()
            self.shard([])
            swarm, self.swarm = self.swarm, None
            if swarm is not None:
                swarm.__exit__(error, None, None)
