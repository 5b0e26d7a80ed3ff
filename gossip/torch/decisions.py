"""Lets members vote on the reductions of PyTorch's ReduceLROnPlateau. See loop/callbacks/decisions.py."""

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from gossip.errors import SpecError
from gossip.loop.callbacks.decisions import Decisions, Plateau
from gossip.loop.member import LoopMember
from gossip.torch.pickling import reduce_to_class

_plateaus: weakref.WeakKeyDictionary[Any, _SchedulerPlateau] = weakref.WeakKeyDictionary()


def add_scheduler(decisions: Decisions, scheduler: Any, metric: str | None) -> bool:
    """Take over a scheduler if it reduces the rate on a plateau, and return whether it does.

    With `metric`, its values are not pooled yet.
    """
    while hasattr(scheduler, "scheduler"):  # Accelerate's wrappers
        scheduler = scheduler.scheduler
    if isinstance(scheduler, ReduceLROnPlateau) and scheduler not in _plateaus:
        plateau = _SchedulerPlateau(decisions, scheduler, metric)
        decisions.plateaus.append(plateau)
        decisions.hooks.enter_context(plateau.attached())
    return isinstance(scheduler, ReduceLROnPlateau)


class _SchedulerPlateau(Plateau):
    def __init__(self, decisions: Decisions, scheduler: Any, metric: str | None) -> None:
        self._decisions = decisions
        self._scheduler = scheduler
        self._class = type(scheduler)
        self._metric = metric
        self._members = decisions.swarm.scored_members
        rate = float(scheduler.optimizer.param_groups[0]["lr"])
        initial_rate = float(scheduler.optimizer.defaults.get("lr") or rate)
        was_restored = scheduler.last_epoch > 0 and 0 < rate < initial_rate and scheduler.factor > 0
        made = round(math.log(rate / initial_rate, scheduler.factor)) if was_restored else 0
        number = sum(other.swarm is decisions.swarm for other in _plateaus.values())
        super().__init__(decisions.swarm, number, self._reduce_rate, scheduler._reset, made)

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Replace the scheduler's class. Attributes of the instance would end up in its `state_dict`."""
        methods = {
            "step": lambda scheduler, *args, **kwargs: _plateaus[scheduler].step(*args, **kwargs),
            "_reduce_lr": lambda scheduler, epoch: _plateaus[scheduler].on_plateau(),
            "__reduce_ex__": lambda scheduler, protocol: reduce_to_class(self._class, scheduler),
        }
        _plateaus[self._scheduler] = self
        self._scheduler.__class__ = type(self._class.__name__, (self._class,), methods)
        try:
            yield
        finally:
            self._scheduler.__class__ = self._class
            del _plateaus[self._scheduler]

    def step(self, metrics: Any, epoch: Any = None) -> None:
        if self._metric is not None:
            metrics = self._decisions.pool(self._metric, metrics, self, self.restart)
        elif self._members != self.swarm.scored_members:
            self._members = self.swarm.scored_members
            self.restart()
        self.on_evaluation()
        self._class.step(self._scheduler, metrics, epoch)
        self.follow_votes()

    def _reduce_rate(self) -> None:
        self._class._reduce_lr(self._scheduler, self._scheduler.last_epoch)
        self._scheduler.num_bad_epochs = 0
        self._scheduler.cooldown_counter = self._scheduler.cooldown
        self._scheduler._last_lr = [group["lr"] * 1 for group in self._scheduler.optimizer.param_groups]


def share_scheduler(swarm: LoopMember, scheduler: Any) -> Callable[[], None]:
    """Take over a plain loop's plateau scheduler, and return the function that releases it."""
    decisions = Decisions(swarm, lambda: 1)
    if not add_scheduler(decisions, scheduler, None):
        raise SpecError(
            f"agree_on got a {type(scheduler).__name__}: expected a ReduceLROnPlateau; let other schedules follow "
            "swarm.progress"
        )
    return decisions.close


def samples_in(loaders: Any) -> int:
    """Return the samples in a list of loaders, or 1 if their number is unknown."""
    try:
        return max(1, sum(len(loader.dataset) for loader in loaders))
    except AttributeError, TypeError:
        return 1
