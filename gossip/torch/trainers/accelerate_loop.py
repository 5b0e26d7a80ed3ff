"""Makes an unedited loop with Accelerate follow the swarm. commands/programs/accelerate_hooks.py calls this.

`swarm.range` gives the count of each step. The loop cannot be told that count, so it is steered towards it: its epochs
end early, and its step counter, schedulers and averages are advanced. It makes every epoch, and its last step, so
whatever it does then still happens. It goes through the epochs that a latecomer has missed without stepping.
"""

import atexit
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import distributed, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from gossip.errors import SpecError
from gossip.loop.callbacks.swarm_handle import announce
from gossip.loop.launch import environment, failures
from gossip.loop.look import note_skipping
from gossip.platforms.processes import set_exit_status
from gossip.torch.joining import DistributedModel, join, unwrapped
from gossip.torch.optim.optimizers import parameter_owners, unwrap_optimizers
from gossip.torch.optim.schedules import Rewind, advance_schedule, schedule_parts, schedule_position, unwrap_schedule
from gossip.torch.pickling import UnsavedHook
from gossip.torch.program_variables import program_frames, program_variables
from gossip.torch.trainers.accelerate_averages import Averages
from gossip.torch.trainers.accelerate_plan import read_plan
from gossip.torch.trainers.accelerate_source import LoopSource

LEAD_STEPS_MAX = 4  # by which the count may be ahead of the swarm's progress, which arrives a little late
STRIDE_STEPS = 2  # the steps that show what the loop advances with each step
WASTED_STEPS = (
    "the run is over, and this loop's further steps change nothing. To end it with the run, let it count with "
    "swarm.range(); see docs/torch.md"
)


class Follower:
    """A number that the loop may advance with each step, such as a scheduler's position. If so, it follows the run."""

    def __init__(self, read: Callable[[], int], move_to: Callable[[int], None]) -> None:
        self._read, self._move_to = read, move_to
        self._last = self._origin = self._stride = 0

    def observe(self, position: int, follows_step: bool) -> None:
        """Call this before the loop's step number `position`. `follows_step` means that no epoch has ended since."""
        if not self._stride:
            value = self._read()
            self._stride = max(0, value - self._last) if follows_step else 0
            self._last, self._origin = value, value - self._stride * position

    def prepare_for(self, count: int) -> None:
        """Move to where the loop's own advance, which is still to come, leads to this count."""
        if self._stride:
            self._move_to(self._origin + self._stride * (count - 1))

    def would_pass(self, count: int) -> bool:
        """Return whether the loop's own advance leads beyond this count."""
        return bool(self._stride) and self._read() >= self._origin + self._stride * count


