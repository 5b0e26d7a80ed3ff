"""Defines `swarm.range` and `swarm.batches`, with which a loop that was written for one machine follows the swarm.

Such a loop computes its schedule from its counter, and saves in its last iteration. So the counter follows the swarm's
progress, and the last count is held back until the final model is loaded. Steps after that are undone.
"""

import builtins
import itertools
import operator
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Sized
from contextlib import ExitStack, suppress
from typing import Any, cast

import torch
from torch import nn
from torch.utils.data import DataLoader

from gossip.errors import SpecError
from gossip.loop.counter import next_count
from gossip.loop.seeds import own_seed, reseed
from gossip.loop.stop_vote import is_closed_by_break
from gossip.torch.instances import instances
from gossip.torch.optim.optimizers import unwrap_optimizers
from gossip.torch.optim.schedules import Rewind, advance_schedule, schedule_position, unwrap_schedule
from gossip.torch.pickling import UnsavedHook
from gossip.torch.plain.batch_size import BatchSizeWatch
from gossip.torch.plain.batch_source import Batches, BatchSource
from gossip.torch.plain.borrowed_rate import BorrowedRate
from gossip.torch.plain.found_schedules import FoundSchedules, find_schedulers
from gossip.torch.plain.interface import LoopSwarm

ROUNDING = 1e-6  # of a count that is computed from the progress


class PlainLoop:
    """The methods that `Swarm` and `Ranks` offer to a loop of the user's own. Both are a `LoopSwarm`."""

    _loop: Loop | None = None
    _batch_size_watch: BatchSizeWatch | None = None
    _found_schedules: FoundSchedules | None = None  # of a `with` block without `range`
    _own_steps = 0  # likewise
    _is_entered = _has_own_seeds = False
    _divides_data = False  # whether the loop has asked for a sampler, which shortens its epochs
    _may_resume_by_count = True
    _batch: int  # the samples in a step; 0 while they are unknown
    _on_plain_loop: Callable[[], None]
    on_batch_size: Callable[[int], None]
    resume_at: Callable[[float], None]

    def __enter__(self) -> Any:
        self._is_entered = True
        self._on_plain_loop()
        # A program that has no loader yet may still split its data, which all members must do alike.
        if cast(LoopSwarm, self).has_peers and instances(DataLoader):
            self._reseed()
        return self

    def _reseed(self) -> None:
        """Give the global generators seeds of this member's own, once, unless it has been alone so far."""
        swarm = cast(LoopSwarm, self)
        if not self._has_own_seeds and swarm.has_peers and not swarm.is_private:
            self._has_own_seeds = True
            reseed(swarm.key)
            torch.manual_seed(own_seed(swarm.key, torch.rand(2, device="cpu").tolist()))

    def range(self, start: int, stop: int | None = None, *, scheduler: Any = None) -> Iterator[int]:
        """Count a loop's steps or epochs like `range`, but together with the other members. Needs no `with` block.

        The count follows the swarm's progress, so it skips what the others have done. The last count always comes, and
        what the loop saves in it is the common model. Afterwards the member leaves the swarm. A `break` is a vote to
        end the run, and waits for the final model. If this is not the only member, the global generators of Python,
        NumPy and PyTorch get seeds of its own.

        Args:
            start: The first count, or without `stop` the number of counts. Above 1, it is that of a resumed loop,
                and says how far the weights have come that the model had at `join`.
            stop: The count after the last.
            scheduler: A PyTorch scheduler that the loop steps after each step or each epoch, or a list of several. It
                is advanced to the swarm's progress. Without it, gossip finds the optimizer's schedulers, and advances
                them once it has seen how the loop steps them.

        Raises:
            SpecError: If this swarm has had such a loop already, or an argument has the wrong type.
        """
        if self._loop is not None:
            raise SpecError(
                "this swarm has a loop already: call swarm.range() once, for the outermost loop, and use "
                "swarm.batches() only inside it"
            )
        try:
            counts = builtins.range(start) if stop is None else builtins.range(start, stop)
        except TypeError:
            raise SpecError(f"swarm.range({start!r:.40}): expected whole numbers, as for range()") from None
        self._on_plain_loop()
        self._loop = Loop(cast(LoopSwarm, self), counts, _checked_schedulers(scheduler))
        self.resume_at(self._loop.share_before(counts.start) if counts.start > 1 else 0.0)
        return Counts(self._loop, self._loop.run(self._reseed, leaves=not self._is_entered))

    def batches(self, loader: Iterable[Any]) -> Any:
        """Wrap the batches of an epoch of `range`, so that the members make each epoch together.

        A DataLoader or a sequence is divided among the members, unless this member has its own data. The epoch ends
        when the swarm's does. A loop of a single epoch needs no `range`.

        Returns:
            An iterable with the loader's length and attributes.
        """
        return Batches(loader, self._iterate)

    def _iterate(self: Any, loader: Any) -> Iterator[Any]:
        if self._loop is not None and not self._loop.has_ended:
            yield from self._loop.batches(loader)
            return
        if (
            self._loop is None
            and isinstance(loader, Sized)
            and 0 < 2 * operator.length_hint(loader) <= self.total_steps
        ):
            raise SpecError(
                f"swarm.batches() got {len(loader):,} batches for a run of {self.total_steps:,} steps; count the "
                "epochs around it with `for epoch in swarm.range(epochs)`"
            )
        for _ in self.range(1):
            yield from self._loop.batches(loader)

    def _infer_batch_size(self, model: nn.Module, hooks: ExitStack) -> None:
        """Take the batch size from the model's inputs, unless a trainer or `batches` states it first."""
        self._batch_size_watch = BatchSizeWatch(model)
        hooks.callback(self._batch_size_watch.close)

    def _step_in_loop(self, count_step: Callable[[], None]) -> None:
        if self._batch_size_watch is not None and (size := self._batch_size_watch.on_step()) and not self._batch:
            self.on_batch_size(size)
        if self._loop is None or self._loop.has_ended:
            count_step()
        else:
            self._loop.on_step(count_step)
        if self._loop is None and self._is_entered:
            self._step_in_block(cast(LoopSwarm, self))

    def _step_in_block(self, swarm: LoopSwarm) -> None:
        if self._found_schedules is None:
            self._reseed()
            schedulers = find_schedulers(unwrap_optimizers(swarm.optimizer))
            self._found_schedules = FoundSchedules(schedulers, may_count_epochs=not self._divides_data)
        self._own_steps += 1
        planned = swarm.planned_steps or swarm.total_steps
        steps_done = swarm.unwatched_progress * planned
        self._found_schedules.on_step(steps_done, planned, is_behind=steps_done > self._own_steps + 0.5)

    @property
    def _are_schedules_followed(self) -> bool:
        found = self._found_schedules if self._loop is None else self._loop.found_schedules
        return found is not None and found.are_followed


