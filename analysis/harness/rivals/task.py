"""What all methods train, and one node's training step in two halves: the gradient, then the update.

Batches, model, optimizer and learning-rate schedule are the package's own. The step has two halves because some methods
average the gradients in between.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip.data.store import Dataset, load_dataset
from gossip.models.interface import FlatModel, hidden_weights_of, segments_of
from gossip.sim.simulation import modelled_step_s
from gossip.spec import Experiment
from gossip.spec.sections import TrainSpec
from gossip.training.batches import Batches
from gossip.training.building import model_of
from gossip.training.optimizer import Optimizer
from gossip.training.trainer import learning_rate_at

Vector = NDArray[np.float32]


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """An experiment's model and data. No run changes them, so they are loaded once for all runs."""

    train: TrainSpec
    seed: int  # of the initial parameters, the same for all nodes
    model: FlatModel
    dataset: Dataset
    shards: tuple[NDArray[np.int64], ...]  # indices of training samples; node i has shard i modulo their number
    step_s: float  # of virtual time, on a node of median speed

    def accuracy(self, x: Vector, samples: int | None = None) -> float:
        """Of the parameters x, float32[dim], on about so many held-out samples, evenly picked; None for all of them."""
        stride = max(1, len(self.dataset.test_labels) // samples) if samples else 1
        images, labels = self.dataset.test_images[::stride], self.dataset.test_labels[::stride]
        return self.model.evaluate(x, np.ascontiguousarray(images), np.ascontiguousarray(labels)).accuracy


def task_of(experiment: Experiment, data_dir: str = "") -> Task:
    """The experiment's task, as `gossip simulate` would play it. Raises DataError where its data cannot be loaded."""
    dataset, model = load_dataset(experiment.recipe, data_dir or experiment.node.data_dir), model_of(experiment)
    shards = tuple(experiment.indices_of(shard, dataset.train_labels) for shard in range(experiment.data.shards))
    return Task(
        train=experiment.train,
        seed=experiment.seed,
        model=model,
        dataset=dataset,
        shards=shards,
        step_s=modelled_step_s(experiment, model.dim),
    )


class Learner:
    """One node's training. x, gradient: float32[dim]; momentum: the same, or None where the optimizer keeps none."""

    def __init__(self, task: Task, shard: int, order_seed: int, steps_total: int) -> None:
        """order_seed: 0 to 2**32 - 1, of the order of samples. steps_total: the learning rate falls to 0 over them."""
        self.x = task.model.init(task.seed)
        self.gradient = np.zeros_like(self.x)
        self.steps, self.steps_total = 0, steps_total
        self._task = task
        self._optimizer = Optimizer(task.train, segments_of(task.model), len(self.x), hidden_weights_of(task.model))
        self._batches = Batches(
            task.dataset, task.shards[shard], task.train.batch_first, order_seed, task.train.augmentation
        )

    @property
    def momentum(self) -> Vector | None:
        return self._optimizer.momentum

    @property
    def is_done(self) -> bool:
        return self.steps == self.steps_total

    def is_exchange_due(self, every_steps: int) -> bool:
        """Is an exchange due? It is every so many steps, and after the last."""
        return self.steps % every_steps == 0 or self.is_done

    def step(self) -> None:
        self.compute_gradient()
        self.apply_gradient()

    def compute_gradient(self) -> None:
        """Write the gradient of the next batch to `gradient`."""
        images, labels = self._batches.next(self._task.train.batch_first, self.steps)
        self._task.model.loss_and_grad(self.x, images, labels, self.gradient)

    def apply_gradient(self) -> None:
        """Update x by `gradient`, which the method may have changed."""
        train = self._task.train
        rate = learning_rate_at(self.steps / self.steps_total, train.learning_rate, train.warmup)
        self._optimizer.step(self.x, self.gradient, rate)
        self.steps += 1
