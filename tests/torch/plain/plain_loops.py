"""Training programs with the habits of real ones. Lines that end in `# +` are all that was added or changed for gossip.

Each fixes its seed, saves inside its loop to last.pt, and tells `observe` of each step's rows and learning rate.
"""

import copy
import math
import os
from collections.abc import Callable
from typing import Any

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossip.torch as gossip  # +

_generator = torch.Generator().manual_seed(0)
X = torch.randn(2400, 16, generator=_generator)
Y = (X @ torch.randn(16, 4, generator=_generator)).argmax(1)
ROWS = TensorDataset(torch.arange(len(X)))
STEPS, PEAK = 300, 0.02
Observe = Callable[[torch.Tensor, float], None]


def network() -> nn.Module:
    torch.manual_seed(7)
    return nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 4))


def backward(model: nn.Module, rows: torch.Tensor) -> None:
    nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()


def rate_at(share: float) -> float:
    return PEAK * min(10 * share + 0.01, (1 + math.cos(math.pi * share)) / 2)


def update_average(average: nn.Module, model: nn.Module, share: float) -> None:
    for slow, fast in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
        slow.lerp_(fast, share) if slow.is_floating_point() else slow.copy_(fast)


def by_steps_saving_first(observe: Observe) -> None:
    """Sets its rate by hand, accumulates, and saves before the step at round counts, as nanoGPT does."""
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    swarm = gossip.join(model, optimizer, steps=STEPS)  # +
    for step in swarm.range(STEPS + 1):  # +
        optimizer.param_groups[0]["lr"] = rate = rate_at(step / STEPS)
        if step % 50 == 0:
            torch.save({"step": step, "model": model.state_dict()}, "last.pt")
        for _ in range(2):
            backward(model, rows := torch.randint(len(X), (8,)))
        optimizer.step()
        optimizer.zero_grad()
        observe(rows, rate)
        if step >= STEPS:
            break


def by_steps_saving_last(observe: Observe) -> None:
    """Counts batches, of which two make a step. Has a scheduler, and an average whose decay counts its own updates."""
    model = network()
    average, updates = copy.deepcopy(model).requires_grad_(False), 0
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, PEAK, STEPS)
    swarm = gossip.join(model, optimizer, steps=STEPS, average=average)  # +
    for batch in swarm.range(1, 2 * STEPS + 1, scheduler=scheduler):  # +
        backward(model, rows := torch.randint(len(X), (8,)))
        if batch % 2 == 0:
            observe(rows, optimizer.param_groups[0]["lr"])
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            update_average(average, model, 0.02 + 1 / (updates := updates + 5))
        if batch % 100 == 0:
            torch.save({"step": batch, "average": average.state_dict(), "model": model.state_dict()}, "last.pt")


def by_epochs(observe: Observe) -> None:
    """Has a function for an epoch, a sampler with its own seed, a scheduler of epochs and an average, like timm."""

    def train_epoch(loader: Any) -> None:
        assert len(loader) == STEPS // 15 and loader.dataset is ROWS
        for (rows,) in loader:
            backward(model, rows)
            optimizer.step()
            optimizer.zero_grad()
            update_average(average, model, 0.02)
            observe(rows, optimizer.param_groups[0]["lr"])

    model = network()
    average = copy.deepcopy(model)
    loader = DataLoader(ROWS, 120, sampler=DistributedSampler(ROWS, 1, 0))
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 15)
    swarm = gossip.join(model, optimizer, steps=15 * len(loader), average=average)  # +
    for epoch in swarm.range(15, scheduler=scheduler):  # +
        loader.sampler.set_epoch(epoch)
        train_epoch(swarm.batches(loader))  # +
        scheduler.step()
        torch.save({"step": epoch, "model": model.state_dict(), "average": average.state_dict()}, "last.pt")


def without_optimizer(observe: Observe) -> None:
    """Updates by hand, on batches in a fixed order, and pickles the whole model after each epoch."""
    model = network()
    swarm = gossip.join(model, None, steps=STEPS)  # +
    for epoch in swarm.range(1, 3):  # +
        for start in swarm.batches(range(0, len(X), 16)):  # +
            model.zero_grad()
            backward(model, rows := torch.arange(start, start + 16))
            for parameter in model.parameters():
                parameter.data.add_(parameter.grad, alpha=-0.2 / epoch**4)
            swarm.step()  # +
            observe(rows, PEAK / epoch**4)
        torch.save(model, "whole.pt")
        torch.save({"model": torch.load("whole.pt", weights_only=False).state_dict()}, "last.pt")


