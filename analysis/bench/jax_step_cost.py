"""Measures what gossip.arrays adds to a jitted step of Adam, in a member with one idle peer. Needs JAX and optax.

python analysis/bench/jax_step_cost.py [--parameters 10000000] [--batch 256]
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path

import jax
import optax

import gossip.arrays

LAYERS, STEPS, ROUNDS = 10, 15, 3

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--parameters", type=int, default=10_000_000)
parser.add_argument("--batch", type=int, default=256)
args = parser.parse_args()
width = round((args.parameters / LAYERS) ** 0.5)
inputs = jax.random.normal(jax.random.key(0), (args.batch, width))
optimizer = optax.adam(1e-4)


def new_params() -> list[jax.Array]:
    return [jax.random.normal(jax.random.key(n), (width, width)) / width**0.5 for n in range(LAYERS)]


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params, state):
    def loss(params):
        values = inputs
        for weight in params:
            values = jax.numpy.tanh(values @ weight)
        return ((values - inputs) ** 2).mean()

    updates, state = optimizer.update(jax.grad(loss)(params), state)
    return optax.apply_updates(params, updates), state


def seconds_per_step(params, state, after_step) -> float:
    for step in range(-3, STEPS):  # the first steps compile
        if step == 0:
            jax.block_until_ready(params)
            began = time.perf_counter()
        params, state = after_step(*train_step(params, state))
    jax.block_until_ready(params)
    return (time.perf_counter() - began) / STEPS


def member_seconds() -> float:
    with tempfile.TemporaryDirectory() as folder:
        state = optimizer.init(new_params())
        join = partial(gossip.arrays.join, state=state, listen="tcp://127.0.0.1:0")
        with (
            join(new_params(), steps=10**6, folder=Path(folder, "a")) as swarm,
            join(new_params(), swarm.ticket, folder=Path(folder, "b"), state=optimizer.init(new_params())),
        ):
            return seconds_per_step(swarm.params, state, swarm.step)


ratios = []
for _ in range(ROUNDS):
    plain = seconds_per_step(new_params(), optimizer.init(new_params()), lambda *both: both)
    ratios.append(member_seconds() / plain)
    print(f"plain {plain * 1e3:.0f} ms a step; in a swarm {ratios[-1]:.2f} times that", flush=True)
print(f"median {statistics.median(ratios):.2f}")
