"""Trains parameters that are NumPy or JAX arrays in a swarm, with one `with` statement around the user's loop.

import gossip.arrays

with gossip.arrays.join(params, "TICKET", steps=10_000) as swarm:  # omit the ticket to start a swarm
    params = swarm.params
    while not swarm.is_over:
        params, state = train_step(params, state, next(batches))
        params = swarm.step(params)  # peers' updates arrive here; never waits for the network
params = swarm.params  # the common final model

The first member reads the ticket from `swarm.ticket`.
"""

from typing import TYPE_CHECKING, Any

from gossip.arrays.checkpoint import load, save
from gossip.arrays.swarm import Swarm, join

if TYPE_CHECKING:
    from gossip.sim.array_loops import simulate

__all__ = ["Swarm", "join", "load", "save", "simulate"]


def __getattr__(name: str) -> Any:
    if name == "simulate":  # loaded on first use, since a live member needs no simulator
        from gossip.sim.array_loops import simulate

        return simulate
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
