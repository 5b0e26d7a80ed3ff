"""Works out the steps and epochs of a loop with Accelerate: from `--steps`, its source, or its scheduler."""

import inspect
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gossip.errors import SpecError
from gossip.torch.trainers.accelerate_source import Code, Counter, LoopSource, is_pass_over

ROUNDING = 1e-6


@dataclass(frozen=True, slots=True)
class Plan:
    """What a loop would do on one machine. All steps are those of its optimizer."""

    steps: int
    steps_done: int  # by the checkpoint that it resumes from
    accumulation: int  # batches in a step
    first_pass: Any  # the iteration over its loader that is under way
    counters: Sequence[Counter]
    loop: Code | None  # the outermost one
    epochs: range  # its passes over the loader; empty unless it makes its steps in `for batch in loader`
    epoch_steps: float

    @property
    def can_skip(self) -> bool:
        """Whether the loop can be made to leave out steps."""
        return bool(self.epochs) or any(counter.steps for counter in self.counters)

    def steps_after(self, epoch: int) -> int:
        """Return the steps that are done when an epoch ends."""
        is_last = epoch >= self.epochs.stop - 1
        return self.steps if is_last else min(self.steps, math.ceil((epoch + 1) * self.epoch_steps - ROUNDING))


def read_plan(
    source: LoopSource, accelerator: Any, passes: Sequence[Any], schedules: Sequence[Any], given: int
) -> Plan:
    """Return the plan of the loop whose first step is under way.

    Args:
        source: The loop's source.
        accelerator: Its Accelerator.
        passes: The iterations over prepared loaders that are under way.
        schedules: Its schedulers, without wrappers.
        given: The value of `--steps`, or 0.

    Raises:
        SpecError: If the loop's length is unknown, or contradicts `given`.
    """
    period, has_last_step = source.accumulation()
    accumulation = period * (accelerator.gradient_accumulation_steps if accelerator.step else 1)
    counters = source.counters(accumulation)
    counter = min((each for each in counters if each.steps), key=lambda each: each.steps, default=None)
    iterated = source.loops[0].iterated()[0] if source.loops else None
    over_loader = [each for each in passes if is_pass_over(iterated, each.loader, each.iterator)]
    first_pass = (over_loader or passes)[-1]
    is_by_epochs = bool(over_loader) and len(source.loops) <= 2
    repetitions = [source.repetitions(number) for number in range(is_by_epochs, len(source.loops))]
    known = None if None in repetitions or not source.loops else math.prod(each[1] for each in repetitions if each)
    done = repetitions[-1][0] if len(repetitions) == 1 and repetitions[-1] else 0
    epoch_steps = 1 / accumulation  # for a loop that counts batches
    if is_by_epochs:
        epoch_steps = 0 if source.cuts_epochs() else _batches(accelerator, first_pass.loader) / accumulation
        if has_last_step or (period == 1 and accelerator.gradient_state.sync_with_dataloader):
            epoch_steps = math.ceil(epoch_steps)
        elif period > 1:
            epoch_steps = math.floor(epoch_steps)
    lengths = int((known or 0) * epoch_steps + ROUNDING), counter.steps if counter else 0
    own = min(filter(None, lengths), default=0)
    if given and counter and given != own:
        raise SpecError(f"--steps {given}: this loop stops after {own:,} steps; leave the option out")
    if not (steps := given or own or _scheduled_steps(schedules, accelerator)):
        raise SpecError(
            "the length of this loop with Accelerate cannot be read from its source or its scheduler; give the "
            "optimizer steps that it makes on one machine, as in: gossip run --steps 10000 -- COMMAND"
        )
    epochs = range(0)
    if is_by_epochs and known and not counter and (steps != own):
        epochs, epoch_steps = range(done, known), steps / known
    elif is_by_epochs and epoch_steps:
        needed = math.ceil(steps / epoch_steps - ROUNDING)
        makes_all = known and (len(source.loops) == 1 or not source.has_exit(1))
        done = done if known or not counter else int(counter.steps_done / epoch_steps)
        epochs = range(done, known if known and makes_all else min(known or needed, needed))
    steps_done = min(steps - 1, max([int(done * epoch_steps), *(each.steps_done for each in counters)]))
    loop = source.loops[-1] if source.loops else None
    return Plan(steps, steps_done, accumulation, first_pass, counters, loop, epochs, epoch_steps)


def _batches(accelerator: Any, loader: Any) -> int:
    """Return the batches of a whole epoch, or 0 for a stream. A resumed loop begins with a shortened loader."""
    with suppress(TypeError):
        return len(loader if loader in accelerator._dataloaders else _whole_loader(accelerator, loader))
    return 0


def _whole_loader(accelerator: Any, loader: Any) -> Any:
    return next((other for other in accelerator._dataloaders if other.dataset is loader.dataset), loader)


def _scheduled_steps(schedules: Sequence[Any], accelerator: Any) -> int:
    """Return the length of a OneCycleLR, or of a schedule from transformers or diffusers; otherwise 0."""
    steps_per_rank = accelerator.step_scheduler_with_optimizer and not accelerator.split_batches
    for schedule in schedules:
        names = {"num_training_steps": getattr(schedule, "total_steps", None)}
        for function in getattr(schedule, "lr_lambdas", ())[:1]:
            names = inspect.getclosurevars(function).nonlocals if inspect.isfunction(function) else {}  # type: ignore
            names = getattr(function, "keywords", names)
        if isinstance(steps := names.get("num_training_steps"), int):
            return steps // (accelerator.num_processes if steps_per_rank else 1)
    return 0