class AccelerateLoop:
    """The loop whose first step of `optimizer` is about to be made.

    Args:
        accelerator: The Accelerator that has prepared the optimizer.
        optimizer: The prepared optimizer. Only its steps are counted.
        passes: The iterations over prepared loaders that are under way.
        prepared_at: The functions and lines that have prepared the optimizer.

    Raises:
        SpecError: If the loop's model or length cannot be found.
    """

    def __init__(self, accelerator: Any, optimizer: Any, passes: Sequence[Any], prepared_at: Sequence[Any]) -> None:
        variables = [(variable.name, variable.value) for variable in program_variables()]
        self._optimizers = [*(other for other in accelerator._optimizers if other is not optimizer), optimizer]
        inner = unwrap_optimizers(self._optimizers)
        self._models = _trained_models(accelerator._models, inner)
        self._averages = Averages(variables, self._models)
        schedulers = _schedulers([*accelerator._schedulers, *(value for _, value in variables)], inner)
        self._plateaus = [each for each in schedulers if isinstance(each, ReduceLROnPlateau)]
        self._schedules = list(filter(None, map(unwrap_schedule, schedulers)))
        given = int(environment.current().steps or 0)
        self._plan = read_plan(LoopSource(prepared_at), accelerator, passes, self._schedules, given)
        self.first_pass = self._plan.first_pass
        self._has_ranks = accelerator.num_processes > 1
        self._followers = [
            Follower(partial(schedule_position, each), partial(_advance, each)) for each in self._schedules
        ]
        self._followers += [_counter_follower(*counter) for counter in self._averages.counters()]
        self._position = self._count = self._plan.steps_done  # of the next step: in the loop's view, and in the run
        self._epoch = self._plan.epochs.start
        self._steps = 0  # the loop's own, skipped ones included
        self._stepped_in = -1  # the epoch of the last one
        self._missed_updates = 0  # of the averages, for the counts that the last step has jumped
        self._is_steered = self._is_catching_up = self._has_ended = self._has_told_of_waste = False
        self._downloaded_averages: list[torch.Tensor] = []
        self._rewind = Rewind()
        self._hooks = ExitStack()
        self._thread = threading.get_ident()

    def join(self) -> None:
        """Join the swarm. Raises GossipError as `gossip.torch.join` does."""
        plan = self._plan
        model: Any = self._models[0] if len(self._models) == 1 else nn.ModuleList(self._models)
        model = DistributedModel(model, distributed.group.WORLD) if self._has_ranks else model
        note_skipping(plan.can_skip)
        self._swarm = swarm = join(model, self._optimizers, steps=plan.steps, average=self._averages or None)
        announce(swarm, "join", bool(environment.current().join), plan.steps)
        for plateau in self._plateaus:
            swarm.agree_on(plateau)
        self._counts = swarm.range(plan.steps_done, plan.steps)
        self._count = next(self._counts)
        # Its first gradients are those of other weights, and its rate is an early one.
        self._is_catching_up = swarm.has_peers or self._count > self._position
        if self._is_catching_up:
            self._downloaded_averages = [tensor.detach().to("cpu", copy=True) for tensor in self._averages.values()]
        if not self._has_ranks:  # often only the first rank saves
            self._watch_saves()

    def owns(self, optimizer: Any) -> bool:
        """Return whether a step of this optimizer now belongs to this loop."""
        return optimizer in self._optimizers and (not self._has_ended or self._is_running)

    def trains_on(self, this: Any) -> bool:
        """Return whether a new iteration over a loader is for training, and not for an evaluation."""
        first = self.first_pass
        if self._has_ended or not self._plan.epochs:
            return not self._has_ended and this.loader is first.loader
        is_other_data = this.loader.dataset is not first.loader.dataset
        return this.site == first.site and not (is_other_data and not self._models[0].training)

    def epoch(self, this: Any) -> Iterator[Any]:
        """Yield the batches of a new iteration over the loader, or the remaining ones of the first."""
        loader, is_first = this.loader, this is self.first_pass
        self._epoch += bool(self._plan.epochs) and not is_first
        if is_first and self._is_epoch_over():
            return
        # Accelerate steps at a loader's last batch. Here, passes over the loader do not end together with epochs.
        loader.end_of_dataloader = False
        batches = iter(self._swarm.batches(loader))
        with torch.random.fork_rng(devices=[], enabled=is_first):  # begin the same order again, but now divided
            if is_first:
                torch.set_rng_state(this.random_state)
            for _ in itertools.islice(batches, this.batches):
                pass
        while not (yield from self._until_epoch_ends(batches)):
            batches = iter(self._swarm.batches(loader))
        loader.end_of_dataloader = False
        if self._plan.epochs and self._epoch >= self._plan.epochs.stop - 1:
            self._finish()

    def _until_epoch_ends(self, batches: Iterator[Any]) -> Any:
        """Yield batches, and return whether the epoch is over. Steps that are worth little need more than one pass."""
        first = self._steps
        for batch in batches:
            steps = self._steps
            yield batch
            if self._steps > steps and self._is_epoch_over():
                return True
        return not (self._plan.epochs and self._is_steered and self._steps > first)

    def _is_epoch_over(self) -> bool:
        plan = self._plan
        is_cut = plan.epochs and (self._is_steered or self._position >= plan.steps)
        return self._has_ended or bool(is_cut and self._position >= plan.steps_after(self._epoch))

    def step(self, optimizer: Any, make_step: Callable[[], Any]) -> Any:
        """Make a step of one of the loop's optimizers with `make_step`, or leave it out."""
        is_counted = optimizer is self._optimizers[-1]
        if is_counted and (self._has_ended or self._position < self._plan.steps - 1 == self._count):
            self._tell_of_waste()
        is_counted &= not self._has_ended
        if is_counted:
            self._before_step()
        result = None
        if self._has_ended or self._is_catching_up:
            _skip_step(optimizer)
        else:
            result = make_step()
        if is_counted:
            self._after_step()
        return result

    def _tell_of_waste(self) -> None:
        is_wasted = self._has_ended or not self._plan.can_skip
        if is_wasted and not self._has_told_of_waste and getattr(self._swarm, "is_first", True):
            self._has_told_of_waste = True
            print(f"gossip: {WASTED_STEPS}", file=sys.stderr)

    def _before_step(self) -> None:
        plan = self._plan
        follows_step = self._stepped_in == self._epoch or bool(self._steps and plan.epochs and plan.epoch_steps <= 1)
        self._rewind.restore()
        self._rewind = Rewind()
        for follower in self._followers:
            follower.observe(self._position, follows_step)
        for average in self._averages.all:
            average.repeat_update(self._missed_updates if follows_step else 0)
            average.follow_until_begun()
        has_caught_up = self._steps >= STRIDE_STEPS and (self._position >= self._count or not plan.can_skip)
        if self._is_catching_up and (has_caught_up or self._is_last_step):
            self._is_catching_up = False
            for tensor, values in zip(self._averages.values(), self._downloaded_averages, strict=True):
                tensor.data.copy_(values)
            self._downloaded_averages = []

    @property
    def _is_last_step(self) -> bool:
        return self._position >= self._plan.steps - 1 and self._epoch >= self._plan.epochs.stop - 1

    def _after_step(self) -> None:
        plan, count = self._plan, self._count
        self._steps, self._stepped_in = self._steps + 1, self._epoch
        with suppress(AttributeError, TypeError):  # the loader may not know its batch size
            ranks = distributed.get_world_size() if self._has_ranks else 1
            self._swarm.on_batch_size(self.first_pass.loader.total_batch_size // ranks * plan.accumulation)
        if self._is_last_step:
            self._finish()
            self._count = plan.steps
        elif self._is_ahead():
            self._move_to(self._position)
        else:
            if count < plan.steps - 1 and (not self._is_catching_up or count <= self._position):
                self._count = next(self._counts)
            limit = plan.steps_after(self._epoch) if plan.epochs else plan.steps
            may_skip = plan.can_skip and self._steps >= STRIDE_STEPS
            self._move_to(max(self._position + 1, min(self._count, limit) if may_skip else 0))
        if self._is_steered or not self._position == self._count == count + 1:
            for follower in self._followers:
                follower.prepare_for(self._count)
            # The loop's step of a schedule must be undone if the count stays.
            pairs = zip(self._schedules, self._followers, strict=False)
            self._rewind.save(schedule for schedule, follower in pairs if follower.would_pass(self._count))
        self._missed_updates = 0 if self._count >= plan.steps - 1 else self._count - count - 1
        for average in self._averages.all if self._missed_updates > 0 else ():
            average.before_update()

    def _is_ahead(self) -> bool:
        """Return whether the count must wait for the run. It never waits where a loop may log or save."""
        lead = self._count - self._swarm.progress * self._plan.steps
        may_wait = self._plan.can_skip and self._position == self._count and self._position % 10 in (1, 3, 7)
        return may_wait and lead > LEAD_STEPS_MAX and len(self._swarm.keys) > 1 and self._count < self._plan.steps - 1

    def _move_to(self, position: int) -> None:
        skipped, self._position = position - self._position - 1, position
        self._is_steered |= skipped != 0
        for counter in self._plan.counters:
            counter.add(skipped)

    @property
    def _is_running(self) -> bool:
        return self._plan.loop is None or self._plan.loop.is_running

    def _finish(self) -> None:
        """Wait for the end of the run, load the final model, and leave."""
        if not self._has_ended:
            self._has_ended = True
            self._hooks.close()
            if self._count < self._plan.steps - 1:
                self._swarm.wait_for_end()
            for _ in self._counts:
                pass

    def finish_if_left(self, *_: Any) -> None:
        """If the program has left its loop early, vote to end the run, and wait for the final model."""
        if self._has_ended or threading.get_ident() != self._thread or not program_frames() or self._is_running:
            return
        if sys.exception() is None:  # otherwise it saves because of an error or Ctrl-C
            if len(self._swarm.keys) > 1:
                self._swarm.vote_to_end("the end of this member's loop")
            self._finish()

    def _watch_saves(self) -> None:
        """Call `finish_if_left` before the program saves, or replaces the weights."""
        holders = [average.holder for average in self._averages.all]
        for module in (each for each in (*self._models, *holders) if isinstance(each, nn.Module)):
            if not isinstance(module, torch.jit.ScriptModule):
                for register in module.register_state_dict_pre_hook, module._register_load_state_dict_pre_hook:
                    self._hooks.enter_context(UnsavedHook(register(lambda *_: self.finish_if_left())))
        for cls in {type(holder) for holder in holders if hasattr(holder, "copy_to")}:
            self._hooks.callback(setattr, cls, "copy_to", cls.copy_to)
            cls.copy_to = _after(self.finish_if_left, cls.copy_to)
        atexit.register(self._on_exit, os.getpid())

    def _on_exit(self, pid: int) -> None:
        if not self._has_ended and os.getpid() == pid and not hasattr(sys, "last_value") and len(self._swarm.keys) > 1:
            text = "the program has left its loop early, and ends without the common model"
            self._swarm.notify(text)
            failures.report(failures.Reason.NO_COMMON_MODEL, text)
            set_exit_status(failures.NO_COMMON_MODEL_STATUS)


def _after(first: Callable[[], None], method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        first()
        return method(*args, **kwargs)

    return call


def _skip_step(optimizer: Any) -> None:
    """Leave a prepared optimizer as if it had stepped."""
    optimizer.optimizer._opt_called = True  # or its scheduler would warn
    if optimizer.scaler is not None and optimizer.scaler.is_enabled():
        optimizer.scaler.update(optimizer.scaler.get_scale())


def _advance(schedule: Any, position: int) -> None:
    if position > schedule_position(schedule):
        advance_schedule(schedule, position / (position + 1), position + 1)


def _counter_follower(holder: Any, name: str) -> Follower:
    def move_to(count: int) -> None:
        value = getattr(holder, name)
        setattr(holder, name, value.fill_(count) if torch.is_tensor(value) else count)

    return Follower(lambda: int(getattr(holder, name)), move_to)


def _trained_models(prepared: Sequence[nn.Module], optimizers: Sequence[Any]) -> list[nn.Module]:
    optimized = parameter_owners(optimizers).keys()
    models = [model for model in dict.fromkeys(map(unwrapped, prepared)) if optimized & set(model.parameters())]
    if not models:
        raise SpecError("this loop trains no model that Accelerate has prepared; pass the model to `prepare` too")
    return models


def _schedulers(candidates: Sequence[Any], optimizers: Sequence[Any]) -> list[Any]:
    """Return the schedulers of these optimizers, without wrappers and without those inside another."""
    inner = [vars(each)["scheduler"] if type(each).__name__ == "AcceleratedScheduler" else each for each in candidates]
    kinds = torch.optim.lr_scheduler.LRScheduler, ReduceLROnPlateau
    found = [each for each in inner if isinstance(each, kinds) and unwrap_optimizers(each.optimizer)[0] in optimizers]
    nested = {part for each in found for part in schedule_parts(each) if part is not each}
    return [each for each in dict.fromkeys(found) if each not in nested]
