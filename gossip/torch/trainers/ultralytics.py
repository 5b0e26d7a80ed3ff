"""Makes a trainer of ultralytics (YOLO) a member of a swarm, through its callbacks. Does not import ultralytics.

That trainer derives its learning rate, warm-up and augmentation from its epoch. So its epochs are made the swarm's: it
starts in the epoch that the swarm has reached, and an epoch ends once the run has advanced by its steps.

A step of the swarm is one fully accumulated batch (`nbs` images). The optimizer steps more often during the warm-up, so
its own steps would not be proportional to the epochs.
"""

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from gossip.errors import SpecError
from gossip.loop.callbacks.decisions import replaced
from gossip.loop.callbacks.swarm_handle import announce
from gossip.loop.launch import environment
from gossip.torch.joining import join, unwrapped
from gossip.torch.sharding import BatchShardedSampler, ShardedSampler
from gossip.torch.swarm import ManuallyCountedOptimizers, Swarm
from gossip.torch.trainers.swarm_handle import TorchSwarmHandle

EVENTS = ("on_train_start", "on_train_epoch_start", "on_train_batch_end", "on_fit_epoch_end")
OWN_BEST_FILE = "own_best.pt"


@contextmanager
def training_in_swarm(trainer: Any) -> Iterator[None]:
    """Return a context in which `trainer.train()` joins the swarm that the environment variables describe.

    Raises:
        SpecError: If the trainer's length is given as a time.
    """
    if trainer.args.time:
        raise SpecError(f"time={trainer.args.time}: members cannot share a schedule in hours; give epochs= instead")
    if getattr(trainer, "ddp", False):  # it only starts a process for each GPU, and those join
        yield
        environment.claim()  # the processes of a second training must not join
        return
    callbacks = _Callbacks(trainer)
    with ExitStack() as hooks:
        hooks.push(lambda error, *_: callbacks.handle.leave(error))
        for event in EVENTS:
            trainer.add_callback(event, callback := getattr(callbacks, event))
            hooks.callback(trainer.callbacks[event].remove, callback)
        for method in ("optimizer_step", "validate", "save_model"):
            hooks.enter_context(replaced(trainer, method, getattr(callbacks, method)))
        yield


class _SwarmEpochs:
    """Stands in for the trainer's loader. An epoch has one batch at least, and lasts until `is_over` returns True."""

    def __init__(self, loader: Any, is_over: Callable[[], bool]) -> None:
        self._loader = loader
        self._is_over = is_over

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        while True:
            for batch in self._loader:
                yield batch
                if self._is_over():
                    return


