"""The Lightning callback that `hooks.lightning_callback` creates. It is picklable, which ddp_spawn requires.

The callback advances the trainer's epochs and learning rate schedules to match the swarm's progress.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from gossip.errors import MissingExtraError, SpecError
from gossip.loop.callbacks.decisions import Decisions
from gossip.loop.callbacks.swarm_handle import announce
from gossip.torch.decisions import add_scheduler, samples_in
from gossip.torch.joining import join
from gossip.torch.optim.schedules import advance_schedule, schedule_position
from gossip.torch.sharding import find_loaders
from gossip.torch.side_effects import preserve_random_state
from gossip.torch.streams import is_stream, load_bare_streams
from gossip.torch.swarm import ManuallyCountedOptimizers, Swarm
from gossip.torch.trainers import lightning_saving as saving
from gossip.torch.trainers.lightning_epochs import Epochs
from gossip.torch.trainers.lightning_packages import callback_bases, callbacks_of, check_version
from gossip.torch.trainers.swarm_handle import TorchSwarmHandle, share_done

PER_STEP_BATCHES_MIN = 3  # a schedule that was stepped after this many batches in a row counts as a per-step schedule


@dataclass(slots=True)
class _ManualSchedule:
    """Infers whether a manually stepped schedule counts steps or epochs, since Lightning ignores its `interval`."""

    position: int  # the schedule's step count after the last batch
    batches: int = 0
    steps: int = 0  # how often the module has stepped the schedule
    epochs: int = 0  # epochs that this trainer has completed

    def on_batch(self, new_position: int) -> None:
        self.batches = self.batches + 1
        self.steps = self.steps + new_position - self.position
        self.position = new_position

    @property
    def interval(self) -> str:
        """The inferred interval, "step" or "epoch", or "" if the calls so far fit neither."""
        if self.steps == self.batches:
            return "step" if self.batches >= PER_STEP_BATCHES_MIN else ""
        return "epoch" if 0 < self.epochs <= self.steps <= self.epochs + 1 else ""


def _worst_score(callback: Any) -> Tensor:
    return torch.tensor(math.inf if callback.mode == "min" else -math.inf)


def _share_decisions(trainer: Any, swarm: Swarm) -> Decisions:
    """Give the pooled metrics to the trainer's plateau schedulers, early stopping and checkpoints."""
    decisions = Decisions(swarm, lambda: samples_in(find_loaders(trainer.val_dataloaders)))

    def stop_by_vote(callback: Any, should_stop: Any, current: Tensor) -> tuple[bool, str | None]:
        def restart() -> None:
            callback.best_score = _worst_score(callback)
            callback.wait_count = 0

        pooled = decisions.pool(callback.monitor, current, callback, restart)
        wants_stop, reason = should_stop(current.new_tensor(pooled) if decisions.is_shared else current)
        if not math.isfinite(pooled) or not decisions.is_shared:
            decisions.vote_to_stop(False)
            return wants_stop, reason
        decisions.vote_to_stop(wants_stop and trainer.fit_loop._can_stop_early)
        return False, None if wants_stop else reason

    def with_pooled_monitor(callback: Any, read_metrics: Any, *args: Any) -> dict[str, Tensor]:
        def restate(restated: Callable[[float], float]) -> None:
            scores = {path: score.new_tensor(restated(float(score))) for path, score in callback.best_k_models.items()}
            if ranked := sorted(scores, key=lambda path: float(scores[path]), reverse=callback.mode == "max"):
                callback.best_k_models = scores
                callback.best_model_path, callback.best_model_score = ranked[0], scores[ranked[0]]
                if callback.kth_best_model_path:
                    callback.kth_best_model_path, callback.kth_value = ranked[-1], scores[ranked[-1]]

        metrics: dict[str, Tensor] = read_metrics(*args)
        # Lightning also reads the metrics on single ranks, where the others would never join the pooling.
        if callback.monitor in metrics and callback.monitor not in ("step", "epoch") and trainer.world_size == 1:
            value = metrics[callback.monitor]
            pooled = decisions.pool(callback.monitor, value, callback, restate=restate)
            metrics[callback.monitor] = value.new_tensor(pooled)
        return metrics

    for config in trainer.lr_scheduler_configs:
        add_scheduler(decisions, config.scheduler, config.monitor or "plateau")
    for callback in callbacks_of(trainer, "EarlyStopping"):
        decisions.replace(callback, "_evaluate_stopping_criteria", partial(stop_by_vote, callback))
    for callback in callbacks_of(trainer, "ModelCheckpoint"):
        decisions.replace(callback, "_monitor_candidates", partial(with_pooled_monitor, callback))
    saving.save_in_turns(trainer, decisions)
    saving.update_averages_by_swarm(trainer, decisions)
    return decisions


def new_callback(*arguments: Any) -> Any:
    """Return a `GossipCallback` that the program's Lightning accepts. Raises MissingExtraError if there is none."""
    if not (bases := callback_bases()):
        raise MissingExtraError("lightning_callback needs Lightning: pip install lightning")
    return _callback_class(bases)(*arguments)