def with_own_data(observe: Observe) -> None:
    """Has a scheduler for its own number of batches, which is a fifth as large on a member with a ticket."""
    model, batches = network(), list(torch.arange(len(X)).split(200 if os.environ["GOSSIP_JOIN"] else 40))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, PEAK, 5 * len(batches), pct_start=0.1)
    swarm = gossip.join(model, optimizer, steps=5 * len(batches), samples=len(X))
    for _ in swarm.range(5, scheduler=scheduler):
        for rows in swarm.batches(batches):
            backward(model, rows)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            observe(rows, optimizer.param_groups[0]["lr"])
        torch.save({}, "last.pt")


class Features(nn.Module):
    """Has random constants, and a statistic and a count that training changes."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(1 if os.environ["GOSSIP_JOIN"] else 0)
        self.register_buffer("order", torch.randperm(16, generator=generator))
        self.register_buffer("gains", 0.5 + torch.rand(16, generator=generator), persistent=False)
        self.register_buffer("centre", torch.zeros(16))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.centre = self.centre.lerp(x.mean(0), 0.05)
            self.seen += len(x)
        return (x - self.centre)[:, self.order] * self.gains


def stopping_early(observe: Observe) -> None:
    """Passes neither its scheduler nor its average, has buffers, and saves after a `break`."""
    model = nn.Sequential(Features(), network())
    average = torch.optim.swa_utils.AveragedModel(model, avg_fn=lambda slow, fast, _: slow.lerp(fast, 0.1))
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    swarm = gossip.join(model, optimizer, steps=2 * STEPS)
    epochs, loader = swarm.range(30), DataLoader(ROWS, 120, shuffle=True)
    for epoch in epochs:
        for number, (rows,) in enumerate(swarm.batches(loader)):
            backward(model, rows)
            optimizer.step()
            optimizer.zero_grad()
            average.update_parameters(model)
            observe(rows, optimizer.param_groups[0]["lr"] / 0.8**epoch)
            if number == 18:
                break
        scheduler.step()
        if epoch >= 12:
            break
    accuracy = (average.eval()(X).argmax(1) == Y).float().mean()
    torch.save({"model": model.state_dict(), "average": average.state_dict(), "accuracy": accuracy}, "last.pt")


def unaware(observe: Observe) -> None:
    """Has the `with` block, and keeps its seed, its schedule, its average and its saves as they were."""
    average = copy.deepcopy(model := network())
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    with gossip.join(model, optimizer, steps=STEPS) as swarm:
        for step in range(STEPS):
            optimizer.param_groups[0]["lr"] = rate = rate_at(step / STEPS)
            backward(model, rows := torch.randint(len(X), (16,)))
            optimizer.step()
            optimizer.zero_grad()
            update_average(average, model, 0.02)
            observe(rows, rate)
            if swarm.is_over:
                break
        torch.save({"model": model.state_dict()}, "last.pt")
    torch.save(average.state_dict(), "average")


def saving_if_better(observe: Observe) -> None:
    """Keeps its best model in three ways, and goes on with it. A third of its labels are wrong later on."""
    model, best_loss, best_epoch, best_weights = network(), math.inf, 0, {}
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    swarm = gossip.join(model, optimizer, steps=STEPS)
    for epoch in swarm.range(15):
        labels = Y if epoch < 10 else Y.masked_fill(torch.arange(len(Y)) % 3 == 0, 0)
        for (rows,) in swarm.batches(DataLoader(ROWS, 120, shuffle=True)):
            nn.functional.cross_entropy(model.train()(X[rows]), labels[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
            observe(rows, PEAK)
        if (loss := nn.functional.cross_entropy(model.eval()(X), Y).item()) < best_loss:
            best_loss, best_epoch, best_weights = loss, epoch, copy.deepcopy(model.state_dict())
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "unfinished")
            os.replace("unfinished", "best.pt")  # noqa: PTH105
            save_file(model.state_dict(), f"best-{epoch}.safetensors")
    torch.save({"final": model.state_dict(), "kept": best_weights, "loss": best_loss, "epoch": best_epoch}, "last.pt")


def saving_one_file(observe: Observe) -> None:
    """Saves to one file, under the keys of a compiled model, if a noisy score has improved, as nanoGPT does."""
    model, best_score = network(), 0.0
    optimizer = torch.optim.AdamW(model.parameters(), PEAK)
    swarm = gossip.join(model, optimizer, steps=STEPS)
    for step in swarm.range(STEPS + 1):
        if step % 10 == 0 and (score := 1 + torch.rand(()).item() * (step < STEPS)) > best_score:
            best_score = score
            torch.save({"model": model.state_dict(prefix="_orig_mod."), "score": score}, "last.pt")
        backward(model, rows := torch.randint(len(X), (16,)))
        optimizer.step()
        optimizer.zero_grad()
        observe(rows, PEAK)
