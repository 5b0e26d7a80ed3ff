"""Shared by the Hugging Face and Lightning callbacks: manages the swarm, loaders and schedules.

A trainer is "extended" if it was given more epochs than its user had configured, so that it trains until the run ends.
"""

import contextlib
import math
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from gossip.loop.callbacks.swarm_handle import SwarmHandle
from gossip.torch.optim.schedules import Rewind
from gossip.torch.privacy.secret_noise import keep_opacus_secret
from gossip.torch.sharding import divide_loader
from gossip.torch.swarm import Swarm


def share_done(swarm: Swarm, steps: int, planned_steps: float, has_own_plan: bool) -> float:
    """Return how far a trainer's checkpoint has come, by its count. A joiner with its own data counts otherwise."""
    return 0.0 if has_own_plan else steps / max(swarm.total_steps, planned_steps if planned_steps < math.inf else 0)


class TorchSwarmHandle(SwarmHandle[Swarm]):
    """Also shards a trainer's loaders, and extends its epochs."""

    def __init__(self) -> None:
        super().__init__()
        keep_opacus_secret()  # a trainer may fetch batches before its callback joins
        self._is_behind = False
        self._steps_before_extension = math.inf  # an extended trainer's original number of steps; otherwise inf
        self._rewind = Rewind()
        self._unshard_callbacks: list[Callable[[], None]] = []

    def begin(self, swarm: Swarm, loaders: Iterable[Any]) -> None:
        self.swarm = swarm
        self._is_behind = False
        self._steps_before_extension = math.inf
        self._rewind = Rewind()
        self.shard(loaders)

    def on_own_data(self, loaders: Iterable[Any]) -> None:
        """Tell the swarm the size of the data in these loaders, which no other member has, if they have a length."""
        assert self.swarm is not None
        with contextlib.suppress(AttributeError, TypeError):
            self.swarm.on_dataset(sum(len(loader.dataset) for loader in loaders), is_shared=False)

    @property
    def is_extended(self) -> bool:
        return self._steps_before_extension < math.inf

    def extend_to_run_length(self, planned_steps: float, is_joiner: bool, extend: Callable[[int], bool]) -> None:
        """Add epochs to a trainer whose data no other member has, so that it trains until the run ends.

        If the trainer stopped early, the shared model would forget this member's data. Spreading the planned steps over
        the whole run does not help: when a member made only a tenth of the steps, the model did not learn that member's
        classes.

        Args:
            planned_steps: The number of steps that the trainer is configured to make.
            is_joiner: Another member has set the run's length.
            extend: Adds epochs to cover a number of steps. Returns False if the trainer's length is fixed.
        """
        assert self.swarm is not None
        total = self.swarm.total_steps
        if 0 < planned_steps < total and not self.swarm.is_private and extend(total):
            self.on_extended(planned_steps)
        elif is_joiner and 2 * total < planned_steps < math.inf:
            warnings.warn(
                f"this trainer plans {planned_steps:,} steps on its own data, but the run ends after {total:,} steps; "
                "pass a larger value as steps= to the first member's callback",
                stacklevel=2,
            )

    def on_extended(self, planned_steps: float) -> None:
        """Record that the trainer may now make more steps than it and its schedules had planned."""
        self._steps_before_extension = planned_steps
        self._is_behind = True

    def has_ended(self, steps_done: int, is_last_step: bool) -> bool:
        assert self.swarm is not None
        # If Opacus was added after the trainer was extended, the privacy budget covers only the originally planned
        # steps.
        is_budget_spent = steps_done >= self._steps_before_extension and self.swarm.is_private
        return super().has_ended(steps_done, is_last_step or is_budget_spent) or is_budget_spent

    @contextlib.contextmanager
    def advancing_schedules(self, schedules: Iterable[Any]) -> Iterator[None]:
        """Return a context in which to call `advance_schedule`.

        The trainer steps its schedules too. An extended trainer makes more steps than its schedules were made for, so
        they would end before the run does. For such a trainer, this context saves the schedules' counters and learning
        rates on exit, and restores them on the next entry. That undoes the trainer's scheduler steps in between.
        """
        self._rewind.restore()
        yield
        if self.is_extended:
            self._rewind.save(schedules)

    def has_fallen_behind_swarm(self, steps_done: int, planned_steps: int) -> bool:
        """Return whether the swarm has ever been ahead of the trainer's steps. Until then, schedules are untouched."""
        self._is_behind |= self.swarm is not None and self.swarm.progress * planned_steps > steps_done + 0.5
        return self._is_behind

    def shard(self, loaders: Iterable[Any]) -> None:
        """Shard these loaders among the members, and restore the previously sharded ones."""
        while self._unshard_callbacks:
            self._unshard_callbacks.pop()()
        if self.swarm is not None:
            self._unshard_callbacks = [divide_loader(loader, self.swarm, slot) for slot, loader in enumerate(loaders)]

    def _release_trainer(self) -> None:
        super()._release_trainer()
        self.shard([])