@cache
def _callback_class(bases: tuple[type, ...]) -> type:
    # Lightning stores a callback's state in its checkpoints under the name of its class.
    return type(GossipCallback.__name__, (GossipCallback, *bases), {"__module__": __name__})


class GossipCallback:
    """Joins a swarm for the duration of `fit`. `swarm` is set only then, and only in the training processes."""

    state_key: str  # from Lightning's Callback, which `new_callback` adds as a base

    def __init__(self, ticket: str, evaluates_mean: bool, has_own_data: bool, join_options: Mapping[str, Any]) -> None:
        self._ticket = ticket
        self._evaluates_mean = evaluates_mean
        self._has_own_data = has_own_data
        self._join_options = join_options
        self._handle = TorchSwarmHandle()
        self._loaders: list[Any] = []  # the loaders that are currently sharded
        self._epochs: Epochs | None = None
        self._manual_schedules: dict[int, _ManualSchedule] = {}
        self._metrics_before_validation: dict[str, Tensor] = {}
        self._steps = 0  # this trainer's steps, as the swarm counts them
        self._resumed_epochs = 0  # added to `max_epochs` while a checkpoint is restored

    def __reduce__(self) -> tuple[Any, ...]:
        return new_callback, (self._ticket, self._evaluates_mean, self._has_own_data, self._join_options)

    @property
    def swarm(self) -> Swarm | None:
        return self._handle.swarm

    def state_dict(self) -> dict[str, Any]:
        """Return the number of epochs for Lightning's checkpoints, if it was raised to last until the run ends."""
        is_extended = self.swarm is not None and self._handle.is_extended
        return {"epochs": self._epochs.planned_epochs} if is_extended and self._epochs is not None else {}

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn == "fit" and trainer.max_epochs > 0:
            self._resumed_epochs = checkpoint["callbacks"].get(self.state_key, {}).get("epochs", 0)

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        check_version(trainer)
        # A member with its own data may have trained beyond `max_epochs`. Lightning refuses such a checkpoint, so raise
        # the limit until `on_train_start`.
        if self._resumed_epochs:
            trainer.fit_loop.max_epochs += self._resumed_epochs

    def on_train_start(self, trainer: Any, module: Any) -> None:
        trainer.fit_loop.max_epochs -= self._resumed_epochs
        self._resumed_epochs = 0
        self._epochs = Epochs(trainer)
        planned_steps = self._epochs.steps
        steps: dict[str, Any] = {} if self._ticket or "steps" in self._join_options else {"steps": planned_steps}
        if steps and not 0 < planned_steps < math.inf:
            raise SpecError(
                "this trainer has no last step: give the callback the number of steps that one machine "
                "would make, such as lightning_callback(steps=100_000)"
            )
        optimizers = (
            trainer.optimizers if module.automatic_optimization else ManuallyCountedOptimizers(trainer.optimizers)
        )
        # Pass the DistributedDataParallel wrapper, if any, so that `join` finds the process group.
        swarm = join(trainer.strategy.model or module, optimizers, self._ticket, **steps, **self._join_options)
        has_own_plan = self._has_own_data and bool(self._ticket)
        swarm.resume_at(share_done(swarm, self._steps_made(trainer), planned_steps, has_own_plan))
        announce(swarm, "lightning_callback", bool(self._ticket), planned_steps)
        batch = sum(loader.batch_size or 0 for loader in find_loaders(trainer.train_dataloader))
        swarm.on_batch_size(batch * trainer.accumulate_grad_batches if module.automatic_optimization else 0)
        self._handle.begin(swarm, [])
        self._handle.decisions = _share_decisions(trainer, swarm)
        self._handle.decisions.has_own_data = self._has_own_data
        if self._has_own_data:
            self._handle.on_own_data(find_loaders(trainer.train_dataloader))
            self._handle.extend_to_run_length(planned_steps, bool(self._ticket), self._epochs.extend)
        self._shard(trainer)
        if any(loader.num_workers or is_stream(loader) for loader in self._loaders):
            with preserve_random_state(module):
                # Restart the workers, which have prefetched from the unsharded data.
                iter(trainer.fit_loop._data_fetcher)
        self._steps = self._steps_made(trainer)
        if not module.automatic_optimization:
            positions = [
                schedule_position(scheduler_config.scheduler) for scheduler_config in trainer.lr_scheduler_configs
            ]
            self._manual_schedules = dict(enumerate(map(_ManualSchedule, positions)))
        self._sync_with_swarm(trainer)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._shard(trainer)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self._epochs is not None:
            self._epochs.restore_at_validation.close()
        for schedule in self._manual_schedules.values():
            schedule.epochs += 1

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if self._epochs is not None:
            self._epochs.restore_at_validation.close()
        self._metrics_before_validation = dict(trainer.callback_metrics)
        # A member's own model would get its best score while it knows only that member's data.
        if self._evaluates_mean or (self._has_own_data and saving.best_checkpoints(trainer)):
            self._handle.load_mean()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        before, self._metrics_before_validation = self._metrics_before_validation, {}
        metrics = trainer.callback_metrics
        self._handle.on_evaluation({name: value for name, value in metrics.items() if value is not before.get(name)})

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_index: int) -> None:
        # Restore the local model only now, because ModelCheckpoint saves the members' mean after validation has ended.
        self._handle.restore_local_model()
        self._sync_with_swarm(trainer, batch_index + 1)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_index: int) -> None:
        if (swarm := self.swarm) is None or (epochs := self._epochs) is None:
            return
        steps_before = self._steps
        self._steps = self._steps_made(trainer)
        if not module.automatic_optimization:
            epochs.steps_per_batch = self._steps / (trainer.fit_loop.total_batch_idx + 1) or 1.0
            for _ in range(steps_before, self._steps):
                swarm.step()
            for index, manual_schedule in self._manual_schedules.items():
                manual_schedule.on_batch(schedule_position(trainer.lr_scheduler_configs[index].scheduler))
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):
            # Undo Lightning's division of the loss by the number of accumulated batches.
            swarm.log(loss=loss.detach().float().mean() * trainer.accumulate_grad_batches)
        if trainer.log_every_n_steps and trainer.global_step % trainer.log_every_n_steps == 0:
            for logger in trainer.loggers:
                logger.log_metrics(self._handle.metrics(), step=trainer.global_step)
        has_ended = self._handle.has_ended(self._steps, epochs.is_last_batch)
        is_over = has_ended or (epochs.is_last_before_swa and batch_index + 1 == trainer.num_training_batches)
        if is_over:
            epochs.end_run(swarm.progress)
        self._sync_with_swarm(trainer)
        if is_over:
            self._handle.finish()  # before the trainer's last validation and checkpoint
            saving.share_averages(trainer, self._handle)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        saving.share_batch_statistics(trainer, self._handle)
        saving.choose_best(trainer, self._handle)
        self._leave()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self._leave(type(exception))

    def _leave(self, error: type[BaseException] | None = None) -> None:
        if self._epochs is not None:
            self._epochs.restore_at_validation.close()
            self._epochs.restore_after_fit.close()
        self._loaders = []
        self._manual_schedules = {}
        self._epochs = None
        self._handle.leave(error)

    def _steps_made(self, trainer: Any) -> int:
        assert self._epochs is not None
        if trainer.lightning_module.automatic_optimization or self._epochs.is_limited_by_max_steps:
            return trainer.global_step
        return trainer.fit_loop.total_batch_idx + 1

    def _shard(self, trainer: Any) -> None:
        """Shard any new training loaders. `reload_dataloaders_every_n_epochs` creates new ones during the run."""
        if not self._has_own_data:
            load_bare_streams(trainer.fit_loop._combined_loader)
        loaders = [] if self._has_own_data or self.swarm is None else find_loaders(trainer.train_dataloader)
        if loaders != self._loaders:
            self._loaders = loaders
            self._handle.shard(loaders)

    def _sync_with_swarm(self, trainer: Any, batches: int = 0) -> None:
        """Advance the schedules to the swarm's progress.

        A call before a batch passes `batches`, the 1-based number of that batch in its epoch. The epoch counter is then
        advanced too.
        """
        if (swarm := self.swarm) is None or (epochs := self._epochs) is None:
            return
        steps = epochs.steps if 0 < epochs.steps < math.inf else swarm.total_steps
        progress = swarm.progress
        if not self._handle.has_fallen_behind_swarm(self._steps, steps):
            return
        if batches:
            epochs.sync_with_swarm(progress, swarm.members, batches)
        positions_before = [
            schedule_position(scheduler_config.scheduler) for scheduler_config in trainer.lr_scheduler_configs
        ]
        with self._handle.advancing_schedules(self._schedules_with_known_interval(trainer)):
            self._advance_schedules(trainer, epochs, steps / epochs.epoch_scale, progress)
        for index, manual_schedule in self._manual_schedules.items():
            manual_schedule.position += (
                schedule_position(trainer.lr_scheduler_configs[index].scheduler) - positions_before[index]
            )

    def _schedules_with_known_interval(self, trainer: Any) -> list[Any]:
        """Return the schedules that are known to count either steps or epochs."""
        configs = enumerate(trainer.lr_scheduler_configs)
        return [
            scheduler_config.scheduler
            for index, scheduler_config in configs
            if self._manual_schedules.get(index, scheduler_config).interval
        ]

    def _advance_schedules(self, trainer: Any, epochs: Epochs, steps: float, progress: float) -> None:
        for index, scheduler_config in enumerate(trainer.lr_scheduler_configs):
            manual_schedule = self._manual_schedules.get(index)
            interval, frequency = (
                (scheduler_config.interval, scheduler_config.frequency)
                if manual_schedule is None
                else (manual_schedule.interval, 1)
            )
            if interval == "step":
                advance_schedule(
                    scheduler_config.scheduler, progress, round(steps / epochs.steps_per_batch) // frequency
                )
            elif interval == "epoch":
                length = math.ceil(round(epochs.planned_epochs / epochs.epoch_scale, 6) / frequency)
                if length:
                    position = epochs.schedule_epoch(progress) / epochs.epoch_scale // frequency
                    advance_schedule(scheduler_config.scheduler, position / length, length)
