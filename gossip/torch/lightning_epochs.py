"""Makes a Lightning trainer's epochs those of the swarm, for validation, callbacks and the user's own code.

Each of four members makes a quarter of the run's steps. So a member ends its epoch early once the swarm has completed
it, and skips the epochs that it has missed. Only shuffled data are cut short: the end of others would never be read.
"""

from __future__ import annotations

import math
from contextlib import ExitStack
from typing import Any

from lightning.pytorch.callbacks import BaseFinetuning, StochasticWeightAveraging

from gossip.torch.sharding import find_loaders, is_shuffled


class Epochs:
    """Made when training starts. steps: that the trainer plans, in the swarm's unit; not positive or infinite if none.

    is_by_steps: `max_steps` ends its run. With manual optimisation that counts each optimizer's steps, not batches.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._swa_callbacks = [
            callback for callback in trainer.callbacks if isinstance(callback, StochasticWeightAveraging)
        ]
        # Weight averaging adds an epoch without steps, for the statistics of BatchNorm.
        self._max_epochs = min([trainer.max_epochs, *(callback.swa_end + 1 for callback in self._swa_callbacks)])
        self.steps = trainer.estimated_stepping_batches
        self.is_by_steps = trainer.max_steps == self.steps != -1
        if not self.is_by_steps and self._max_epochs < trainer.max_epochs:
            self.steps = self.steps // trainer.max_epochs * self._max_epochs
        self.stretch = 1.0  # how many times more epochs it makes than its schedules were made for
        self.steps_per_batch = 1.0  # of several optimizers
        self.until_validation, self.until_end = ExitStack(), ExitStack()  # restore the trainer's settings

    @property
    def planned(self) -> float:
        """Epochs of the run, of which the last may be a fraction; 0 if unknown."""
        if not self.is_by_steps:
            return max(0, self._max_epochs)
        batches = self._trainer.num_training_batches / self._trainer.accumulate_grad_batches
        return self.steps / self.steps_per_batch / math.ceil(batches) if batches < math.inf else 0

    @property
    def is_last_before_swa(self) -> bool:
        """Whether this is the last epoch before weight averaging replaces the model."""
        return bool(self._swa_callbacks) and self._trainer.current_epoch + 1 == self._max_epochs

    def extend(self, steps: int) -> bool:
        """Give the trainer epochs for so many steps. False where `max_steps` or weight averaging fixes its length."""
        if self._trainer.max_steps != -1 or self._swa_callbacks:
            return False
        per_epoch = self.steps // self._max_epochs
        epochs = math.ceil(steps / per_epoch)
        self.stretch, self._max_epochs, self.steps = epochs / self._max_epochs, epochs, epochs * per_epoch
        _override(self.until_end, self._trainer.fit_loop, "max_epochs", epochs)
        return True

    @property
    def is_last_batch(self) -> bool:
        """Whether the trainer's own limits allow no batch after this one."""
        trainer = self._trainer
        is_last_epoch = trainer.current_epoch + 1 == self._max_epochs
        return 0 <= trainer.max_steps <= trainer.global_step or (is_last_epoch and trainer.is_last_batch)

    def schedule_epoch(self, progress: float) -> int:
        """The epoch whose learning rate is due. Where epochs end early, the trainer steps its schedules in time."""
        return self._trainer.current_epoch if self._may_end_early else self._swarm_epoch(progress)

    def sync_with_swarm(self, progress: float, members: int, batches: int) -> None:
        """Call it before each batch. batches: of this epoch, with that one."""
        trainer, swarm_epoch = self._trainer, self._swarm_epoch(progress)
        self._skip_to(swarm_epoch if batches == 1 else swarm_epoch - 1)  # the end of this epoch will add one
        if batches == trainer.num_training_batches:  # the next epoch is the one whose start is nearest
            self._skip_to(min(round(progress * self.planned), self._swarm_epoch(1.0)) - 1)
        # About half of an equal share. Else a far too large max_epochs would have each batch validated.
        is_long_enough = batches * (2 * members - 1) >= trainer.num_training_batches
        is_due = swarm_epoch > trainer.current_epoch and batches % trainer.accumulate_grad_batches == 0
        if is_due and is_long_enough and self._may_end_early:
            self._end_epoch()

    def end_run(self, progress: float) -> None:
        """Let the trainer make no more steps, whatever its `min_epochs` and `min_steps` are."""
        trainer = self._trainer
        self._skip_to(self._swarm_epoch(progress))
        if self.is_last_before_swa:
            self._end_epoch()
        elif trainer.global_step != trainer.max_steps:
            _override(self.until_end, trainer.fit_loop, "min_epochs", 0)
            _override(self.until_end, trainer.fit_loop.epoch_loop, "min_steps", None)
            _override(self.until_end, trainer, "should_stop", True)

    @property
    def _may_end_early(self) -> bool:
        loaders = find_loaders(self._trainer.train_dataloader)
        return bool(loaders) and all(map(is_shuffled, loaders))

    def _swarm_epoch(self, progress: float) -> int:
        """The epoch of the swarm's latest step."""
        return max(0, math.ceil(min(progress, 1.0) * self.planned - 1e-6) - 1)

    def _end_epoch(self) -> None:
        self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        if self._trainer.check_val_every_n_epoch:
            _override(self.until_validation, self._trainer, "val_check_batch", 1)

    def _skip_to(self, epoch: int) -> None:
        """A validation that is skipped is made up for. Callbacks that must see each epoch do."""
        trainer, counter = self._trainer, self._trainer.fit_loop.epoch_progress
        while trainer.current_epoch < epoch:
            counter.increment_processed()
            counter.increment_completed()
            counter.increment_ready()
            counter.increment_started()
            if (every := trainer.check_val_every_n_epoch or 1) > 1 and trainer.current_epoch % every == 0:
                _override(self.until_validation, trainer, "check_val_every_n_epoch", 1)
            for callback in trainer.callbacks:
                if isinstance(callback, BaseFinetuning | StochasticWeightAveraging):
                    callback.on_train_epoch_start(trainer, trainer.lightning_module)


def _override(restore_stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    restore_stack.callback(setattr, owner, name, getattr(owner, name))
    setattr(owner, name, value)
