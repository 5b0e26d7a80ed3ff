"""The callback for Hugging Face's Trainer that `hooks.trainer_callback` creates."""

import importlib
import math
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from torch import distributed
from transformers import TrainerCallback

from gossip.errors import SpecError
from gossip.loop.callbacks.decisions import Decisions
from gossip.loop.callbacks.swarm_handle import announce
from gossip.loop.checks.loop_watch import LoopWatch, caller_outside, wait_for_ended_loops
from gossip.torch.decisions import add_scheduler, samples_in
from gossip.torch.joining import DistributedModel, join
from gossip.torch.optim.schedules import advance_schedule
from gossip.torch.settings import WithPreprocessor
from gossip.torch.swarm import Swarm
from gossip.torch.trainers.hugging_face_epochs import extend_trainer
from gossip.torch.trainers.hugging_face_saving import Checkpoints
from gossip.torch.trainers.swarm_handle import TorchSwarmHandle, share_done

# The endings of an evaluation's figures that say nothing about the model.
NOT_QUALITY = ("epoch", "_runtime", "_per_second", "_time", "num_tokens", "tokens_seen")


class GossipCallback(TrainerCallback):
    """Joins a swarm when training begins, and leaves it at the end. See `trainer_callback` for the arguments."""

    def __init__(self, ticket: str, evaluates_mean: bool, has_own_data: bool, wishes: Mapping[str, Any]) -> None:
        self._ticket = ticket
        self._evaluates_mean = evaluates_mean
        self._has_own_data = has_own_data
        self._wishes = wishes
        self._handle = TorchSwarmHandle()
        self._watch: LoopWatch | None = None
        self._call: FrameType | None = None  # of `train`, which may begin several times with ever smaller batches
        self._checkpoints: Checkpoints | None = None
        self._had_peers = self._scores_mean = False
        self._samples_max = 0  # that the trainer would train on with its first batch size
        self._held_out_samples = 1
        self._planned_steps = 0  # the length of the trainer's schedule

    @property
    def swarm(self) -> Swarm | None:
        return self._handle.swarm

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        loop_frame = caller_outside("transformers.trainer_callback")
        call = _call_of_train(loop_frame)
        batch = (getattr(state, "train_batch_size", 0) or args.train_batch_size) * args.gradient_accumulation_steps
        if self.swarm is not None and call is self._call:
            self._continue_with_smaller_batch(self.swarm, batch, loop_frame, state, kwargs)
            return
        self._leave(KeyboardInterrupt)  # in case the previous run ended without calling its callbacks
        wait_for_ended_loops()
        ticket, has_own_data, wishes = self._ticket, self._has_own_data, self._wishes
        if getattr(args, "deepspeed", None) or getattr(args, "deepspeed_plugin", None):  # from `accelerate launch`
            raise SpecError("DeepSpeed splits a model across processes, but a swarm's member needs the whole model")
        steps: dict[str, Any] = {} if ticket or "steps" in wishes else {"steps": state.max_steps}
        model = kwargs["model"]  # not wrapped, even under DistributedDataParallel
        if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
            model = DistributedModel(model, distributed.group.WORLD)
        # `same` holds the settings on which all members must agree. The tokenizer or processor is added to them.
        same = WithPreprocessor(wishes.get("same"), kwargs.get("processing_class") or kwargs.get("tokenizer"))
        options: dict[str, Any] = {**steps, **wishes, "same": same}
        swarm = join(model, kwargs["optimizer"], ticket, **options)
        swarm.resume_at(share_done(swarm, state.global_step, state.max_steps, has_own_data and bool(ticket)))
        announce(swarm, "trainer_callback", bool(ticket), state.max_steps)
        swarm.on_batch_size(batch)
        self._call = call
        self._watch = LoopWatch(call, lambda: self._handle.leave(KeyboardInterrupt))
        self._handle.begin(swarm, [] if has_own_data else [kwargs["train_dataloader"]])
        self._handle.decisions = Decisions(swarm, lambda: self._held_out_samples)
        self._handle.decisions.has_own_data = has_own_data
        add_scheduler(self._handle.decisions, kwargs.get("lr_scheduler"), None)
        trainer = loop_frame.f_locals.get("self")
        if (handler := getattr(trainer, "callback_handler", None)) is not None:
            self._handle.decisions.replace(handler, "on_evaluate", partial(self._on_any_evaluation, handler))
            self._checkpoints = Checkpoints(trainer, self._handle, self._handle.decisions.hooks)
        # A member's own model would get its best score while it knows only that member's data.
        self._scores_mean = self._evaluates_mean or (has_own_data and bool(args.metric_for_best_model))
        self._had_peers = False
        self._planned_steps = state.max_steps
        if has_own_data:
            self._handle.on_own_data([kwargs["train_dataloader"]])
            self._handle.extend_to_run_length(
                self._planned_steps,
                bool(ticket),  # whether this member joins an existing swarm
                lambda total: args.max_steps < 0 and extend_trainer(loop_frame, state, total),
            )
        self._samples_max = state.max_steps * batch
        self._advance_schedule(kwargs.get("lr_scheduler"), state)

    def _continue_with_smaller_batch(
        self, swarm: Swarm, batch: int, loop_frame: FrameType, state: Any, parts: Mapping[str, Any]
    ) -> None:
        """Stay in the swarm when `auto_find_batch_size` begins again, with a new loader and schedule."""
        assert self._handle.decisions is not None
        self._handle.restore_local_model()
        if not self._ticket:
            swarm.keep_recipe_batch()
        swarm.on_batch_size(batch)
        self._handle.begin(swarm, [] if self._has_own_data else [parts["train_dataloader"]])
        add_scheduler(self._handle.decisions, parts.get("lr_scheduler"), None)
        self._planned_steps = state.max_steps
        steps = math.ceil(self._samples_max / batch)  # each step now counts for less
        if steps > state.max_steps and not swarm.is_private and extend_trainer(loop_frame, state, steps):
            self._handle.on_extended(self._planned_steps)
        self._advance_schedule(parts.get("lr_scheduler"), state)

    def _on_any_evaluation(
        self, handler: Any, call_callbacks: Any, args: Any, state: Any, control: Any, metrics: Any, **kwargs: Any
    ) -> Any:
        """Pool the metric that the trainer decides by, and turn the callbacks' wish to stop into a vote."""
        self._handle.on_evaluation({name: value for name, value in metrics.items() if not name.endswith(NOT_QUALITY)})
        decisions = self._handle.decisions
        metric = str(args.metric_for_best_model)
        metric = metric if metric.startswith("eval_") else f"eval_{metric}"
        if decisions is None or metric not in metrics:
            return call_callbacks(args, state, control, metrics, **kwargs)

        def restate(restated: Callable[[float], float]) -> None:
            state.best_metric = state.best_metric and restated(state.best_metric)

        self._held_out_samples = samples_in([handler.eval_dataloader])
        metrics[metric] = decisions.pool(metric, metrics[metric], restart=decisions.restart_schedulers, restate=restate)
        was_stopping = control.should_training_stop
        control = call_callbacks(args, state, control, metrics, **kwargs)
        control.should_training_stop = was_stopping or decisions.vote_to_stop(control.should_training_stop)
        return control

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._handle.restore_local_model()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._scores_mean and (control.should_evaluate or control.should_save):
            self._handle.load_mean()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self.swarm is None:
            return control
        self._had_peers |= self.swarm.members > 1
        self._advance_schedule(kwargs.get("lr_scheduler"), state)
        if self._handle.has_ended(state.global_step, state.global_step >= state.max_steps):
            self._handle.finish()  # before the trainer's last evaluation and checkpoint
            control.should_training_stop = True
            # The first name is that of transformers 4.41 and later.
            control.should_evaluate |= (getattr(args, "eval_strategy", None) or args.evaluation_strategy) == "steps"
            control.should_save |= args.save_strategy == "steps"
        self.on_epoch_end(args, state, control)
        return control

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **kwargs: Any) -> None:
        if self.swarm is not None and logs and "loss" in logs:
            if not self.swarm.sees_loss:  # the trainer's is a mean since its last log, by default over 500 steps
                self.swarm.log(loss=float(logs["loss"]))
            # Log to wandb directly, because Trainer's own wandb callback has already run.
            wandb = sys.modules.get("wandb")
            if "wandb" in args.report_to and wandb is not None and wandb.run is not None:
                wandb.log({**self._handle.metrics(), "train/global_step": state.global_step})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        has_own_best = args.load_best_model_at_end and state.best_model_checkpoint and self.swarm is not None
        if self._checkpoints is not None:
            self._checkpoints.choose_best()
        if self._checkpoints is not None and self._had_peers:
            self._checkpoints.protect_later_saves()
        if has_own_best:
            self._handle.discard_local_model()
        self._leave(KeyboardInterrupt if has_own_best else None)
        if has_own_best and self._had_peers:
            warnings.warn(
                f"this trainer has stopped before the run's end, so {state.best_model_checkpoint}, which it has "
                "loaded, is only this member's best model; let it train until the run is over",
                stacklevel=2,
            )

    def _advance_schedule(self, schedule: Any, state: Any) -> None:
        if self.swarm is not None and self._handle.has_fallen_behind_swarm(state.global_step, state.max_steps):
            with self._handle.advancing_schedules([schedule]):
                advance_schedule(schedule, self.swarm.progress, self._planned_steps)

    def _leave(self, error: type[BaseException] | None = None) -> None:
        """Leave the swarm. With an `error`, such as KeyboardInterrupt, the model's weights stay as they are."""
        if self._watch is not None:
            self._watch.stop()
        self._call = self._checkpoints = None
        self._handle.leave(error)


def _call_of_train(loop_frame: FrameType) -> FrameType:
    """Return the frame of the trainer's `train`, or else the loop's."""
    frame: FrameType | None = loop_frame
    while frame is not None:
        if frame.f_code.co_name == "train" and frame.f_locals.get("self") is loop_frame.f_locals.get("self"):
            return frame
        frame = frame.f_back
    return loop_frame


def tolerate_datasets_folder() -> None:
    """Add a dummy Dataset class if `datasets` is only a folder, which Trainer mistakes for Hugging Face's package."""
    with suppress(ImportError):
        module = importlib.import_module("datasets")
        if getattr(module, "__file__", None) is None:
            vars(module).setdefault("Dataset", type("Dataset", (), {}))
