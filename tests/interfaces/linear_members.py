"""Trains one linear model through each of gossip's interfaces, so that a test can run against all of them.

Keras fixes its backend when it is imported. So its tests exist only where KERAS_BACKEND is set; see test_backends.py.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

X = np.random.default_rng(0).normal(size=(64, 40)).astype(np.float32)
X[:32, 20:] = X[32:, :20] = 0  # each half of the rows teaches half of the weights
TRUTH = np.random.default_rng(1).normal(size=(40, 20)).astype(np.float32)
RATES = {"sgd": 1.0, "momentum": 0.2, "adam": 0.03}


def loss(weight: np.ndarray) -> float:
    return float(np.square(X @ (weight - TRUTH)).mean())


def initial_weight(seed: int = 0, outputs: int = 20) -> np.ndarray:
    return np.random.default_rng(seed).normal(0, 0.1, (40, outputs)).astype(np.float32)


@dataclass
class Member:
    """One member's task. `before_step` gets the member, and after one step may leave the swarm by returning True."""

    folder: Path
    ticket: str = ""
    rows: np.ndarray = field(default_factory=lambda: X)
    weight: np.ndarray = field(default_factory=initial_weight)
    optimizer: str = "sgd"
    rate_factor: float = 1.0
    options: dict[str, Any] = field(default_factory=dict)
    before_step: Callable[[Member], object] = lambda member: time.sleep(0.003)
    steps_made: int = 0
    swarm: Any = None
    read: Callable[[], np.ndarray] = initial_weight  # returns a copy of the weights that the model holds now

    @property
    def targets(self) -> np.ndarray:
        return self.rows @ TRUTH[:, : self.weight.shape[1]]

    @property
    def join_options(self) -> dict[str, Any]:
        return {"steps": 10**6, "listen": "tcp://127.0.0.1:0", "folder": self.folder} | self.options

    def run_loop(self, swarm: Any, step: Callable[[], None]) -> None:
        with swarm:
            self.swarm = swarm
            while not (swarm.is_over or self.before_step(self)):
                step()
                self.steps_made += 1


def train_with_torch(member: Member) -> None:
    import torch

    import gossip.torch

    torch.set_num_threads(1)
    model = torch.nn.ParameterDict({"kernel": torch.nn.Parameter(torch.tensor(member.weight))})
    rate = member.rate_factor * RATES[member.optimizer]
    if member.optimizer == "adam":
        optimizer = torch.optim.Adam(model.parameters(), rate)
    else:
        optimizer = torch.optim.SGD(model.parameters(), rate, 0.9 * (member.optimizer == "momentum"))
    member.read = lambda: model["kernel"].detach().numpy().copy()

    def step() -> None:
        optimizer.zero_grad()
        (torch.tensor(member.rows) @ model["kernel"] - torch.tensor(member.targets)).square().mean().backward()
        optimizer.step()

    member.run_loop(gossip.torch.join(model, optimizer, member.ticket, **member.join_options), step)


def train_with_arrays(member: Member, xp: Any = np, compiled: Callable[[Any], Any] = lambda step: step) -> None:
    import gossip.arrays

    rate = member.rate_factor * RATES[member.optimizer]
    names = {"sgd": (), "momentum": ("trace",), "adam": ("mu", "nu")}[member.optimizer]
    state = {name: xp.zeros_like(member.weight) for name in names} | {"count": xp.asarray(0)}
    state["learning_rate"] = xp.asarray(rate, "float32")
    params = {"kernel": xp.array(member.weight)}
    member.read = lambda: np.array((params if member.swarm is None else member.swarm.params)["kernel"])

    @compiled
    def train(params: Any, state: Any) -> Any:
        update = 2 / member.targets.size * member.rows.T @ (member.rows @ params["kernel"] - member.targets)
        state = state | {"count": state["count"] + 1}
        if "trace" in state:
            update = state["trace"] = 0.9 * state["trace"] + update
        elif "mu" in state:
            state["mu"] = 0.9 * state["mu"] + 0.1 * update
            state["nu"] = 0.999 * state["nu"] + 0.001 * update**2
            correction = ((1 - 0.999 ** state["count"]) ** 0.5 / (1 - 0.9 ** state["count"])).astype("float32")
            update = correction * state["mu"] / (xp.sqrt(state["nu"]) + 1e-8)
        return {"kernel": params["kernel"] - rate * update}, state

    def step() -> None:
        nonlocal state
        _, state = swarm.step(*train(swarm.params, state))

    swarm = gossip.arrays.join(params, member.ticket, state=state, **member.join_options)
    member.run_loop(swarm, step)
    assert xp is np or train._cache_size() <= 1, "the step was compiled again"


def train_with_jax(member: Member) -> None:
    import jax

    train_with_arrays(member, jax.numpy, lambda step: jax.jit(step, donate_argnums=(0, 1)))


def keras_model(weight: np.ndarray, optimizer: Any, **options: Any) -> Any:
    import keras

    model = keras.Sequential([keras.Input((40,)), keras.layers.Dense(weight.shape[1], use_bias=False)])
    model.set_weights([weight])
    model.compile(optimizer, "mse", **options)
    return model


def train_with_keras(member: Member) -> None:
    import keras

    import gossip.keras

    rate = member.rate_factor * RATES[member.optimizer]
    if member.optimizer == "adam":
        optimizer = keras.optimizers.Adam(rate)
    else:
        optimizer = keras.optimizers.SGD(rate, 0.9 * (member.optimizer == "momentum"))
    model = keras_model(member.weight, optimizer)
    callback = gossip.keras.callback(member.ticket, has_own_data=False, **member.join_options)
    member.read = lambda: (callback.model or model).get_weights()[0]

    class Loop(keras.callbacks.Callback):
        def on_train_begin(self, logs: Any = None) -> None:
            member.swarm = callback.swarm
            member.before_step(member)

        def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
            member.steps_made += 1
            model.stop_training = model.stop_training or bool(member.before_step(member))

    rows, targets = np.tile(member.rows, (100, 1)), np.tile(member.targets, (100, 1))
    model.fit(rows, targets, len(member.rows), 10**4, verbose=0, shuffle=False, callbacks=[callback, Loop()])


Train = Callable[[Member], None]
INTERFACES = {"numpy": train_with_arrays, "jax": train_with_jax, "torch": train_with_torch, "keras": train_with_keras}
