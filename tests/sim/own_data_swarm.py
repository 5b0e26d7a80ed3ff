"""Test helper: a simulated group of nodes (a swarm), in which each member trains on its own private tabular data."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.runs.pooled_accuracy import member_data_metrics
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers

CLASS_CENTRES = {"cat": (0, 0), "dog": (5, 5), "fox": (0, 4), "owl": (5, 0), "wolf": (-3, 7)}
CLASSES = tuple(CLASS_CENTRES)
TRAIN_ROWS, HELD_OUT = 120, 30  # numbers of training and held-out rows for each of a member's classes
LAYERS = ("dense 32", "relu", "dense 32", "relu", "dense classes")


def sample_rows(classes: Sequence[str], count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return `count` noisy rows around the centre of each class, and their labels."""
    labels = np.repeat([CLASSES.index(name) for name in classes], count)
    points = np.array([*CLASS_CENTRES.values()])[labels] + np.random.default_rng(seed).normal(0, 0.8, (len(labels), 2))
    # Shift and scale the points into the range of uint8, and store each row as an image of two pixels.
    return (16 * (points + 6)).clip(0, 255).astype(np.uint8).reshape(-1, 1, 2, 1), labels


class OwnDataSwarm(SimSwarm):
    """A simulated swarm of members with private data. The first call of `add_member` starts the run."""

    def __init__(self, seed: int = 1, time_s: float = 30.0, step_s: float = 0.04) -> None:
        super().__init__(
            seed, SwarmSettings(time_s=time_s, has_local_holdout=True, every_steps=4, blocks=1.0, fragments=1)
        )
        self.checks_invariants = False
        self.model = build_model(resolve_layers(LAYERS, (1, 2, 1), len(CLASSES)), [0.5], [0.2])
        self.spec = TrainSpec(learning_rate=0.02, weight_decay=0.003)
        self.trainers: dict[str, Trainer] = {}
        self._timing = Timing(step_s)

    def samples(self, classes: Sequence[str], seed: int) -> Dataset:
        return Dataset(
            *sample_rows(classes, TRAIN_ROWS, seed), *sample_rows(classes, HELD_OUT, 100 + seed), is_own=True
        )

    def add_member(self, name: str, *classes: str) -> None:
        number = len(self.nodes)
        data = self.samples(classes, number)

        def workers(machine: Machine) -> InlineWorkers:
            indices = np.arange(len(data.train_labels))
            trainer = self.trainers[name] = Trainer(self.spec, self.seed, self.model, data, indices, order_seed=number)
            return InlineWorkers(self.world, machine, trainer, self.settings.every_steps)

        self.add(name, tuple(node.name for node in self.alive())[:1], self._timing, workers)

    def run_to_the_end(self) -> None:
        assert self.run(10 * self.settings.time_s, lambda: not self.alive())

    def result(self, name: str) -> dict[str, Any]:
        """Return the accuracy fields of a member's result."""
        evaluation = self.trainers[name].evaluate_probe()
        labels = [label for label, _, _ in evaluation.scores]
        return member_data_metrics(self.nodes[name].node.scores, CLASSES, evaluation.accuracy, labels)

    def class_accuracy(self, name: str, label: str) -> float:
        """Return the accuracy of a member's model on new rows of one class."""
        return self.model.evaluate(self.trainers[name].x, *sample_rows([label], 200, 999)).accuracy
