"""Makes a trainer's early stopping, plateau schedulers and choice of the best model act alike on all members.

They get the metric pooled over all members' held-out samples. That is not enough, because members evaluate at different
times, and a fast one would run out of patience first. So what they decide becomes a vote, and the majority's decision
holds for all. A member with Opacus takes no part, since its votes would depend on its private data.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from gossip.errors import SpecError
from gossip.loop.member import MEAN_WITHIN_S

REDUCTIONS_MAX = 100  # of the learning rate, however many the votes ask for

_plateaus: weakref.WeakKeyDictionary[Any, _Plateau] = weakref.WeakKeyDictionary()


class Decisions:
    """One trainer's hooks, until `close`. `swarm` is what `join` returns; `samples` counts the validation data."""

    def __init__(self, swarm: Any, samples: Callable[[], int]) -> None:
        self.is_final = False  # whether metrics are of the final model
        self._swarm = swarm
        self._samples = samples
        self._hooks = ExitStack()
        self._plateaus: list[_Plateau] = []
        self._members_by_reader: dict[object, frozenset[bytes]] = {}

    def close(self) -> None:
        self._hooks.close()
        self._plateaus = []

    @property
    def is_shared(self) -> bool:
        """Whether there are others to decide with. A trainer that is alone decides by itself."""
        return self._swarm.members > 1 and not self._swarm.is_private

    def pool(self, name: str, value: Any, reader: object = None, restart: Callable[[], object] = lambda: None) -> float:
        """Return the pooled value of a metric.

        `restart` is called if it covers other members than when `reader` last asked, so that it cannot be compared.
        """
        pooled = self._swarm.pool(name, value, self._samples(), MEAN_WITHIN_S if self.is_final else None)
        if self._members_by_reader.setdefault(reader, pooled.members) != pooled.members:
            self._members_by_reader[reader] = pooled.members
            restart()
        return pooled.value

    def vote_to_stop(self, wants_stop: bool) -> bool:
        """Vote on ending the run, and return whether the trainer should stop by itself, since it is alone."""
        is_shared = self.is_shared
        self._swarm.vote_to_end("early stopping" if wants_stop and is_shared else "")
        return wants_stop and not is_shared

    def replace(self, owner: Any, method: str, replacement: Callable[..., Any]) -> None:
        """Have `replacement` called in place of an object's method, with the method as its first argument."""
        if (original := getattr(owner, method, None)) is not None:
            setattr(owner, method, lambda *args, **kwargs: replacement(original, *args, **kwargs))
            self._hooks.callback(delattr, owner, method)

    def add_scheduler(self, scheduler: Any, metric: str | None) -> bool:
        """Take over a scheduler if it reduces the rate on a plateau, and return whether it does.

        With `metric`, its values are not pooled yet.
        """
        while hasattr(scheduler, "scheduler"):  # Accelerate's wrappers
            scheduler = scheduler.scheduler
        if isinstance(scheduler, ReduceLROnPlateau) and scheduler not in _plateaus:
            number = sum(other.swarm is self._swarm for other in _plateaus.values())
            plateau = _Plateau(self, self._swarm, scheduler, metric, f"plateau {number}")
            self._plateaus.append(plateau)
            self._hooks.enter_context(plateau.attached())
        return isinstance(scheduler, ReduceLROnPlateau)

    def restart_schedulers(self) -> None:
        """Have the plateau schedulers forget their best values."""
        for plateau in self._plateaus:
            plateau.restart()

    def follow_votes(self) -> None:
        """Lower the learning rates if most members want that by now. Call it at regular steps, on all ranks."""
        for plateau in self._plateaus:
            plateau.follow_votes()


class _Plateau:
    """Turns a scheduler's reductions of the rate into votes, and makes as many reductions as most members want."""

    def __init__(self, decisions: Decisions, swarm: Any, scheduler: Any, metric: str | None, name: str) -> None:
        self._decisions = decisions
        self.swarm = swarm
        self._scheduler = scheduler
        self._class = type(scheduler)
        self._metric = metric
        self._name = name
        # A scheduler that was restored from a checkpoint has made reductions already.
        rate = float(scheduler.optimizer.param_groups[0]["lr"])
        initial_rate = float(scheduler.optimizer.defaults.get("lr") or rate)
        was_restored = scheduler.last_epoch > 0 and 0 < rate < initial_rate and scheduler.factor > 0
        self._made = round(math.log(rate / initial_rate, scheduler.factor)) if was_restored else 0
        self._members = swarm.scored_members
        self._wanted: int | None = None  # no vote until the first evaluation, so that a newcomer just follows

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Replace the scheduler's class. Attributes of the instance would end up in its `state_dict`."""
        methods = {
            "step": lambda scheduler, *args, **kwargs: _plateaus[scheduler].step(*args, **kwargs),
            "_reduce_lr": lambda scheduler, epoch: _plateaus[scheduler].on_plateau(),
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
        self._wanted = max(self._wanted or 0, self._made)
        self._class.step(self._scheduler, metrics, epoch)
        self.follow_votes()

    def restart(self) -> None:
        self._scheduler._reset()

    def on_plateau(self) -> None:
        self._wanted = self._made + 1

    def follow_votes(self) -> None:
        if self.swarm.is_private:
            agreed = self._wanted or 0
        else:
            agreed = self.swarm.agree_on_count(self._name, self._wanted)
        while self._made < min(agreed, REDUCTIONS_MAX):
            self._made += 1
            self._class._reduce_lr(self._scheduler, self._scheduler.last_epoch)
            self._scheduler.num_bad_epochs = 0
            self._scheduler.cooldown_counter = self._scheduler.cooldown
            self._scheduler._last_lr = [group["lr"] * 1 for group in self._scheduler.optimizer.param_groups]
        self._wanted = None if self._wanted is None else max(self._wanted, self._made)


def share_scheduler(swarm: Any, scheduler: Any) -> Callable[[], None]:
    """Take over a plain loop's plateau scheduler, and return the function that releases it."""
    decisions = Decisions(swarm, lambda: 1)
    if not decisions.add_scheduler(scheduler, None):
        raise SpecError(
            f"agree_on got a {type(scheduler).__name__}: expected a ReduceLROnPlateau; let other schedules follow "
            "swarm.progress"
        )
    return decisions.close


def samples_in(loaders: Any) -> int:
    """Return the samples in a list of loaders, or 1 if their number is unknown."""
    try:
        return max(1, sum(len(loader.dataset) for loader in loaders))
    except (AttributeError, TypeError):
        return 1
