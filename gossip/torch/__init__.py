"""Trains any PyTorch model in a swarm, with one `with` statement around the user's training loop.

import gossip.torch as gossip

with gossip.join(model, optimizer, "TICKET", steps=100_000) as swarm:  # omit the ticket to start a swarm
    loader = DataLoader(data, 64, sampler=swarm.sampler(data))
    while not swarm.is_over:
        for x, y in loader:
            loss = loss_fn(model(x), y)
            loss.backward()
            optimizer.step()  # peers' updates arrive here; never waits for the network
            optimizer.zero_grad()
            swarm.log(loss=loss)

The first member reads the ticket from `swarm.ticket`.
"""

from typing import TYPE_CHECKING, Any

from gossip.errors import MissingExtraError
from gossip.platforms.shell import install_extra

try:
    import torch as _  # noqa: F401
except ModuleNotFoundError as error:
    raise MissingExtraError(f"gossip.torch needs PyTorch: {install_extra('torch')}") from error

from gossip.torch.adjusted_loss import AdjustedLoss
from gossip.torch.checkpoint import load, restore, save
from gossip.torch.joining import join
from gossip.torch.privacy.secret_noise import seed_secretly
from gossip.torch.swarm import Swarm

if TYPE_CHECKING:
    from gossip.sim.torch_loops import simulate

__all__ = ["AdjustedLoss", "Swarm", "join", "load", "restore", "save", "seed_secretly", "simulate"]


def __getattr__(name: str) -> Any:
    if name == "simulate":  # loaded on first use, since a live member needs no simulator
        from gossip.sim.torch_loops import simulate

        return simulate
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
