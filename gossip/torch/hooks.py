"""One line for those whose loop is somebody else's: Hugging Face's Trainer, and Lightning.

    trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=[gossip.torch.hooks.trainer_callback()])
    trainer = lightning.Trainer(callbacks=[gossip.torch.hooks.lightning_callback("TICKET")])

Such a trainer plans for itself: so many steps, by which its learning rate falls. In a swarm all members together make
them, so its learning rate follows the swarm's progress, and each member trains on its share of the data (sharding.py).
With Accelerate, give `join` what `accelerator.prepare` returns.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from torch import distributed
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gossip.errors import MissingExtraError, SpecError
from gossip.torch.joining import AmongRanks, join
from gossip.torch.loop_watch import LoopWatch, caller_outside
from gossip.torch.sharding import loaders_in, shard_loader
from gossip.torch.swarm import Swarm

__all__ = ["lightning_callback", "trainer_callback"]


def follow(schedule: Any, progress: float, steps: int) -> None:
    """Bring a schedule of so many steps to the swarm's place in its run, if it is not as far yet.

    Its trainer goes on to step it: so it stays one step short of its end, beyond which some fail and others rise again.
    """
    while hasattr(schedule, "scheduler"):  # as Accelerate wraps it
        schedule = schedule.scheduler
    if not isinstance(schedule, LRScheduler) or isinstance(schedule, ReduceLROnPlateau):
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has made no step: a latecomer's has not
        while schedule.last_epoch < int(progress * steps + 1e-6):
            schedule.step()
    schedule.last_epoch = min(schedule.last_epoch, max(0, steps - 1))


class _Membership:
    """The swarm that a trainer is in while it trains. Its methods may be called when it is in none."""

    def __init__(self) -> None:
        self.swarm: Swarm | None = None
        self._undo: list[Callable[[], None]] = []
        self._mean: contextlib.ExitStack | None = None  # what gives the model its own numbers back
        self._lock = threading.Lock()  # `leave` may be called by a LoopWatch too

    def begin(self, swarm: Swarm, loaders: Iterable[Any]) -> None:
        self.swarm = swarm
        self._undo = [shard_loader(loader, swarm.sampler) for loader in loaders]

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
            while self._undo:
                self._undo.pop()()
            swarm, self.swarm = self.swarm, None
            if swarm is not None:
                swarm.__exit__(error, None, None)


def trainer_callback(
    ticket: str = "", *, evaluates_mean: bool = False, has_own_data: bool = False, **wishes: Any
) -> Any:
    """For transformers.Trainer. ticket, wishes: as for `join`. The callback's `swarm` is the member while it trains.

    evaluates_mean: what the trainer evaluates and saves, the best model too, is the members' mean at that time.
    has_own_data: no other member has this dataset, so it is not divided among them.
    """
    try:
        from transformers import TrainerCallback
    except ModuleNotFoundError as error:
        raise MissingExtraError("trainer_callback needs Hugging Face's package: pip install transformers") from error

    class GossipCallback(TrainerCallback):
        def __init__(self) -> None:
            self._membership = _Membership()
            self._watch: LoopWatch | None = None

        @property
        def swarm(self) -> Swarm | None:
            return self._membership.swarm

        def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            self._leave(KeyboardInterrupt)  # the loop before this one ended without telling its callbacks
            if getattr(args, "deepspeed", None):
                raise SpecError("DeepSpeed spreads a model over processes, and a member of a swarm holds all of it")
            steps: dict[str, Any] = {} if ticket or "steps" in wishes else {"steps": state.max_steps}
            model = given["model"]  # the user's own, even where DistributedDataParallel trains it
            if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
                model = AmongRanks(model, distributed.group.WORLD)
            swarm = join(model, given["optimizer"], ticket, **steps, **wishes)
            self._watch = LoopWatch(
                caller_outside("transformers.trainer_callback"), lambda: self._membership.leave(KeyboardInterrupt)
            )
            self._membership.begin(swarm, [] if has_own_data else [given["train_dataloader"]])
            follow(given.get("lr_scheduler"), swarm.progress, state.max_steps)

        def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            self._membership.train_on()

        def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            if evaluates_mean and (control.should_evaluate or control.should_save):
                self._membership.show_mean()

        def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> Any:
            if self.swarm is None:
                return control
            follow(given.get("lr_scheduler"), self.swarm.progress, state.max_steps)
            if self.swarm.is_over:
                self._leave()  # now, so that the members' mean is what is evaluated and saved last
                control.should_training_stop = True
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
            self.on_epoch_end(args, state, control)
            return control

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **given: Any) -> None:
            if self.swarm is not None and logs and "loss" in logs:
                self.swarm.log(loss=logs["loss"])
                wandb = sys.modules.get("wandb")  # Trainer's own callback for it has logged already
                if "wandb" in args.report_to and wandb is not None and wandb.run is not None:
                    wandb.log({**self._membership.figures(), "train/global_step": state.global_step})

        def on_train_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            holds_best = args.load_best_model_at_end and state.best_model_checkpoint is not None
            if holds_best:
                self._membership.forget_own()
            self._leave(KeyboardInterrupt if holds_best else None)

        def _leave(self, error: type[BaseException] | None = None) -> None:
            if self._watch is not None:
                self._watch.stop()
            self._membership.leave(error)

    return GossipCallback()


def lightning_callback(
    ticket: str = "", *, evaluates_mean: bool = False, has_own_data: bool = False, **wishes: Any
) -> Any:
    """For lightning.Trainer, with one optimizer. ticket, wishes: as for `join`.

    evaluates_mean: what the trainer validates, and ModelCheckpoint saves then, is the members' mean at that time.
    has_own_data: no other member has this dataset, so it is not divided among them.
    """
    try:
        from lightning.pytorch import Callback
    except ModuleNotFoundError as error:
        raise MissingExtraError("lightning_callback needs Lightning: pip install lightning") from error

    class GossipCallback(Callback):
        def __init__(self) -> None:
            self._membership = _Membership()

        @property
        def swarm(self) -> Swarm | None:
            return self._membership.swarm

        def on_train_start(self, trainer: Any, module: Any) -> None:
            planned = trainer.estimated_stepping_batches
            steps: dict[str, Any] = {} if ticket or "steps" in wishes else {"steps": planned}
            if steps and not 0 < planned < math.inf:
                raise SpecError(
                    "this trainer has no last step: give the callback the number of steps that all members make "
                    "together, such as lightning_callback(steps=100_000)"
                )
            # What DistributedDataParallel wraps has the same names, and says which ranks there are.
            swarm = join(trainer.strategy.model or module, trainer.optimizers[0], ticket, **steps, **wishes)
            self._membership.begin(swarm, [] if has_own_data else loaders_in(trainer.train_dataloader))
            if (fetcher := getattr(trainer.fit_loop, "_data_fetcher", None)) is not None:
                iter(fetcher)  # workers of a DataLoader have read ahead already, in the old order
            self._follow(trainer)

        def on_validation_start(self, trainer: Any, module: Any) -> None:
            if evaluates_mean:
                self._membership.show_mean()

        def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, number: int) -> None:
            self._membership.train_on()  # not at the validation's end: ModelCheckpoint saves after that

        def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, number: int) -> None:
            if self.swarm is None:
                return
            self.swarm.log(loss=outputs["loss"] if isinstance(outputs, dict) else outputs)
            self._follow(trainer)
            if trainer.loggers and trainer.global_step % trainer.log_every_n_steps == 0:
                for logger in trainer.loggers:
                    logger.log_metrics(self._membership.figures(), step=trainer.global_step)
            if self.swarm.is_over:
                trainer.should_stop = True
                self._membership.leave()  # now, so that the members' mean is what is validated and saved last

        def on_train_end(self, trainer: Any, module: Any) -> None:
            self._membership.leave()

        def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
            self._membership.leave(type(exception))

        def _follow(self, trainer: Any) -> None:
            """Schedules count steps or epochs, as this trainer has planned them for itself."""
            assert self.swarm is not None
            steps = trainer.estimated_stepping_batches
            steps = steps if 0 < steps < math.inf else self.swarm.total_steps
            for each in trainer.lr_scheduler_configs:
                planned = steps if each.interval == "step" else trainer.max_epochs or 0
                if planned > 0:
                    follow(each.scheduler, self.swarm.progress, planned // each.frequency)

    return GossipCallback()
