"""The suggestion for features of photos, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from gossip.data.recipes import Recipe
from gossip.data.store import Dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from gossip.spec.head import NORMALISATION, suggested_head
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer

CLASSES, FEATURES, MEMBERS, TRAINED = 40, 384, 4, 960


@pytest.mark.slow
def test_members_with_disjoint_classes_reach_the_best_classifier_within_the_budget() -> None:
    """Classes are Gaussians of one spread, so the nearest class mean is about the best that their samples allow."""
    rng, labels = np.random.default_rng(1), np.arange(3_000) % CLASSES
    rows = rng.normal(size=(CLASSES, FEATURES))[labels] + 3.3 * rng.normal(size=(len(labels), FEATURES))
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    means = rows[:TRAINED].reshape(-1, CLASSES, FEATURES).mean(0)
    best = np.mean((rows[TRAINED:] @ means.T).argmax(1) == labels[TRAINED:])
    samples = rows.astype(np.float32).reshape(-1, 1, FEATURES, 1)
    data = Dataset(samples[:TRAINED], labels[:TRAINED], samples[TRAINED:], labels[TRAINED:])
    mean, std = NORMALISATION
    names, shape = tuple(map(str, range(CLASSES))), (1, FEATURES, 1)
    recipe = Recipe(
        name="f", format="float-own", shape=shape, classes=names, mean=mean, std=std, train_samples=960, test_samples=1
    )
    table = suggested_head(recipe, MEMBERS)
    spec, every_steps = TrainSpec(**table["train"]), table["exchange"]["every_steps"]
    model = build_model(resolve_layers(table["model"]["layers"], shape, CLASSES), mean, std)
    settings = SwarmSettings(
        samples_total=spec.samples, every_steps=every_steps, blocks=table["exchange"]["blocks"], batch=spec.batch_first
    )
    shards = [np.flatnonzero(data.train_labels % MEMBERS == number) for number in range(MEMBERS)]
    trainers = [Trainer(spec, 1, model, data, shard, order_seed=number) for number, shard in enumerate(shards)]
    swarm = SimSwarm(1, replace(settings, fragments=trainers[0].replica.fragments, average_momentum="off"))

    def workers(machine: Machine) -> InlineWorkers:
        return InlineWorkers(swarm.world, machine, trainers[int(machine.name)], every_steps)

    for number in range(MEMBERS):  # their machines differ in speed by a factor of 27
        swarm.add(str(number), ("0",) if number else (), Timing(step_s=1e-4 * 3**number), workers)
    swarm.run(60, lambda: not swarm.alive())
    assert not swarm.alive()
    for trainer in trainers:
        assert trainer.evaluate(full=True).accuracy > best - 0.03
    assert max(node.ledger.total_bytes("sent") for node in swarm.nodes.values()) < 3.3e6
