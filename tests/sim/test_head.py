"""Tests the default settings for training a linear head on pretrained image features, on several simulated nodes."""

from dataclasses import replace

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.head import DECAY_MAX, LEARNING_RATE_MIN, NORMALISATION, suggested_head
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import Recipe
from gossip.data.store import Dataset
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers

CLASSES = 40
FEATURES = 384
MEMBERS = 4
TRAIN_SAMPLES = 960


@pytest.mark.slow
def test_members_with_disjoint_classes_reach_optimal_accuracy_with_little_traffic() -> None:
    """The classes are Gaussians of equal variance, so the nearest-mean classifier is close to optimal."""
    rng = np.random.default_rng(1)
    labels = np.arange(3_000) % CLASSES
    rows = rng.normal(size=(CLASSES, FEATURES))[labels] + 3.3 * rng.normal(size=(len(labels), FEATURES))
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    means = rows[:TRAIN_SAMPLES].reshape(-1, CLASSES, FEATURES).mean(0)
    best_accuracy = np.mean((rows[TRAIN_SAMPLES:] @ means.T).argmax(1) == labels[TRAIN_SAMPLES:])
    samples = rows.astype(np.float32).reshape(-1, 1, FEATURES, 1)
    data = Dataset(samples[:TRAIN_SAMPLES], labels[:TRAIN_SAMPLES], samples[TRAIN_SAMPLES:], labels[TRAIN_SAMPLES:])
    mean, std = NORMALISATION
    names = tuple(map(str, range(CLASSES)))
    shape = (1, FEATURES, 1)
    recipe = Recipe(
        name="f", format="float-own", shape=shape, classes=names, mean=mean, std=std, train_samples=960, test_samples=1
    )
    table = suggested_head(recipe, MEMBERS)
    spec = TrainSpec(**table["train"])
    every_steps = table["exchange"]["every_steps"]
    model = build_model(resolve_layers(table["model"]["layers"], shape, CLASSES), mean, std)
    settings = SwarmSettings(
        samples_total=spec.samples,
        every_steps=every_steps,
        blocks=table["exchange"]["blocks"],
        batch=spec.initial_batch,
    )
    shards = [np.flatnonzero(data.train_labels % MEMBERS == number) for number in range(MEMBERS)]
    trainers = [Trainer(spec, 1, model, data, shard, order_seed=number) for number, shard in enumerate(shards)]
    swarm = SimSwarm(1, replace(settings, fragments=trainers[0].replica.fragments, average_momentum="auto"))

    def workers(machine: Machine) -> InlineWorkers:
        return InlineWorkers(swarm.world, machine, trainers[int(machine.name)], every_steps)

    for number in range(MEMBERS):  # their machines differ in speed by a factor of 27
        swarm.add(str(number), ("0",) if number else (), Timing(step_s=1e-4 * 3**number), workers)
    swarm.run(60, lambda: not swarm.alive())
    assert not swarm.alive()
    for trainer in trainers:
        assert trainer.evaluate(full=True).accuracy > best_accuracy - 0.03
    # No node may send more than 3.3 MB.
    assert max(node.ledger.total_bytes("sent") for node in swarm.nodes.values()) < 3.3e6


@pytest.mark.soak
def test_head_remembers_departed_members_class_even_if_it_resembles_another_class() -> None:
    """The only member with class 3 leaves, and the model must not forget that class.

    A head trains with strong weight decay. Without samples of the class, no gradient counteracts the decay of its
    weights.
    """
    rng = np.random.default_rng(1)
    labels = np.arange(400, dtype=np.uint16) % 4
    shape = (1, 256, 1)
    means = rng.normal(size=(4, 256))
    means[3] = 0.9 * means[0] + 0.45 * means[3]  # make class 3 similar to class 0
    rows = means[labels] + rng.normal(size=(len(labels), 256))
    rows = (rows / np.linalg.norm(rows, axis=1, keepdims=True)).astype(np.float32).reshape(-1, *shape)
    model = build_model(resolve_layers(["dense classes"], shape, 4), *NORMALISATION)
    spec = TrainSpec(learning_rate=LEARNING_RATE_MIN, weight_decay=DECAY_MAX)
    trainers = []
    for number, classes in enumerate([(0, 1), (2,), (3,)]):
        indices = np.flatnonzero(np.isin(labels[:80], classes))
        data = Dataset(rows[indices], labels[indices], rows[indices], labels[indices], is_own=True)
        trainers.append(Trainer(spec, 1, model, data, np.arange(len(indices)), order_seed=number))
    settings = SwarmSettings(time_s=20.0, has_local_holdout=True, every_steps=2, blocks=1.0, fragments=1)
    swarm = SimSwarm(1, replace(settings, average_momentum="auto"))
    swarm.checks_invariants = False

    def workers(machine: Machine) -> InlineWorkers:
        return InlineWorkers(swarm.world, machine, trainers[int(machine.name)], 2)

    for name in "012":
        swarm.add(name, () if name == "0" else ("0",), Timing(step_s=0.05), workers)
    swarm.run(8.0)
    swarm.stop("2")
    assert swarm.run(60, lambda: not swarm.alive())
    is_correct = model.evaluate(trainers[0].x, rows[80:], labels[80:]).predictions == labels[80:]
    assert is_correct.reshape(-1, 4).mean(0).min() > 0.92
