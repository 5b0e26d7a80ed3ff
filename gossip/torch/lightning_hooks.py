"""The callback for Lightning, which `hooks.lightning_callback` makes. It can be pickled, as ddp_spawn needs."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from lightning.pytorch import Callback
from torch import Tensor

from gossip.errors import SpecError
from gossip.torch.joining import join
from gossip.torch.lightning_epochs import Epochs
from gossip.torch.membership import Membership, follow, place_of
from gossip.torch.sharding import loaders_in
from gossip.torch.side_effects import random_state_kept
from gossip.torch.swarm import CountedByCaller, Swarm

BATCHES_TO_TELL = 3  # in a row after which a module has stepped a schedule, so that it counts as one of steps


@dataclass(slots=True)
class _OwnSchedule:
    """Finds out what a schedule counts that the module steps itself: Lightning ignores its `interval` then."""

    at: int  # its place after the last batch
    batches: int = 0
    steps: int = 0  # that the module has made of it
    epochs: int = 0  # that this trainer has completed

    def on_batch(self, place: int) -> None:
        self.batches, self.steps, self.at = self.batches + 1, self.steps + place - self.at, place

    @property
    def interval(self) -> str:
        """Either "step" or "epoch"; "" while it is neither."""
        if self.steps == self.batches:
            return "step" if self.batches >= BATCHES_TO_TELL else ""
        return "epoch" if 0 < self.epochs <= self.steps <= self.epochs + 1 else ""


class GossipCallback(Callback):
    """Its `swarm` is the member while the trainer trains, in the processes that train."""

    def __init__(self, ticket: str, evaluates_mean: bool, has_own_data: bool, wishes: Mapping[str, Any]) -> None:
        self._ticket, self._evaluates_mean, self._has_own_data = ticket, evaluates_mean, has_own_data
        self._wishes = wishes
        self._membership = Membership()
        self._loaders: list[Any] = []  # that are sharded
        self._epochs: Epochs | None = None
        self._own_schedules: dict[int, _OwnSchedule] = {}
        self._steps = 0  # that this trainer has made, as the swarm counts them
        self._resumed_epochs = 0  # added to `max_epochs` while a checkpoint is restored

    @property
    def swarm(self) -> Swarm | None:
        return self._membership.swarm

    def state_dict(self) -> dict[str, Any]:
        """For Lightning's checkpoints: the epochs that the trainer was given for the swarm's run."""
        is_extended = self.swarm is not None and self._membership.is_extended
        return {"epochs": self._epochs.planned} if is_extended and self._epochs is not None else {}

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn == "fit" and trainer.max_epochs > 0:
            self._resumed_epochs = checkpoint["callbacks"].get(self.state_key, {}).get("epochs", 0)

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        if self._resumed_epochs:  # Lightning refuses a checkpoint from beyond its last epoch
            trainer.fit_loop.max_epochs += self._resumed_epochs

    def on_train_start(self, trainer: Any, module: Any) -> None:
        trainer.fit_loop.max_epochs -= self._resumed_epochs
        self._resumed_epochs = 0
        self._epochs = Epochs(trainer)
        planned = self._epochs.steps
        steps: dict[str, Any] = {} if self._ticket or "steps" in self._wishes else {"steps": planned}
        if steps and not 0 < planned < math.inf:
            raise SpecError(
                "this trainer has no last step: give the callback the number of steps that all members make "
                "together, such as lightning_callback(steps=100_000)"
            )
        optimizers = trainer.optimizers if module.automatic_optimization else CountedByCaller(trainer.optimizers)
        # What DistributedDataParallel wraps has the same names, and says which ranks there are.
        swarm = join(trainer.strategy.model or module, optimizers, self._ticket, **steps, **self._wishes)
        self._membership.begin(swarm, [])
        if self._has_own_data:
            self._membership.fit_length(planned, bool(self._ticket), self._epochs.extend)
        self._shard(trainer)
        if any(each.num_workers for each in self._loaders):
            with random_state_kept(module):
                iter(trainer.fit_loop._data_fetcher)  # workers have read ahead already, from all of the data
        self._steps = self._steps_made(trainer)
        if not module.automatic_optimization:
            places = [place_of(each.scheduler) for each in trainer.lr_scheduler_configs]
            self._own_schedules = dict(enumerate(map(_OwnSchedule, places)))
        self._follow(trainer)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._shard(trainer)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._epochs is not None:
            self._epochs.until_validation.close()
        for each in self._own_schedules.values():
            each.epochs += 1

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if self._epochs is not None:
            self._epochs.until_validation.close()
        if self._evaluates_mean:
            self._membership.show_mean()

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, number: int) -> None:
        self._membership.train_on()  # not at the validation's end: ModelCheckpoint saves after that
        self._follow(trainer, number + 1)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, number: int) -> None:
        if (swarm := self.swarm) is None or (epochs := self._epochs) is None:
            return
        before, self._steps = self._steps, self._steps_made(trainer)
        if not module.automatic_optimization:
            epochs.steps_per_batch = self._steps / (trainer.fit_loop.total_batch_idx + 1) or 1.0
            for _ in range(before, self._steps):
                swarm.step()
            for index, own in self._own_schedules.items():
                own.on_batch(place_of(trainer.lr_scheduler_configs[index].scheduler))
        if isinstance(loss := outputs.get("loss") if isinstance(outputs, Mapping) else outputs, Tensor):
            swarm.log(loss=loss.detach().float().mean() * trainer.accumulate_grad_batches)  # Lightning has divided it
        if trainer.log_every_n_steps and trainer.global_step % trainer.log_every_n_steps == 0:
            for logger in trainer.loggers:
                logger.log_metrics(self._membership.figures(), step=trainer.global_step)
        has_ended = self._membership.has_ended(self._steps, epochs.is_last_batch)
        if is_over := has_ended or (epochs.averages_next and number + 1 == trainer.num_training_batches):
            epochs.end_run(swarm.progress)
        self._follow(trainer)
        if is_over:
            self._membership.leave()  # now, so that the members' mean is what is validated and saved last

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._leave()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self._leave(type(exception))

    def _leave(self, error: type[BaseException] | None = None) -> None:
        if self._epochs is not None:
            self._epochs.until_validation.close()
            self._epochs.until_end.close()
        self._loaders, self._own_schedules, self._epochs = [], {}, None
        self._membership.leave(error)

    def _steps_made(self, trainer: Any) -> int:
        assert self._epochs is not None
        if trainer.lightning_module.automatic_optimization or self._epochs.is_by_steps:
            return trainer.global_step
        return trainer.fit_loop.total_batch_idx + 1

    def _shard(self, trainer: Any) -> None:
        """Divide the data, unless these loaders' are: reload_dataloaders_every_n_epochs makes new ones."""
        loaders = [] if self._has_own_data or self.swarm is None else loaders_in(trainer.train_dataloader)
        if loaders != self._loaders:
            self._loaders = loaders
            self._membership.shard(loaders)

    def _follow(self, trainer: Any, batches: int = 0) -> None:
        """Bring schedules to the swarm's progress, and before a batch the epoch too. batches: see `Epochs.follow`."""
        if (swarm := self.swarm) is None or (epochs := self._epochs) is None:
            return
        steps, progress = epochs.steps if 0 < epochs.steps < math.inf else swarm.total_steps, swarm.progress
        if not self._membership.is_behind(self._steps, steps):
            return
        if batches:
            epochs.follow(progress, swarm.members, batches)
        before = [place_of(each.scheduler) for each in trainer.lr_scheduler_configs]
        with self._membership.following(self._counted_schedules(trainer)):
            self._follow_schedules(trainer, epochs, steps / epochs.stretch, progress)
        for number, own in self._own_schedules.items():
            own.at += place_of(trainer.lr_scheduler_configs[number].scheduler) - before[number]

    def _counted_schedules(self, trainer: Any) -> list[Any]:
        """Those of which it is known whether they count steps or epochs."""
        configs = enumerate(trainer.lr_scheduler_configs)
        return [each.scheduler for number, each in configs if self._own_schedules.get(number, each).interval]

    def _follow_schedules(self, trainer: Any, epochs: Epochs, steps: float, progress: float) -> None:
        for number, each in enumerate(trainer.lr_scheduler_configs):
            own = self._own_schedules.get(number)
            interval, frequency = (each.interval, each.frequency) if own is None else (own.interval, 1)
            if interval == "step":
                follow(each.scheduler, progress, round(steps / epochs.steps_per_batch) // frequency)
            elif interval == "epoch" and (length := math.ceil(round(epochs.planned / epochs.stretch, 6) / frequency)):
                follow(each.scheduler, epochs.for_schedules(progress) / epochs.stretch // frequency / length, length)
