"""Runs the non-IID task with gossip's built-in trainer: SGD with momentum, on a simulated LAN with steps of 20 ms."""

from dataclasses import replace
from unittest import mock

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import hidden_weight_slots, model_segments
from gossip.builtin.spec.experiment import Experiment, from_table
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.optimizer import Optimizer
from gossip.builtin.training.schedule import learning_rate_at
from gossip.rule import Rule
from gossip.sim.conditions import PRESETS
from gossip.sim.tuning import Tuning
from gossip.swarm.mixing.config import PolicyConfig
from harness.simulation import mean_bytes_sent, simulate
from harness.tasks.non_iid.setting import (
    BATCH,
    FILTERS,
    GROUPS,
    HIDDEN,
    SPLITS,
    STEP_S,
    Setting,
    Shard,
    Vector,
    make_shards,
)
from harness.workloads import cached_dataset

RATES = {"sgd": 0.02, "adamw": 0.001}


def convnet_experiment(setting: Setting, batch: int = BATCH, optimizer: str = "sgd") -> Experiment:
    """Build the experiment that trains the convnet with this setting."""
    norm = {"batch": ["batchnorm"], "group": [f"groupnorm {GROUPS}"], "none": []}[setting.norm]
    layers = [f"conv {FILTERS[0]} 5x5 same stride 2", *norm, "relu", f"conv {FILTERS[1]} 3x3 same stride 2", *norm]
    members = SPLITS[setting.split]
    train = {"batch": batch, "optimizer": optimizer, "learning_rate": RATES[optimizer] * setting.rate_factor}
    return from_table(
        {
            "name": "non-iid",
            "seed": setting.seed,
            "data": {"recipe": setting.data, "shards": members},
            "model": {"layers": [*layers, "relu", f"dense {HIDDEN}", "relu", "dense classes"]},
            "train": {"samples": setting.steps * members * BATCH, **train},
        }
    )


class Learner:
    """Trains one member's convnet without a network. Implements `rivals.rounds.Member`."""

    def __init__(self, setting: Setting, number: int, shard: Shard, batch: int = BATCH) -> None:
        experiment = convnet_experiment(setting, batch)
        self._shard = shard
        self._batch = batch
        self._train = experiment.train
        self._data = cached_dataset(setting.data)
        self._model = build_experiment_model(experiment)
        self._x = self._model.init(setting.seed)
        self._gradient = np.zeros_like(self._x)
        hidden = hidden_weight_slots(self._model)
        self._optimizer = Optimizer(experiment.train, model_segments(self._model), self._x.size, hidden)
        self._rng = np.random.default_rng([setting.seed, number])

    def step(self, progress: float) -> float:
        indices = self._rng.choice(self._shard, self._batch)
        data = self._data
        self._model.loss_and_grad(self._x, data.train_images[indices], data.train_labels[indices], self._gradient)
        rate = learning_rate_at(progress, self._train.learning_rate, self._train.warmup)
        self._optimizer.step(self._x, self._gradient, rate)
        return rate

    def read(self) -> Vector:
        return self._x

    def write(self, x: Vector) -> None:
        self._x[:] = x

    def is_statistic(self) -> NDArray[np.bool_]:
        """Return a mask of the flat vector that is true for BatchNorm's running statistics."""
        slots = self._model.layout.values()
        return np.concatenate([np.full(slot.end - slot.start, slot.is_statistic) for slot in slots])

    def accuracy(self) -> float:
        return self._model.evaluate(self._x, self._data.test_images, self._data.test_labels).accuracy


def train_swarm(setting: Setting, rule: Rule, optimizer: str = "sgd", delay: float = 0.0) -> tuple[float, float]:
    """Simulate a gossip swarm, with `delay` training steps of added one-way latency.

    Returns:
        The mean accuracy of the nodes' final models, and the mean bytes sent per node.
    """
    shards = make_shards(setting)
    # An experiment file cannot describe these shards.
    with mock.patch.object(Experiment, "indices_of", lambda _, shard, labels: shards[shard]):
        result = simulate(
            convnet_experiment(setting, optimizer=optimizer),
            nodes=len(shards),
            seed=setting.seed,
            conditions=replace(PRESETS["lan"], delay_s=PRESETS["lan"].delay_s + delay * STEP_S),
            step_s=STEP_S,
            together=True,
            tuning=Tuning(policy=PolicyConfig(rule=rule)),
        )
    return result["accuracy_mean"], mean_bytes_sent(result)
