"""Defines the task that the simulated baseline methods train, and one node's training step.

Batches, model, optimizer and learning-rate schedule are the same as in gossip's built-in trainer. A step is split into
computing and applying the gradient, because some methods average the gradients in between.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel, hidden_weight_slots, model_segments
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.batches import Batches
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.optimizer import Optimizer
from gossip.builtin.training.schedule import learning_rate_at
from gossip.data.store import Dataset, load_dataset
from gossip.sim.costs import modelled_step_s

Vector = NDArray[np.float32]


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """An experiment's model and data. No run changes them, so they are loaded once for all runs."""

    train: TrainSpec
    seed: int  # determines the initial parameters, which are the same for all nodes
    model: FlatModel
    dataset: Dataset
    shards: tuple[NDArray[np.int64], ...]  # indices of training samples; node i uses shards[i % len(shards)]
    step_s: float  # virtual duration of a step on a node of median speed

    def accuracy(self, x: Vector, samples: int | None = None) -> float:
        """Return the accuracy of the parameters `x` on about `samples` evenly spaced held-out samples, or on all."""
        stride = max(1, len(self.dataset.test_labels) // samples) if samples else 1
        images = self.dataset.test_images[::stride]
        labels = self.dataset.test_labels[::stride]
        return self.model.evaluate(x, np.ascontiguousarray(images), np.ascontiguousarray(labels)).accuracy


def load_task(experiment: Experiment, data_dir: str = "") -> Task:
    """Load an experiment's model and data as `gossip simulate` would. Raises DataError if the data cannot be loaded."""
    dataset = load_dataset(experiment.recipe, data_dir or experiment.node.data_dir)
    model = build_experiment_model(experiment)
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
    """Trains one node's model. The parameters `x`, `gradient` and `momentum` (if any) are float32[dim]."""

    def __init__(self, task: Task, shard: int, order_seed: int, steps_total: int) -> None:
        """Prepare `steps_total` steps on a shard. `order_seed`, from 0 to 2**32 - 1, sets the order of the samples."""
        self.x = task.model.init(task.seed)
        self.gradient = np.zeros_like(self.x)
        self.steps = 0
        self.steps_total = steps_total
        self._task = task
        self._optimizer = Optimizer(
            task.train, model_segments(task.model), len(self.x), hidden_weight_slots(task.model)
        )
        self._batches = Batches(
            task.dataset, task.shards[shard], task.train.initial_batch, order_seed, task.train.augmentation
        )

    @property
    def momentum(self) -> Vector | None:
        return self._optimizer.momentum

    @property
    def is_done(self) -> bool:
        return self.steps == self.steps_total

    def is_exchange_due(self, every_steps: int) -> bool:
        """Return True after every `every_steps` steps, and after the last step."""
        return self.steps % every_steps == 0 or self.is_done

    def step(self) -> None:
        self.compute_gradient()
        self.apply_gradient()

    def compute_gradient(self) -> None:
        """Write the gradient of the next batch to `gradient`."""
        images, labels = self._batches.next(self._task.train.initial_batch, self.steps)
        self._task.model.loss_and_grad(self.x, images, labels, self.gradient)

    def apply_gradient(self) -> None:
        """Update x by `gradient`, which the method may have changed."""
        train = self._task.train
        rate = learning_rate_at(self.steps / self.steps_total, train.learning_rate, train.warmup)
        self._optimizer.step(self.x, self.gradient, rate)
        self.steps += 1
