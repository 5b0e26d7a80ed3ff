"""One process that trains an MLP on MNIST through one of gossip's interfaces, for analysis/bench/interfaces.py.

All interfaces get the same initial weights, optimizer and cosine schedule. The process takes its task as JSON, and
writes its steps' times and its result into its folder.
"""

import contextlib
import itertools
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from harness.workloads import cached_dataset

RATES = {"adam": 2e-3, "sgd": 0.03}
MOMENTUM = 0.9
WARM_UP_STEPS = 5
Weights = list[np.ndarray]  # each layer's matrix, [inputs, outputs]


@dataclass
class Task:
    interface: str  # torch, jax, or keras-BACKEND
    folder: str
    widths: list[int]
    optimizer: str
    batch: int
    steps: int
    seed: int
    number: int = 0
    members: int = 1  # it has every `members`-th class
    ticket_file: str = ""  # it joins once this exists, so that its libraries' start-up does not count
    is_plain: bool = False  # without gossip
    rate_share: float = 1.0
    step_s: float = 0.0  # steps are paced to this
    seconds: float = math.inf  # it leaves this long after it has met a peer


class Loop:
    """What the interfaces share: data, weights, pace and measurements."""

    def __init__(self, task: Task) -> None:
        self.task = task
        data = cached_dataset("mnist")
        rows = np.flatnonzero(np.asarray(data.train_labels[:20_000]) % task.members == task.number % task.members)
        self.inputs = np.asarray(data.train_images[rows], np.float32).reshape(-1, 784) / 255
        self.labels = np.asarray(data.train_labels[rows], np.int32)
        self.rate = RATES[task.optimizer] * task.rate_share
        self.options = {"steps": task.steps, "listen": "tcp://127.0.0.1:0", "folder": Path(task.folder, "run")}
        self.options["scaling"] = "none"  # so that all interfaces make the same steps
        self.times: list[float] = []
        self.peak_bytes = 0
        self._began = 0.0

    def weights(self) -> Iterator[np.ndarray]:
        rng = np.random.default_rng(self.task.seed)
        for shape in itertools.pairwise([784, *self.task.widths, 10]):
            yield rng.standard_normal(shape, np.float32) * (2 / shape[0]) ** 0.5

    def batches(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        rng = np.random.default_rng([self.task.seed, self.task.number])
        while True:
            rows = rng.integers(len(self.labels), size=self.task.batch)
            yield self.inputs[rows], self.labels[rows]

    def rate_at(self, swarm: Any) -> float:
        return self.rate * (1 + math.cos(math.pi * (swarm.progress if swarm else 0))) / 2

    def ticket(self) -> str:
        path = Path(self.task.ticket_file)
        while self.task.ticket_file and not (path.exists() and path.read_text()):
            Path(self.task.folder, f"{path.name}.awaited").write_text("yes")
            time.sleep(0.05)
        return path.read_text() if self.task.ticket_file else ""

    def on_joined(self, swarm: Any) -> None:
        """Publish the ticket. The founder then waits for a peer."""
        if swarm is not None:
            Path(self.task.folder, "ticket").write_text(swarm.ticket)
            while swarm.members < 2 and not self.task.ticket_file:
                time.sleep(0.05)

    def after_step(self, swarm: Any) -> bool:
        """Return whether to leave."""
        if self.times:
            time.sleep(max(0.0, self.times[-1] + self.task.step_s - time.perf_counter()))
        self.times.append(now := time.perf_counter())
        if len(self.times) % 10 == 0:
            Path(self.task.folder, "progress").write_text(f"{swarm.progress if swarm else 0:.4f}")
        self._began = now if len(self.times) == WARM_UP_STEPS else self._began
        is_measured = len(self.times) > WARM_UP_STEPS and now > self._began + self.task.seconds
        if is_measured or self.task.seconds == math.inf:
            return is_measured
        self.peak_bytes = max(self.peak_bytes, psutil.Process().memory_info().rss)
        return False

    def report(self, weights: Weights, swarm: Any) -> None:
        data = cached_dataset("mnist")
        values = np.asarray(data.test_images[: 10_000 if self.task.seconds == math.inf else 10]).reshape(-1, 784) / 255
        for weight in weights[:-1]:
            values = np.maximum(values @ weight, 0)
        result = {
            "accuracy": float(np.mean((values @ weights[-1]).argmax(1) == data.test_labels[: len(values)])),
            "digest": swarm and swarm.digest,
            "step_s": float(np.mean(np.diff(self.times[WARM_UP_STEPS:]))),
            "peak_bytes": self.peak_bytes,
        }
        Path(self.task.folder, "result.json").write_text(json.dumps(result))

    def run(self, join: Callable[..., Any], step: Callable[[Any, Any], None]) -> Any:
        with contextlib.nullcontext() if self.task.is_plain else join(self.ticket(), **self.options) as swarm:
            self.on_joined(swarm)
            for batch in self.batches():
                step(swarm, batch)
                if self.after_step(swarm) or (swarm is not None and swarm.is_over):
                    break
        return swarm


def with_torch(loop: Loop) -> None:
    import torch

    import gossip.torch

    torch.set_num_threads(1)
    model = torch.nn.ParameterList(map(torch.from_numpy, loop.weights()))
    is_adam = loop.task.optimizer == "adam"
    optimizer = (torch.optim.Adam if is_adam else partial(torch.optim.SGD, momentum=MOMENTUM))(model.parameters())

    def step(swarm: Any, batch: Any) -> None:
        values, labels = map(torch.from_numpy, batch)
        for number, weight in enumerate(model):
            values = (values.relu() if number else values) @ weight
        optimizer.param_groups[0]["lr"] = loop.rate_at(swarm)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(values, labels.long()).backward()
        optimizer.step()

    swarm = loop.run(partial(gossip.torch.join, model, optimizer), step)
    loop.report([weight.detach().numpy() for weight in model], swarm)


def with_jax(loop: Loop) -> None:
    import jax
    import optax

    import gossip.arrays

    params = list(map(jax.numpy.array, loop.weights()))
    optimizer = optax.scale_by_adam() if loop.task.optimizer == "adam" else optax.trace(MOMENTUM)
    state = optimizer.init(params)

    @partial(jax.jit, donate_argnums=(0, 1))
    def train(params: Any, state: Any, inputs: Any, labels: Any, rate: Any) -> Any:
        def loss(params: Any) -> Any:
            values = inputs
            for number, weight in enumerate(params):
                values = (jax.nn.relu(values) if number else values) @ weight
            return optax.softmax_cross_entropy_with_integer_labels(values, labels).mean()

        updates, state = optimizer.update(jax.grad(loss)(params), state)
        return jax.tree.map(lambda weight, update: weight - rate * update, params, updates), state

    def join(ticket: str, **options: Any) -> Any:
        nonlocal params
        swarm = gossip.arrays.join(params, ticket, state=state, **options)
        params = swarm.params
        return swarm

    def step(swarm: Any, batch: Any) -> None:
        nonlocal params, state
        params, state = train(params, state, *batch, loop.rate_at(swarm))
        if swarm is not None:
            params, state = swarm.step(params, state)
        jax.block_until_ready(params)

    swarm = loop.run(join, step)
    loop.report(list(map(np.asarray, swarm.params if swarm else params)), swarm)


def with_keras(loop: Loop) -> None:
    os.environ["KERAS_BACKEND"] = loop.task.interface.removeprefix("keras-")
    import keras

    import gossip.keras

    hidden = [keras.layers.Dense(width, "relu", use_bias=False) for width in loop.task.widths]
    model = keras.Sequential([keras.Input((784,)), *hidden, keras.layers.Dense(10, use_bias=False)])
    model.set_weights(list(loop.weights()))
    schedule = keras.optimizers.schedules.CosineDecay(loop.rate, loop.task.steps)
    is_adam = loop.task.optimizer == "adam"
    optimizer = keras.optimizers.Adam(schedule, epsilon=1e-8) if is_adam else keras.optimizers.SGD(schedule, MOMENTUM)
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    member = gossip.keras.callback(loop.ticket(), **loop.options)
    watch = keras.callbacks.LambdaCallback(
        on_train_begin=lambda logs: loop.on_joined(member.swarm),
        on_train_batch_end=lambda batch, logs: loop.after_step(member.swarm) and setattr(model, "stop_training", True),
    )
    model.fit(loop.batches(), verbose=0, shuffle=False, callbacks=[watch] if loop.task.is_plain else [member, watch])
    loop.report(model.get_weights(), member.swarm)


if __name__ == "__main__":
    given = Task(**json.loads(sys.argv[1]))
    {"torch": with_torch, "jax": with_jax}.get(given.interface, with_keras)(Loop(given))
