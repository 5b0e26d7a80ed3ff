"""The callback for Lightning, which `hooks.lightning_callback` makes. It can be pickled, as ddp_spawn needs."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from lightning.pytorch import Callback
from torch import Tensor

from gossip.errors import SpecError
from gossip.torch.joining import join
from gossip.torch.membership import Membership, follow
from gossip.torch.sharding import loaders_in
from gossip.torch.swarm import CountedByCaller, Swarm

BATCHES_TO_TELL = 3  # in a row after which a module has stepped a schedule, so that it counts as one of steps


@dataclass(slots=True)
class _OwnSchedule:
    """Finds out what a schedule counts that the module steps itself: Lightning ignores its `interval` then."""

    at: int  # its place after the last batch
    batches: int = 0
    steps: int = 0  # that the module has made of it

    def interval(self, place: int, epochs: int) -> str:
        """Call it after each batch. epochs: that this trainer has completed. "" while it is neither."""
        self.batches, self.steps, self.at = self.batches + 1, self.steps + place - self.at, place
        if self.steps == self.batches:
            return "step" if self.batches >= BATCHES_TO_TELL else ""
        return "epoch" if 0 < epochs <= self.steps <= epochs + 1 else ""


class GossipCallback(Callback):
    """Its `swarm` is the member while the trainer trains, in the processes that train."""

    def __init__(self, ticket: str, evaluates_mean: bool, has_own_data: bool, wishes: Mapping[str, Any]) -> None:
        self._ticket, self._evaluates_mean, self._has_own_data = ticket, evaluates_mean, has_own_data
        self._wishes = wishes
        self._membership = Membership()
        self._loaders: list[Any] = []  # that are sharded
        self._finetuning: list[Any] = []  # callbacks that follow the swarm's epochs
        self._own_schedules: dict[int, _OwnSchedule] = {}
        self._global_step = self._first_epoch = 0

    @property
    def swarm(self) -> Swarm | None:
        return self._membership.swarm

    def on_train_start(self, trainer: Any, module: Any) -> None:
        planned = trainer.estimated_stepping_batches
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
        self._shard(trainer)
        self._global_step, self._first_epoch = trainer.global_step, trainer.current_epoch
        self._finetuning = [each for each in trainer.callbacks if hasattr(each, "finetune_function")]
        for each in self._finetuning:
            each.finetune_function = self._by_swarms_epochs(each.finetune_function, trainer)
        if module.automatic_optimization:
            self._follow(trainer)
        else:
            places = [getattr(each.scheduler, "last_epoch", 0) for each in trainer.lr_scheduler_configs]
            self._own_schedules = dict(enumerate(map(_OwnSchedule, places)))

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._shard(trainer)

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if self._evaluates_mean:
            self._membership.show_mean()

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, number: int) -> None:
        self._membership.train_on()  # not at the validation's end: ModelCheckpoint saves after that

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, number: int) -> None:
        if self.swarm is None:
            return
        if not module.automatic_optimization:
            # As the trainer has planned its run: max_steps counts each optimizer's steps, and epochs count batches.
            by_steps = trainer.max_steps == trainer.estimated_stepping_batches != -1
            for _ in range(trainer.global_step - self._global_step if by_steps else 1):
                self.swarm.step()
            self._global_step = trainer.global_step
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        self.swarm.log(loss=loss.detach().float().mean() if isinstance(loss, Tensor) else None)
        self._follow(trainer)
        if trainer.loggers and trainer.global_step % trainer.log_every_n_steps == 0:
            for logger in trainer.loggers:
                logger.log_metrics(self._membership.figures(), step=trainer.global_step)
        if self.swarm.is_over:
            trainer.should_stop = True
            self._leave()  # now, so that the members' mean is what is validated and saved last

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._leave()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self._leave(type(exception))

    def _leave(self, error: type[BaseException] | None = None) -> None:
        while self._finetuning:
            del self._finetuning.pop().finetune_function
        self._loaders, self._own_schedules = [], {}
        self._membership.leave(error)

    def _shard(self, trainer: Any) -> None:
        """Divide the data, unless these loaders' are: reload_dataloaders_every_n_epochs makes new ones."""
        loaders = [] if self._has_own_data or self.swarm is None else loaders_in(trainer.train_dataloader)
        if loaders != self._loaders:
            self._loaders = loaders
            self._membership.shard(loaders)
            if (fetcher := getattr(trainer.fit_loop, "_data_fetcher", None)) is not None:
                iter(fetcher)  # workers of a DataLoader have read ahead already, in the old order

    def _by_swarms_epochs(self, finetune: Callable[..., None], trainer: Any) -> Callable[..., None]:
        """A member makes only some of the run's epochs, and might never reach the one in which it is to unfreeze."""
        next_epochs: dict[Any, int] = {}  # by optimizer

        def catch_up(module: Any, epoch: int, optimizer: Any) -> None:
            planned = trainer.max_epochs or 0
            if trainer.max_steps == trainer.estimated_stepping_batches != -1:
                planned = trainer.max_steps * trainer.accumulate_grad_batches / trainer.num_training_batches
            reached = max(epoch, int(self.swarm.progress * planned) if self.swarm is not None else 0)
            first = next_epochs.get(optimizer, epoch)
            for each in range(first, reached + 1):
                finetune(module, each, optimizer)
            next_epochs[optimizer] = max(first, reached + 1)

        return catch_up

    def _follow(self, trainer: Any) -> None:
        """Schedules count steps or epochs, as this trainer has planned them for itself."""
        assert self.swarm is not None
        steps = trainer.estimated_stepping_batches
        steps = steps if 0 < steps < math.inf else self.swarm.total_steps
        for number, each in enumerate(trainer.lr_scheduler_configs):
            own, interval, frequency = self._own_schedules.get(number), each.interval, each.frequency
            planned = {"step": steps, "epoch": trainer.max_epochs or 0, "": 0}
            if own is not None:
                epochs = trainer.current_epoch - self._first_epoch
                interval, frequency = own.interval(getattr(each.scheduler, "last_epoch", 0), epochs), 1
                if trainer.max_steps == steps and trainer.global_step:  # of all optimizers, in fewer batches
                    planned["step"] = round(steps * (trainer.fit_loop.total_batch_idx + 1) / trainer.global_step)
            if planned[interval] > 0:
                follow(each.scheduler, self.swarm.progress, planned[interval] // frequency)
            if own is not None:
                own.at = getattr(each.scheduler, "last_epoch", 0)
