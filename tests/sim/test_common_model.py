"""Members with different classes that really train, in virtual time: the model that they end with is the common one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.protocol.interface.messages import Phase
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer


class Members:
    """A swarm on the glyphs, in which each member has some classes. is_own: of the held-out samples too."""

    def __init__(
        self, step_s: float, is_own: bool = True, learning_rate: float = 0.05, seed: int = 1, **settings: Any
    ) -> None:
        self.recipe = find_recipe("glyphs")
        self.data = load_dataset(self.recipe)
        self.pace, self.is_own, self.seed = Timing(step_s=step_s), is_own, seed
        self.spec = TrainSpec(learning_rate=learning_rate, weight_decay=0.003)
        self.trainers: dict[str, Trainer] = {}
        fragments = self._trainer(range(10)).replica.fragments
        shared = SwarmSettings(every_steps=4, blocks=1.0, fragments=fragments, holds_out_own=is_own, **settings)
        self.swarm = SimSwarm(seed, shared, NetworkModel(delay_s=0.002))

    def add(self, name: str, classes: range) -> None:
        def workers(machine: Machine) -> InlineWorkers:
            self.trainers[name] = self._trainer(classes)
            return InlineWorkers(self.swarm.world, machine, self.trainers[name], 4)

        self.swarm.add(name, ("a",) if self.trainers else (), self.pace, workers)

    def accuracy(self, name: str, of_mean: bool = False) -> float:
        """Of that member's model, or of the mean of all, on all held-out samples."""
        trainer = self.trainers[name]
        x = np.mean([each.x for each in self.trainers.values()], axis=0) if of_mean else trainer.x
        return trainer.model.evaluate(x, self.data.test_images, self.data.test_labels).accuracy

    def _trainer(self, classes: range) -> Trainer:
        recipe = self.recipe
        data: Dataset = self.data
        if self.is_own:
            kept = np.flatnonzero(np.isin(data.test_labels, classes))[:200]
            data = replace(data, test_images=data.test_images[kept], test_labels=data.test_labels[kept], is_own=True)
        layers = resolve_layers(["dense 32", "relu", "dense classes"], recipe.shape, len(recipe.classes))
        shard = np.flatnonzero(np.isin(data.train_labels, classes))
        model = build_model(layers, recipe.mean, recipe.std)
        return Trainer(self.spec, self.seed, model, data, shard, order_seed=classes.start)


@pytest.mark.slow
@pytest.mark.parametrize(("is_own", "event"), [(True, "crash"), (False, "crash"), (True, "crash, then Ctrl-C")])
def test_a_member_that_is_left_alone_keeps_what_the_other_one_taught(is_own: bool, event: str) -> None:
    """It notices a crash only after hundreds of steps, which are enough to forget the other one's classes."""
    members = Members(0.005, is_own, time_s=12.0)
    members.add("a", range(5))
    members.add("b", range(5, 10))
    members.swarm.run(4)
    before = members.accuracy("a", of_mean=True)
    members.swarm.kill("b")
    if event == "crash":
        members.swarm.run(10)
        assert members.swarm.nodes["a"].node.phase == Phase.PAUSED and members.swarm.nodes["a"].said("alone")
    else:
        members.swarm.run(2)
        members.swarm.stop("a")
    assert before > 0.7 and members.accuracy("a") > before - 0.05
