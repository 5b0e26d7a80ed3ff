"""Tests that members with different classes end a simulated run with a model that knows all classes.

A member's *common model* is its model as it was when last averaged with a peer, without the local steps since then.
"""

from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from gossip.swarm.protocol.interface.messages import Phase


def gaussian_clusters(spread: float) -> Dataset:
    """Return four Gaussian classes in a plane, as two-pixel images. They overlap if `spread` exceeds about 15."""
    labels = np.arange(4_000) % 4
    centres = np.array([(80, 80), (80, 170), (170, 80), (170, 170)])[labels]
    rows = np.random.default_rng(1).normal(centres, spread).clip(0, 255).astype(np.uint8).reshape(-1, 1, 2, 1)
    return Dataset(rows[:3_000], labels[:3_000], rows[3_000:], labels[3_000:])


class Members:
    """A swarm in which each member trains on some classes of `data`.

    With `is_own`, the data count as private, and a member's held-out samples also cover only its own classes.
    """

    def __init__(self, data: Dataset, step_s: float, is_own: bool = True, seed: int = 1, **settings: Any) -> None:
        self.data = data
        self.timing = Timing(step_s=step_s)
        self.is_own = is_own
        self.seed = seed
        self.spec = TrainSpec(learning_rate=0.02, weight_decay=0.003)
        if after_s := settings.get("early_stop_after_s"):
            self.spec = msgspec.structs.replace(self.spec, early_stop_after=f"{after_s} s")
        self.trainers: dict[str, Trainer] = {}
        fragments = self._trainer(range(4)).replica.fragments
        swarm_settings = SwarmSettings(
            every_steps=4, blocks=1.0, fragments=fragments, has_local_holdout=is_own, **settings
        )
        self.swarm = SimSwarm(seed, swarm_settings, NetworkModel(delay_s=0.002))

    def add(self, name: str, classes: range) -> None:
        def workers(machine: Machine) -> InlineWorkers:
            self.trainers[name] = self._trainer(classes)
            return InlineWorkers(self.swarm.world, machine, self.trainers[name], 4)

        self.swarm.add(name, ("a",) if self.trainers else (), self.timing, workers)

    def accuracy(self, name: str, use_mean_model: bool = False) -> float:
        """Return the accuracy of a member's model, or of the mean model, on all held-out samples."""
        trainer = self.trainers[name]
        x = np.mean([member.x for member in self.trainers.values()], axis=0) if use_mean_model else trainer.x
        return trainer.model.evaluate(x, self.data.test_images, self.data.test_labels).accuracy

    def _trainer(self, classes: range) -> Trainer:
        data = self.data
        if self.is_own:
            test_indices = np.flatnonzero(np.isin(data.test_labels, classes))[:200]
            data = replace(
                data,
                test_images=data.test_images[test_indices],
                test_labels=data.test_labels[test_indices],
                is_own=True,
            )
        count = int(data.train_labels.max()) + 1
        layers = resolve_layers(["dense 32", "relu", "dense classes"], data.train_images.shape[1:], count)
        shard = np.flatnonzero(np.isin(data.train_labels, classes))
        model = build_model(layers, (0.5,), (0.25,))
        return Trainer(self.spec, self.seed, model, data, shard, order_seed=classes.start)


@pytest.mark.soak_except("True-crash")
@pytest.mark.slow
@pytest.mark.parametrize(("is_own", "event"), [(True, "crash"), (False, "crash"), (True, "crash, then Ctrl-C")])
def test_last_member_retains_classes_of_crashed_peer(is_own: bool, event: str) -> None:
    """A crash is detected only after hundreds of steps, which are enough to forget the peer's classes."""
    members = Members(gaussian_clusters(15), 0.005, is_own, time_s=12.0)
    members.add("a", range(2))
    members.add("b", range(2, 4))
    members.swarm.run(4)
    before = members.accuracy("a", use_mean_model=True)
    members.swarm.kill("b")
    if not is_own:
        assert members.swarm.run(15, lambda: not members.swarm.alive()), (
            "with a shared data set, the last member finishes the run"
        )
    elif event == "crash":
        members.swarm.run(10)
        assert members.swarm.nodes["a"].node.phase == Phase.PAUSED and members.swarm.nodes["a"].events_named("alone")
    else:
        members.swarm.run(2)
        members.swarm.stop("a")
    assert before > 0.95 and members.accuracy("a") > before - 0.05


def test_common_model_evaluation_excludes_latest_local_steps() -> None:
    """A member fits its single class in a few steps, which says nothing about the swarm's progress."""
    members = Members(gaussian_clusters(10), 0.01, time_s=600.0, early_stop_after_s=120.0)
    members.add("a", range(1))
    trainer = members.trainers["a"]
    before = trainer.evaluate(full=False)
    trainer.set_progress(0.2, 0.0)
    for _ in range(50):
        trainer.step()
    after = trainer.evaluate(full=False)
    assert after.accuracy == 1.0 and after.loss < before.loss / 10
    assert after.common == (before.accuracy, before.loss)  # `common` holds the metrics of the common model


@pytest.mark.soak
def test_early_stopping_waits_until_late_members_class_is_learnt() -> None:
    """The best possible accuracy on these clusters is 0.93."""
    members = Members(gaussian_clusters(25), 0.3, time_s=600.0, early_stop_after_s=120.0)
    members.add("a", range(2))
    members.add("b", range(2, 3))
    members.swarm.run(110)
    members.add("c", range(3, 4))
    assert members.swarm.run(440, lambda: not members.swarm.alive()), "it must end well before its time limit"
    assert min(map(members.accuracy, "abc")) > 0.915
    assert all(trainer.progress > 0.99 for trainer in members.trainers.values()), "the learning rate has come down"


@pytest.mark.slow
def test_four_members_that_rarely_exchanged_end_with_the_same_model() -> None:
    seed = 2
    members = Members(gaussian_clusters(25), 0.02, is_own=False, seed=seed)
    settings = replace(members.swarm.settings, every_steps=32, blocks=0.5, time_s=1.5)
    members.swarm = SimSwarm(seed, settings, NetworkModel(delay_s=0.002, jitter_s=0.001))
    for label, name in enumerate("abcd"):
        members.add(name, range(label, label + 1))
    assert members.swarm.run(20, lambda: not members.swarm.alive())
    models = np.array([trainer.x for trainer in members.trainers.values()])
    assert (models == models[0]).all()