class _Callbacks:
    """The callbacks of one training, and replacements for three of the trainer's methods."""

    def __init__(self, trainer: Any) -> None:
        self.handle = TorchSwarmHandle()
        self._trainer = trainer
        self._launch = environment.current()
        self._images_per_step = 1
        self._progress = 0.0  # the swarm's, with this member's batches since its last update
        self._uncounted_images = 0  # trained on since the last step of the swarm
        self._accumulated_batches = 0  # since the last step of the optimizer
        self._step_optimizer = trainer.optimizer_step
        self._is_passing_epoch = False  # the swarm has completed the next epoch too

    @property
    def _swarm(self) -> Swarm:
        assert self.handle.swarm is not None
        return self.handle.swarm

    @property
    def _swarm_epoch(self) -> int:
        """The swarm's epoch, from 0. The last one lasts until the run is over."""
        return min(int(self._progress * self._trainer.epochs + 1e-6), self._trainer.epochs - 1)

    def on_train_start(self, trainer: Any) -> None:
        ticket = self._launch.join
        self._images_per_step = trainer.batch_size * trainer.accumulate
        steps = math.ceil(trainer.epochs * len(trainer.train_loader) / trainer.accumulate)
        optimizers = ManuallyCountedOptimizers([trainer.optimizer])
        same = {"class names": dict(trainer.data["names"])}
        swarm = join(trainer.model, optimizers, ticket, steps=0 if ticket else steps, same=same)
        swarm.resume_at(trainer.start_epoch / trainer.epochs)
        self.handle.begin(swarm, [])
        self._progress = swarm.progress
        announce(swarm, "gossip run", bool(ticket), steps)
        # The moving average holds the weights from before a download, or before the run folder's checkpoint.
        if ticket or swarm.members > 1 or self._swarm_epoch > trainer.start_epoch:
            self._overwrite_moving_average()
            trainer.ema.updates = 0
        self._advance_loss_schedule(self._swarm_epoch - trainer.start_epoch)
        trainer.start_epoch = self._swarm_epoch

    def on_train_epoch_start(self, trainer: Any) -> None:
        if not isinstance(trainer.train_loader, _SwarmEpochs):  # the trainer makes a new one if memory runs out
            self._adopt_loader(trainer.train_loader)
        trainer.scheduler.last_epoch = max(trainer.epoch, self._swarm_epoch) - 1  # the trainer steps it next
        # Set the values that follow the warm-up, whose last batch a member may never see. The warm-up overwrites them.
        trainer.accumulate = max(1, round(self._images_per_step / trainer.batch_size))
        for group in trainer.optimizer.param_groups:
            if "momentum" in group and trainer.args.warmup_epochs > 0 and trainer.epochs > 1:
                group["momentum"] = trainer.args.momentum

    def optimizer_step(self, _: Callable[[], None]) -> None:
        """Leave the step to `on_train_batch_end`. The trainer would take the batches of peers for accumulated ones."""

    def on_train_batch_end(self, trainer: Any) -> None:
        swarm = self._swarm
        swarm.log(loss=trainer.loss)
        self._uncounted_images += trainer.batch_size
        self._accumulated_batches += 1
        if self._accumulated_batches >= trainer.accumulate:
            self._accumulated_batches = 0
            self._step_optimizer()
            while self._uncounted_images >= self._images_per_step:
                self._uncounted_images -= self._images_per_step
                swarm.step()
        batch_share = trainer.batch_size / self._images_per_step / swarm.total_steps
        self._progress = max(self._progress + batch_share, swarm.progress)
        self._is_passing_epoch = self._swarm_epoch > trainer.epoch + 1 and not trainer.stop
        if swarm.is_over:
            self._finish()

    def validate(self, validate: Callable[[], Any]) -> Any:
        """Skip the validation while catching up, or a member that validates slowly would never catch up."""
        if self._is_passing_epoch:
            return self._trainer.metrics, None
        metrics, fitness = validate()
        losses = [value for name, value in (metrics or {}).items() if name.startswith("val/")]
        self.handle.on_evaluation(({"val/loss": sum(losses)} if losses else {}) | (metrics or {}))
        return metrics, fitness

    def save_model(self, save_model: Callable[[], Any]) -> Any:
        return False if self._is_passing_epoch else save_model()

    def on_fit_epoch_end(self, trainer: Any) -> None:
        """Turn the trainer's wish to stop into a vote. A member that is alone is the majority."""
        if self.handle.swarm is not None and not self._is_passing_epoch:
            self._swarm.vote_to_end("early stopping" if trainer.stop else "")
            trainer.stop = False

    def _adopt_loader(self, loader: Any) -> None:
        if self._launch.own_data:
            self.handle.on_own_data([loader])
        else:
            batches, shard = loader.batch_sampler.sampler, self._swarm.sampler(loader.dataset)
            if self._trainer.args.rect:  # only the images of one batch have the same shape
                batches.sampler = BatchShardedSampler(batches.sampler, shard, batches.batch_size)
            else:
                batches.sampler = ShardedSampler(batches.sampler, shard)
            loader.reset()  # its workers may have prefetched from the undivided data
        self._accumulated_batches = 0
        self._trainer.train_loader = _SwarmEpochs(loader, self._is_epoch_over)

    def _is_epoch_over(self) -> bool:
        return self.handle.swarm is None or self._swarm_epoch > self._trainer.epoch

    def _advance_loss_schedule(self, epochs: int) -> None:
        """Skip epochs in a loss that changes its weights after each, as that of YOLO26 does."""
        model = unwrapped(self._trainer.model)
        if epochs > 0 and getattr(model, "criterion", None) is None:
            model.criterion = model.init_criterion()
        for _ in range(epochs):
            if hasattr(model.criterion, "update"):
                model.criterion.update()

    def _finish(self) -> None:
        """Leave with the final model, and have the trainer validate and save it as its last and best one."""
        trainer, is_first_rank = self._trainer, getattr(self._swarm, "is_first", True)
        with self._swarm.mean() as models:
            pass
        self.handle.leave()
        self._is_passing_epoch = False
        trainer.stop = True
        trainer.epochs = trainer.epoch + 1  # the last epoch is saved even with save=False
        if models == 1:  # no peer has a file to agree with, so the moving average and the best epoch stay
            return
        self._overwrite_moving_average()
        trainer.best_fitness = None
        if is_first_rank:
            notice = f"{trainer.last.name} and {trainer.best.name} will hold the common model"
            if trainer.best.exists():
                trainer.best.replace(trainer.best.with_name(OWN_BEST_FILE))
                notice += f". {OWN_BEST_FILE} is this member's best earlier epoch, which is not the common model"
            print(f"gossip: {notice}", file=sys.stderr)

    def _overwrite_moving_average(self) -> None:
        """Copy the model into the trainer's moving average, which is what it validates and saves."""
        values = unwrapped(self._trainer.model).state_dict()
        with torch.inference_mode():  # validation may have replaced the buffers by inference tensors
            for name, average in self._trainer.ema.ema.state_dict().items():
                if average.is_floating_point():  # not BatchNorm's counts of batches, which differ between members
                    average.copy_(values[name])
