"""Loops with Accelerate in the styles of common examples. They fit a line, and know nothing of gossip."""

import copy
import itertools
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from accelerate import Accelerator
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

STEPS, EPOCHS, BATCH = 200, 5, 4
WEIGHTS = torch.tensor([1.0, 2.0, 3.0, 4.0])
X = torch.randn(STEPS // EPOCHS * 2 * BATCH, 4, generator=torch.Generator().manual_seed(0))
Pace = Callable[[torch.Tensor], None]  # gets the rows of each batch


def linear_decay(step: int, *, num_training_steps: int) -> float:
    return max(0.0, 1 - step / num_training_steps)


class Job:
    """What each program prepares. Its loader has two batches for each step, unless it is made with `doubles`."""

    def __init__(self, pace: Pace, accumulation: int = 1, doubles: bool = False) -> None:
        self.pace, self.accelerator = pace, Accelerator(cpu=True, gradient_accumulation_steps=accumulation)
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        rows = torch.arange(len(X))
        self.reference, self.held_out = self.accelerator.prepare(copy.deepcopy(model), DataLoader(rows[:8], 4))
        loader = DataLoader(rows, BATCH * (1 + doubles))
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        self.model, self.optimizer, self.loader = self.accelerator.prepare(model, optimizer, loader)

    def decay(self, steps: int = STEPS) -> Any:
        decay = partial(linear_decay, num_training_steps=steps)
        return self.accelerator.prepare(lr_scheduler.LambdaLR(self.optimizer.optimizer, decay))

    def loss(self, rows: torch.Tensor) -> torch.Tensor:
        return (self.model(X[rows]).squeeze(1) - X[rows] @ WEIGHTS).square().mean()

    def backward(self, rows: torch.Tensor) -> None:
        self.pace(rows)
        self.accelerator.backward(self.loss(rows))

    def validate(self) -> int:
        return sum(len(rows) for rows in self.held_out)

    def saved(self, **values: Any) -> dict[str, Any]:
        return {"weights": self.model.state_dict()["weight"].tolist()[0], **values}


def accumulating(pace: Pace) -> dict[str, Any]:
    job, args = Job(pace, accumulation=2), SimpleNamespace(max_train_steps=STEPS, epochs=EPOCHS + 1)
    scheduler, average = job.decay(), AveragedModel(job.model, multi_avg_fn=get_ema_multi_avg_fn(0.97))
    global_step, validated = 0, job.validate()
    for _ in range(args.epochs):
        for _step, rows in enumerate(job.loader):
            with job.accelerator.accumulate(job.model):
                job.backward(rows)
                job.optimizer.step()
                scheduler.step()
                job.optimizer.zero_grad()
            if job.accelerator.sync_gradients:
                average.update_parameters(job.model)
                global_step += 1
            if global_step >= args.max_train_steps:
                break
        validated += job.validate()
    state = {name: tensor.flatten().tolist() for name, tensor in average.state_dict().items()}
    return job.saved(average=state["module.weight"], validated=validated, rate=scheduler.get_last_lr())


def by_epochs(pace: Pace) -> dict[str, Any]:
    """Accumulates by hand, steps its scheduler with each epoch, and saves inside the loop."""
    job = Job(pace)
    scheduler, ema = lr_scheduler.StepLR(job.optimizer.optimizer, 2, 0.5), copy.deepcopy(job.model)

    def train_epoch() -> None:
        for number, rows in enumerate(job.loader):
            job.backward(rows)
            if (number + 1) % 2 == 0:
                job.optimizer.step()
                job.optimizer.zero_grad()
                ema.weight.data.lerp_(job.model.weight.data, 0.03)

    for epoch in range(1, EPOCHS + 1):
        train_epoch()
        scheduler.step()
        if epoch == EPOCHS:
            return job.saved(average=ema.weight.tolist()[0], rate=scheduler.get_last_lr())
    return {}


def own_schedule(pace: Pace) -> dict[str, Any]:
    job, done = Job(pace, doubles=True), 0
    for _ in range(EPOCHS):
        for rows in job.loader:
            job.optimizer.param_groups[0]["lr"] = 0.05 * (1 - done / STEPS)
            job.backward(rows)
            job.optimizer.step()
            job.optimizer.zero_grad()
            done += 1
    return job.saved(rate=job.optimizer.param_groups[0]["lr"])


def by_steps(pace: Pace) -> dict[str, Any]:
    job = Job(pace, doubles=True)
    scheduler = lr_scheduler.OneCycleLR(job.optimizer.optimizer, 0.05, STEPS, cycle_momentum=False)
    batches, state = (rows for _ in itertools.count() for rows in job.loader), SimpleNamespace(step=0)
    while state.step < STEPS:
        job.backward(next(batches))
        job.optimizer.step()
        scheduler.step()
        job.optimizer.zero_grad()
        state.step += 1
    return job.saved(step=state.step, position=scheduler.last_epoch)


def opaque(pace: Pace, has_scheduler: bool = False, stops_at: int = 0) -> dict[str, Any]:
    """Its source does not show the number of its epochs."""
    job = Job(pace, doubles=True)
    scheduler, epochs = job.decay() if has_scheduler else None, iter(range(EPOCHS))
    for epoch in epochs:
        for rows in job.loader:
            job.backward(rows)
            job.optimizer.step()
            job.optimizer.zero_grad()
            if scheduler:
                scheduler.step()
        if epoch + 1 == stops_at:
            break
    return job.saved()
