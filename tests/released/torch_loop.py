"""A user's PyTorch loop, which every release since 8b88276 can run."""

from __future__ import annotations

from typing import Any

import torch

import gossip.torch
from tests.released.archives import ANY_PORT

SAVED_STEPS = 25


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
