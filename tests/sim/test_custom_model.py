"""Tests that a node can train any model that provides dim, init, loss_and_grad and evaluate on a flat vector."""

import numpy as np
import pytest

from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.node.evaluation import Evaluation
from gossip.sim.machine import Machine
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers


class SoftmaxRegression:
    """A linear classifier in NumPy. `x` holds each class's weights, followed by that class's bias."""

    def __init__(self, pixels: int, classes: int) -> None:
        self.pixels = pixels
        self.classes = classes
        self.dim = classes * (pixels + 1)

    def init(self, seed: int) -> np.ndarray:
        return np.random.default_rng(seed).normal(0, 0.01, self.dim).astype(np.float32)

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        inputs, probabilities = self._forward(x, images)
        label_indices = np.arange(len(labels)), labels
        loss = -np.log(probabilities[label_indices]).mean()
        probabilities[label_indices] -= 1
        grads = (probabilities / len(labels)).T @ inputs
        gradient[: self.dim] = grads.ravel()
        return float(loss)

    def evaluate(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray) -> Evaluation:
        _, probabilities = self._forward(x, images)
        predictions = probabilities.argmax(1).astype(np.uint8)
        loss = -np.log(probabilities[np.arange(len(labels)), labels]).mean()
        return Evaluation(float(loss), float((predictions == labels).mean()), predictions)

    def _forward(self, x: np.ndarray, images: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        inputs = np.column_stack([images.reshape(len(images), -1) / np.float32(255), np.ones(len(images), np.float32)])
        logits = inputs @ x[: self.dim].reshape(self.classes, -1).T
        exponentials = np.exp(logits - logits.max(1, keepdims=True))
        return inputs, exponentials / exponentials.sum(1, keepdims=True)


@pytest.mark.slow
def test_custom_numpy_model_trains_in_a_swarm() -> None:
    """Each of two nodes has five of the ten digits, so an accuracy above 50 % shows that their models are averaged."""
    dataset = load_dataset(find_recipe("glyphs"))
    spec = TrainSpec(samples=60_000, learning_rate=0.02, warmup=0.03)
    trainers: dict[str, Trainer] = {}

    def make_trainer(shard: int) -> Trainer:
        model = SoftmaxRegression(784, 10)
        indices = np.flatnonzero(dataset.train_labels // 5 == shard)
        return Trainer(spec, 1, model, dataset, indices, order_seed=shard)

    settings = SwarmSettings(
        samples_total=spec.samples,
        batch=32,
        every_steps=8,
        blocks=0.5,
        fragments=make_trainer(0).replica.fragments,
        average_momentum="auto",
        momentum=spec.shared_momentum,
    )
    swarm = SimSwarm(3, settings, NetworkModel(delay_s=0.005, jitter_s=0.003))
    for shard, name in enumerate("ab"):

        def workers(machine: Machine, shard: int = shard) -> InlineWorkers:
            trainers[machine.name] = make_trainer(shard)
            return InlineWorkers(swarm.world, machine, trainers[machine.name], 8)

        swarm.add(name, ("a",) if shard else (), None, workers)
    assert swarm.run(600, lambda: not swarm.alive())
    accuracies = [_accuracy(trainer, dataset) for trainer in trainers.values()]
    assert min(accuracies) > 0.75, accuracies


def _accuracy(trainer: Trainer, dataset: Dataset) -> float:
    return trainer.model.evaluate(trainer.x, dataset.test_images, dataset.test_labels).accuracy
