"""A small regression model and training helpers, for tests that run several swarm members in one process."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

import gossip.torch

LISTEN = "tcp://127.0.0.1:0"
X = torch.randn(16, 8, generator=torch.Generator().manual_seed(1))


def network(seed: int = 1) -> Any:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 64), nn.LayerNorm(64), nn.Tanh(), nn.Linear(64, 1))


def join(model: Any, folder: Path, ticket: Any = "", optimizer: Any = None, steps: int = 10**6, **options: Any) -> Any:
    """Join the swarm that `ticket` names, or start a new swarm on localhost. The optimizer defaults to AdamW."""
    optimizer = optimizer or torch.optim.AdamW(model.parameters())
    return gossip.torch.join(model, optimizer, ticket, steps=steps, listen=LISTEN, folder=folder, **options)


def step(model: Any, optimizer: Any, times: int = 1) -> None:
    for _ in range(times):
        model.zero_grad()
        (model(X) - X[:, :1]).square().mean().backward()
        optimizer.step()


def step_until(condition: Callable[[], Any], swarm: Any) -> None:
    deadline = time.perf_counter() + 60
    while not condition():
        assert time.perf_counter() < deadline
        step(swarm.model, swarm.optimizer)
        time.sleep(0.01)


def distance(first: Any, second: Any) -> float:
    """Return the relative distance between two networks' first layers; about 1.4 with different seeds."""
    return float((first[0].weight - second[0].weight).detach().norm() / first[0].weight.detach().norm())
