"""Aligns a Lightning trainer's epochs with the swarm's progress, for validation, callbacks and user code.

The members of a swarm share the run's steps: each makes only a part of every epoch. So a member ends its epoch early
once the run has advanced by an epoch's steps, and skips the epochs that it has missed.
Epochs are ended early only for shuffled data, because the last samples of unshuffled data would never be read.
"""

import math
from contextlib import ExitStack
from typing import Any

from gossip.torch.sharding import find_loaders, is_shuffled
from gossip.torch.trainers.lightning_packages import callbacks_of


class Epochs:
    """Controls a trainer's epoch counter. Create it when training starts.

    Attributes:
        steps: The steps that the trainer plans, as the swarm counts them. Not positive, or infinite, without a limit.
        is_limited_by_max_steps: Whether `max_steps` ends the run. With manual optimisation, `max_steps` counts each
            optimizer's steps instead of batches.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._swa_callbacks = callbacks_of(trainer, "StochasticWeightAveraging")
        # Stochastic weight averaging (SWA) adds an epoch without steps, to update BatchNorm's statistics. Exclude it.
        self._max_epochs = min([trainer.max_epochs, *(callback.swa_end + 1 for callback in self._swa_callbacks)])
        self.steps = trainer.estimated_stepping_batches
        self.is_limited_by_max_steps = trainer.max_steps == self.steps != -1
        if not self.is_limited_by_max_steps and self._max_epochs < trainer.max_epochs:
            self.steps = self.steps // trainer.max_epochs * self._max_epochs
        # The run's number of epochs, divided by the number that the learning rate schedules were made for.
        self.epoch_scale = 1.0
        self.steps_per_batch = 1.0  # above 1 with several optimizers
        # Closing these stacks restores the trainer's overridden settings.
        self.restore_at_validation = ExitStack()
        self.restore_after_fit = ExitStack()

    @property
    def planned_epochs(self) -> float:
        """The number of epochs in the run, which may be fractional; 0 if unknown."""
        if not self.is_limited_by_max_steps:
            return max(0, self._max_epochs)
        batches = self._trainer.num_training_batches / self._trainer.accumulate_grad_batches
        return self.steps / self.steps_per_batch / math.ceil(batches) if batches < math.inf else 0

    @property
    def is_last_before_swa(self) -> bool:
        """Whether this is the last epoch before weight averaging replaces the model."""
        return bool(self._swa_callbacks) and self._trainer.current_epoch + 1 == self._max_epochs

    def extend(self, steps: int) -> bool:
        """Raise `max_epochs` to cover `steps`. Return False if `max_steps` or weight averaging fixes the length."""
        if self._trainer.max_steps != -1 or self._swa_callbacks:
            return False
        per_epoch = self.steps // self._max_epochs
        epochs = math.ceil(steps / per_epoch)
        self.epoch_scale = epochs / self._max_epochs
        self._max_epochs = epochs
        self.steps = epochs * per_epoch
        _override(self.restore_after_fit, self._trainer.fit_loop, "max_epochs", epochs)
        return True

    @property
    def is_last_batch(self) -> bool:
        """Whether the trainer's own limits allow no batch after this one."""
        trainer = self._trainer
        is_last_epoch = trainer.current_epoch + 1 == self._max_epochs
        return 0 <= trainer.max_steps <= trainer.global_step or (is_last_epoch and trainer.is_last_batch)

    def schedule_epoch(self, progress: float) -> int:
        """Return the epoch whose learning rate applies now.

        With shuffled data, `current_epoch` already tracks the swarm, so it is used. Otherwise the epoch is computed
        from the swarm's progress.
        """
        return self._trainer.current_epoch if self._can_end_epochs_early else self._swarm_epoch(progress)

    def sync_with_swarm(self, progress: float, members: int, batches: int) -> None:
        """Skip or end epochs to keep up with the swarm, before a batch.

        `batches` counts this epoch's batches, including the batch that is about to start.
        """
        trainer = self._trainer
        swarm_epoch = self._swarm_epoch(progress)
        # In mid-epoch, skip only to the previous epoch, because Lightning increments the counter when the epoch ends.
        self._skip_to(swarm_epoch if batches == 1 else swarm_epoch - 1)
        # After the last batch, continue with the epoch whose start is nearest to the swarm's progress. A lone member
        # must not round up, since nobody would make the skipped steps.
        if batches == trainer.num_training_batches:
            next_epoch = round(progress * self.planned_epochs) if members > 1 else swarm_epoch
            self._skip_to(min(next_epoch, self._swarm_epoch(1.0)) - 1)
        # End an epoch only after about half of this member's share of its batches. With a very large max_epochs, the
        # swarm's epoch could otherwise advance with each batch, and each end of an epoch starts a validation.
        has_enough_batches = batches * (2 * members - 1) >= trainer.num_training_batches
        is_epoch_end_due = swarm_epoch > trainer.current_epoch and batches % trainer.accumulate_grad_batches == 0
        if is_epoch_end_due and has_enough_batches and self._can_end_epochs_early:
            self._end_epoch()

    def end_run(self, progress: float) -> None:
        """Let the trainer make no more steps, whatever its `min_epochs` and `min_steps` are."""
        trainer = self._trainer
        self._skip_to(self._swarm_epoch(progress))
        if self.is_last_before_swa:
            self._end_epoch()
        elif trainer.global_step != trainer.max_steps:
            _override(self.restore_after_fit, trainer.fit_loop, "min_epochs", 0)
            _override(self.restore_after_fit, trainer.fit_loop.epoch_loop, "min_steps", None)
            _override(self.restore_after_fit, trainer, "should_stop", True)

    @property
    def _can_end_epochs_early(self) -> bool:
        loaders = find_loaders(self._trainer.train_dataloader)
        return bool(loaders) and all(map(is_shuffled, loaders))

    def _swarm_epoch(self, progress: float) -> int:
        """Return the epoch of the swarm's latest step."""
        return max(0, math.ceil(min(progress, 1.0) * self.planned_epochs - 1e-6) - 1)

    def _end_epoch(self) -> None:
        self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        if self._trainer.check_val_every_n_epoch:
            _override(self.restore_at_validation, self._trainer, "val_check_batch", 1)

    def _skip_to(self, epoch: int) -> None:
        """Advance the epoch counter.

        A validation that was due in a skipped epoch runs later. Fine-tuning and SWA callbacks are called for every
        skipped epoch.
        """
        trainer = self._trainer
        counter = self._trainer.fit_loop.epoch_progress
        while trainer.current_epoch < epoch:
            counter.increment_processed()
            counter.increment_completed()
            counter.increment_ready()
            counter.increment_started()
            if (every := trainer.check_val_every_n_epoch or 1) > 1 and trainer.current_epoch % every == 0:
                _override(self.restore_at_validation, trainer, "check_val_every_n_epoch", 1)
            for callback in callbacks_of(trainer, "BaseFinetuning", "StochasticWeightAveraging"):
                callback.on_train_epoch_start(trainer, trainer.lightning_module)


def _override(restore_stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    restore_stack.callback(setattr, owner, name, getattr(owner, name))
    setattr(owner, name, value)
