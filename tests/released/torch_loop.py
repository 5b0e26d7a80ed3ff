"""Example PyTorch training loops that earlier releases save and the current version resumes.

`Loop` works with every release since the commit 8b88276. `LargeLoop` and `PrivateLoop` need a4f7bdc or later.
"""

from __future__ import annotations

from typing import Any

import torch

import gossip.torch
from tests.released.archives import ANY_PORT

SAVED_STEPS = 25  # the steps that a loop makes before it is saved
PRIVATE_STEPS = 40  # the steps that the private loop's privacy budget allows
UNSAVED_STEPS = 6  # the steps that the private loop makes after it is saved
# The width of a square layer for each model size that gossip handles differently (docs/torch.md). A model is "medium"
# above 524,288 values, and "streamed" above 16.8 million.
SIDES = {"small": 128, "medium": 730, "streamed": 4100}
# Both dtypes are covered, because gossip stores initial weights in 16 bits for bfloat16 and in 32 bits otherwise.
LARGE_LOOPS = {
    "medium": (SIDES["medium"], torch.float32),
    "medium-bfloat16": (SIDES["medium"], torch.bfloat16),
    "streamed": (SIDES["streamed"], torch.float32),
}


class Loop:
    """A linear regression with batch normalisation, Adam and a decaying rate."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.inputs = torch.randn(16, 3)
        self.model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)

    def join(self, member: Any = None, **options: Any) -> Any:
        return gossip.torch.join(self.model, self.optimizer, member, listen=ANY_PORT, **options)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.model(self.inputs)[:, 0] - self.inputs.sum(1)).square().mean().backward()
            self.optimizer.step()
            self.scheduler.step()

    def save(self, path: str, swarm: Any) -> None:
        gossip.torch.save(path, swarm, scheduler=self.scheduler)

    def load(self, path: str) -> Any:
        return gossip.torch.load(path, self.model, self.optimizer, scheduler=self.scheduler)

    def state(self) -> dict[str, Any]:
        tables = [self.model.state_dict(), *self.optimizer.state.values()]
        tensors = [{name: tensor.tolist() for name, tensor in table.items()} for table in tables]
        return {"tensors": tensors, "rates": self.scheduler.get_last_lr()}


class LargeLoop(Loop):
    """One large layer whose weights repeat, and shrink by 2 % in each step. So its files compress to almost nothing."""

    def __init__(self, name: str) -> None:
        side, dtype = LARGE_LOOPS[name]
        self.model = torch.nn.Linear(side, side, bias=False, device="meta", dtype=dtype)
        # A prime length, so that adjacent blocks of 256 weights differ.
        period = (torch.arange(1021) ** 3 % 1021 - 510) / 1024
        weights = period.to(dtype).repeat(side * side // len(period) + 1)[: side * side].clone()
        self.model.weight = torch.nn.Parameter(weights.view(side, side))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.model.weight.grad = self.model.weight.detach().clone()
            self.optimizer.step()
            self.scheduler.step()


class PrivateLoop(Loop):
    """A linear regression with Opacus."""

    def __init__(self) -> None:
        from opacus import PrivacyEngine

        torch.manual_seed(0)
        self.inputs = torch.randn(16, 3)
        model = torch.nn.Linear(3, 1)
        self.engine = PrivacyEngine(accountant="rdp")
        self.model, self.optimizer, _ = self.engine.make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), 0.02),
            data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(self.inputs), 16),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