class Counts:
    """The iterator of `range`. A `for` loop gets a generator of its own, which a `break` closes at once.

    Otherwise a variable or a progress bar that holds this iterator would put off the vote.
    """

    def __init__(self, loop: Loop, counts: Generator[int]) -> None:
        self._loop = loop
        self._counts = counts

    def __next__(self) -> int:
        return next(self._counts)

    def __iter__(self) -> Iterator[int]:
        try:
            for count in self._counts:  # noqa: UP028 - `yield from` would close them before the vote
                yield count
        except GeneratorExit:
            if is_closed_by_break():
                self._loop.is_broken_off = True
                self.close()
            raise

    def close(self) -> None:
        self._counts.close()


class Loop:
    """One loop over `swarm.range`. On several ranks, all decide alike, since they see the same progress."""

    def __init__(self, swarm: LoopSwarm, counts: range, schedulers: Sequence[Any]) -> None:
        self.schedulers = schedulers
        self.count = counts.start - 1
        self.has_ended = self.is_broken_off = False
        optimizers = unwrap_optimizers(swarm.optimizer)
        found = [] if schedulers else find_schedulers(optimizers)
        self._borrowed_rate = BorrowedRate(optimizers[0], schedulers or found, lambda: swarm.peers_rate)
        self.found_schedules = FoundSchedules(found, False, self._borrowed_rate.give_back)
        self._swarm = swarm
        self._planned_steps = swarm.planned_steps or swarm.total_steps  # what its schedules were made for
        self._origin = _first_count(counts, self._planned_steps, None if swarm.has_peers else swarm.unwatched_progress)
        self._length = max(1, counts.stop - self._origin)
        self._last = counts.stop - 1
        self._is_by_epochs = self._planned_steps >= 2 * self._length
        self._rewind = Rewind()
        self._steps = self._iterations = 0  # this member's own
        self._first_step_samples = 0
        self._stepped_in = 0  # the iteration of the last step
        self._period = 0  # the iterations between the last two steps
        self._is_behind = False  # whether the swarm has ever been ahead of this member's steps
        self._first_positions: list[int] = []  # of the schedulers, at the current iteration's first step
        self._per_step: list[bool] | None = None if self._is_by_epochs else [True] * len(schedulers)
        self._source: BatchSource | None = None
        self._is_told_of_batches = False
        self._has_final_model = False
        self._final_values: list[torch.Tensor] = []
        self._hooks = ExitStack()

    def share_before(self, count: int) -> float:
        """Return the fraction of the run that is done when this count begins."""
        return min(1.0, (count - self._origin) / self._length) * self._planned_steps / self._swarm.total_steps

    def run(self, reseed_generators: Callable[[], None], leaves: bool) -> Generator[int]:
        swarm = self._swarm
        error: type[BaseException] | None = None
        try:
            reseed_generators()
            while self.count < self._last:
                self._begin_iteration()
                yield self.count
            self._finish(waits=True)
        except BaseException as interruption:  # a `break` or an error in the loop's body arrives as GeneratorExit
            if self.is_broken_off and not self._has_final_model and self._stop_early():
                raise
            is_complete = self._has_final_model or (self.count == self._last and not self._is_by_epochs)
            if not (is_complete and isinstance(interruption, GeneratorExit)):
                error = type(interruption)
                if leaves and len(swarm.keys) > 1:
                    swarm.notify(
                        f"the loop has ended at {swarm.unwatched_progress:.0%} of the run, without the final model"
                    )
            raise
        finally:
            self.has_ended = True
            self._restore_final_model()
            self._final_values = []
            self._hooks.close()
            if self._source is not None:
                self._source.close()
            if leaves and not sys.is_finalizing():  # by then the member has saved, and tensors are being freed
                swarm.__exit__(error, None, None)

    def _stop_early(self) -> bool:
        """Vote to end the run, and load the final model if it does end. Return whether the vote took its course."""
        with suppress(KeyboardInterrupt):  # Python cannot raise it from a `break`
            has_voted = self._swarm.stop_early()
            self._finish(waits=False)
            return has_voted
        return False

    def _begin_iteration(self) -> None:
        target = self._origin + int(self._swarm.unwatched_progress * self._length + ROUNDING)
        count = self.count + 1
        if self._is_by_epochs or not self._iterations:
            self._suggest_batches(has_skipped=target > count)
            count = max(count, target)
        elif self._period and self._stepped_in == self._iterations:  # never while gradients accumulate
            count = next_count(self.count, target, self._period)
        self._finish(waits=count >= self._last and not self._is_by_epochs)
        previous, self.count = self.count, self._last if self._has_final_model else min(count, self._last)
        self._iterations += 1
        self._advance_schedulers(pending_steps=0)
        if not self._is_by_epochs:
            return
        self.found_schedules.on_epoch(self.count - self._origin, self._length, self._is_behind)
        is_advanced = bool(self._per_step) or self.found_schedules.are_followed
        self._borrowed_rate.on_epoch(is_needed=self.count > previous + 1 and not is_advanced)
        self._swarm.publish_rate()

    def _suggest_batches(self, has_skipped: bool) -> None:
        if has_skipped and self._steps and self._source is None and not self._is_told_of_batches:
            self._is_told_of_batches = True
            self._swarm.notify(
                "this member makes whole epochs and skips others, so its schedule moves in jumps, and it may train on "
                "after the run's end. To make each epoch together, loop over swarm.batches(loader)"
            )

    def batches(self, loader: Any) -> Iterator[Any]:
        swarm = self._swarm
        if self._source is None or not self._source.is_of(loader):
            if self._source is not None:
                self._source.close()
            share_done = 0.0 if self._steps else swarm.unwatched_progress * self._length % 1
            self._source = BatchSource(loader, swarm, share_done if self._is_by_epochs else 0.0)
        is_last = self.count == self._last
        first = self._steps
        for batch in self._source.epoch(lambda: self._is_by_epochs and self._steps > first and len(swarm.keys) > 1):
            steps = self._steps
            try:
                yield batch
            except GeneratorExit:  # a `break` here only ends the epoch, but the last one's save needs the final model
                if is_last and self._is_by_epochs and self._length > 1 and is_closed_by_break():
                    self._stop_early()
                raise
            self._count_batch(getattr(loader, "batch_size", None) or 0, has_stepped=self._steps > steps)
            if self._is_by_epochs and self._steps > steps:  # never while gradients accumulate
                epochs_done = swarm.unwatched_progress * self._length + ROUNDING
                if self._has_final_model or (not is_last and epochs_done >= self.count + 1 - self._origin):
                    break
        self._finish(waits=is_last and self._is_by_epochs)

    def _count_batch(self, size: int, has_stepped: bool) -> None:
        """Tell the swarm how many samples the first step had, with all of its accumulated batches."""
        self._first_step_samples += size
        if has_stepped and self._steps == 1:
            self._swarm.on_batch_size(self._first_step_samples)

    def on_step(self, count_step: Callable[[], None]) -> None:
        """Count an optimizer step with `count_step`, or undo it if the final model is loaded."""
        if not self._final_values:
            count_step()
        self._finish(waits=False)
        positions = [schedule_position(scheduler) for scheduler in self.schedulers]
        if self._stepped_in < self._iterations:
            self._first_positions = positions
            self._period = self._iterations - self._stepped_in if self._steps else 0
        elif self._per_step is None:
            self._per_step = list(map(operator.ne, positions, self._first_positions, strict=False))
        self._steps += 1
        self._stepped_in = self._iterations
        self._advance_schedulers(pending_steps=1)
        progress = 1.0 if self._has_final_model else self._swarm.unwatched_progress
        self.found_schedules.on_step(progress * self._planned_steps, self._planned_steps, self._is_behind)
        self._borrowed_rate.follow()

    def _advance_schedulers(self, pending_steps: int) -> None:
        """`pending_steps` is the number of steps for which the loop has yet to step its schedulers."""
        planned = self._planned_steps
        progress = 1.0 if self._has_final_model else self._swarm.unwatched_progress
        self._is_behind |= progress * planned > self._steps + 0.5 or planned != self._swarm.total_steps
        if not (self._is_behind and self._per_step):
            return
        self._borrowed_rate.give_back()
        self._rewind.restore()
        for scheduler, is_per_step in zip(self.schedulers, self._per_step, strict=True):
            if is_per_step:
                advance_schedule(scheduler, progress - pending_steps / planned, planned)
            else:
                advance_schedule(scheduler, (self.count - self._origin) / self._length, self._length)
        if planned < self._swarm.total_steps:
            self._rewind.save(itertools.compress(self.schedulers, self._per_step))

    def _finish(self, waits: bool) -> None:
        """Load the final model if the run is over, after waiting for that if the loop has no more steps to make."""
        swarm = self._swarm
        if self._has_final_model:
            self._restore_final_model()
            return
        if waits:
            swarm.wait_for_end()
        if not swarm.is_over or swarm.is_private:  # a private member may only have spent its budget
            return
        with swarm.mean():
            self._has_final_model = True
        if swarm.digest:
            self._final_values = [tensor.detach().to("cpu", copy=True) for tensor in swarm.exchanged_tensors]
            swarm.trained_values.copies.on_final_model()
            if isinstance(average := swarm.trained_values.average.holder, nn.Module):  # it is updated after the step
                for module in average.modules():
                    hook = module.register_state_dict_pre_hook(self._before_saving_average)
                    self._hooks.enter_context(UnsavedHook(hook))

    def _before_saving_average(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        if not prefix:
            self._restore_final_model()

    def _restore_final_model(self) -> None:
        if self._final_values:
            for tensor, values in zip(self._swarm.exchanged_tensors, self._final_values, strict=True):
                tensor.data.copy_(values)
            self._swarm.restore_final_buffers()
            self._swarm.trained_values.copies.on_final_model()


def _first_count(counts: range, steps: int, progress: float | None) -> int:
    """Return the count at the beginning of the run. A loop from 1 may also be one from 0 that resumes, and so on.

    The epochs divide the run's `steps`. A member without peers is also where its `progress` says.
    """
    if counts.start <= 0 or counts.stop < 2 or steps < 2 * counts.stop:
        return counts.start if counts.start <= 1 else 0

    def mismatch(first: int) -> tuple[bool, float]:
        length = counts.stop - first
        distance = first != (counts.start == 1) if progress is None else abs(first + progress * length - counts.start)
        return bool(steps % length), distance

    return 1 if progress == 0 and counts.start == 1 else min((0, 1), key=mismatch)


def _checked_schedulers(scheduler: Any) -> list[Any]:
    given = [] if scheduler is None else list(scheduler) if isinstance(scheduler, list | tuple) else [scheduler]
    for candidate in given:
        if unwrap_schedule(candidate) is None:
            raise SpecError(
                f"scheduler= got a {type(candidate).__name__}: expected a PyTorch scheduler that counts steps or "
                "epochs. Leave out one that gets the count as an argument, and pass a ReduceLROnPlateau to "
                "swarm.agree_on()"
            )
    return [unwrap_schedule(candidate) for candidate in given]
