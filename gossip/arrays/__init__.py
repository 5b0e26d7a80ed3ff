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

from __future__ import annotations

from gossip.arrays.checkpoint import load, save
from gossip.arrays.simulation import simulate
from gossip.arrays.swarm import Swarm, join

__all__ = ["Swarm", "join", "load", "save", "simulate"]
