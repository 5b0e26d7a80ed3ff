"""End-to-end training tests with the real node, trainer and codecs on a simulated network."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import pytest

from gossip.data.partition import parse_partition
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.models.freezing import frozen_parameters
from gossip.models.layers import preset_layers, resolve_layers
from gossip.models.model import build_model
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer

SAMPLES, BATCH, EVERY_STEPS, BLOCKS = 100_000, 32, 8, 0.5


class TrainingSwarm:
    """Nodes with a trainer each; node number k holds shard k of `partition`."""

    def __init__(
        self,
        seed: int,
        partition: str,
        network: NetworkModel,
        shards: int = 4,
        samples: int = SAMPLES,
        every_steps: int = EVERY_STEPS,
        average_momentum: str = "off",
        batch: int | Literal["auto"] = BATCH,
        is_pace_free: bool = False,
        freeze: tuple[str, ...] = (),
        **train: Any,
    ) -> None:
        self.dataset: Dataset = load_dataset(find_recipe("glyphs"))
        recipe = find_recipe("glyphs")
        self.recipe, self.partition, self.shards, self.seed = recipe, parse_partition(partition), shards, seed
        self.layers = resolve_layers(preset_layers("mlp"), recipe.shape, len(recipe.classes))
        self.frozen = frozen_parameters(self.layers, freeze)
        self.trainers: dict[str, Trainer] = {}
        self.train = {"learning_rate": 0.05} | train
        self.samples, self.every_steps, self.batch = samples, every_steps, batch
        fragments = self._trainer("probe", 0).replica.fragments
        self.swarm = SimSwarm(
            seed,
            SwarmSettings(
                samples_total=samples,
                batch=BATCH,
                every_steps=every_steps,
                blocks=BLOCKS,
                fragments=fragments,
                average_momentum=average_momentum,
                momentum=TrainSpec(**self.train).shared_momentum,
                is_batch_free=batch == "auto",
                is_every_free=is_pace_free,
                are_blocks_free=is_pace_free,
            ),
            network,
        )

    def add(self, name: str, shard: int, seeds: tuple[str, ...] = (), pace: Timing | None = None) -> None:
        def workers(machine: Machine) -> InlineWorkers:
            self.trainers[name] = self._trainer(name, shard)
            return InlineWorkers(self.swarm.world, machine, self.trainers[name], self.every_steps)

        self.swarm.add(name, seeds, pace, workers)

    def accuracy(self, name: str) -> float:
        trainer, data = self.trainers[name], self.dataset
        return trainer.model.evaluate(trainer.x, data.test_images, data.test_labels).accuracy

    def relative_distance(self, a: str, b: str) -> float:
        """How far two nodes' models are apart, relative to their size."""
        x, y = self.trainers[a].x, self.trainers[b].x
        return float(np.linalg.norm(x - y) / np.linalg.norm(x))

    def _trainer(self, name: str, shard: int) -> Trainer:
        indices = self.partition.shard(
            self.dataset.train_labels, len(self.recipe.classes), self.shards, shard % self.shards, self.seed
        )
        model = build_model(self.layers, self.recipe.mean, self.recipe.std, frozen=self.frozen)
        order_seed = random.Random(f"{self.seed} {name}").getrandbits(32)
        spec = TrainSpec(samples=self.samples, batch=self.batch, **self.train)
        return Trainer(spec, self.seed, model, self.dataset, indices, order_seed=order_seed)


@pytest.mark.slow
def test_four_nodes_with_three_classes_each_learn_all_ten() -> None:
    """This is the project's main use case. Training alone, each node could learn only three of the ten digits."""
    network = NetworkModel(delay_s=0.005, jitter_s=0.003)
    play = TrainingSwarm(seed=3, partition="classes(3)", network=network, samples=150_000)
    play.add("a", 0)
    for shard, name in enumerate("bcd", start=1):
        play.add(name, shard, ("a",), Timing(step_s=0.01 * (1 + shard / 3)))  # up to twice as slow
    assert play.swarm.run(600, lambda: not play.swarm.alive())
    accuracies = {name: play.accuracy(name) for name in "abcd"}
    assert min(accuracies.values()) > 0.93, accuracies
    # Final averaging leaves all four nodes with the same model.
    assert max(play.relative_distance("a", name) for name in "bcd") < 0.02
    assert max(accuracies.values()) - min(accuracies.values()) < 0.01, accuracies


@pytest.mark.slow
def test_two_nodes_whose_offers_meet_on_the_way_stay_together() -> None:
    """Offers cross when the round trip is as long as the exchange period, which can make averaging unstable."""
    play = TrainingSwarm(1, "iid", NetworkModel(delay_s=0.02, jitter_s=0.01), every_steps=4, samples=60_000)
    play.add("a", 0)
    play.add("b", 1, ("a",))
    assert play.swarm.run(600, lambda: play.swarm.nodes["a"].node.progress.fraction >= 0.5)
    assert play.relative_distance("a", "b") < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 5, 10])  # in each, lost fragments delay a newcomer
def test_a_joiner_at_half_time_ends_level_though_every_fifth_payload_is_lost(seed: int) -> None:
    """One payload in five is lost. The newcomer joins at half time and catches up by downloading the model."""
    play = TrainingSwarm(seed, partition="iid", network=NetworkModel(delay_s=0.02, jitter_s=0.01, loss=0.2))
    for shard, name in enumerate("abc"):
        play.add(name, shard, ("a",) if shard else ())
    half_time = lambda: play.swarm.nodes["a"].node.progress.fraction >= 0.5  # noqa: E731
    assert play.swarm.run(600, half_time)
    play.add("late", 3, ("b",))
    assert play.swarm.run(600, lambda: not play.swarm.alive())
    accuracies = {name: play.accuracy(name) for name in play.trainers}
    assert min(accuracies.values()) > 0.95, accuracies
    assert max(accuracies.values()) - min(accuracies.values()) < 0.01, accuracies
    assert sum(node.node.exchanges.failed for node in play.swarm.nodes.values()) > 0


@pytest.mark.slow
def test_a_joiner_of_a_swarm_that_trains_with_adamw_ends_level() -> None:
    """Its moments start at 0, with bias correction. "auto" does not average them, unlike SGD momentum at this period."""
    play = TrainingSwarm(
        5, "iid", NetworkModel(delay_s=0.02, jitter_s=0.01), every_steps=4, average_momentum="auto", samples=60_000,
        optimizer="adamw", learning_rate=0.002, clip=5.0, label_smoothing=0.1, augment=("crop 1",),
    )  # fmt: skip
    for shard, name in enumerate("ab"):
        play.add(name, shard, ("a",) if shard else ())
    half_time = lambda: play.swarm.nodes["a"].node.progress.fraction >= 0.5  # noqa: E731
    assert play.swarm.run(600, half_time)
    play.add("late", 2, ("b",))
    assert play.swarm.run(600, lambda: not play.swarm.alive())
    accuracies = {name: play.accuracy(name) for name in play.trainers}
    assert min(accuracies.values()) > 0.93, accuracies
    assert max(accuracies.values()) - min(accuracies.values()) < 0.02, accuracies
    late = play.trainers["late"]
    assert 0 < late.optimizer.updates == late.steps
    assert all(trainer.replica.counts.momentum_mixed == 0 for trainer in play.trainers.values())


@pytest.mark.slow
def test_momentum_travels_through_whole_nodes() -> None:
    """With average_momentum="on", timely exchanges average momentum, but the final averaging does not."""
    network = NetworkModel(delay_s=0.005, jitter_s=0.003)
    play = TrainingSwarm(3, "classes(3)", network, samples=30_000, every_steps=4, average_momentum="on")
    for shard, name in enumerate("abcd"):
        play.add(name, shard, ("a",) if shard else ())
    play.swarm.run(0.5)  # a first offer that is lost would hold its slot for the whole 3 s
    play.swarm.network.model = replace(network, loss=0.1)
    assert play.swarm.run(600, lambda: not play.swarm.alive())
    last: list[dict[str, Any]] = []
    for node in play.swarm.nodes.values():
        settled_at = next(at for at, name, _ in node.events if name == "settling")
        mixed = [(at - f["seconds"] < settled_at, f) for at, name, f in node.events if name == "exchange_mixed"]
        trained = [fields for before, fields in mixed if before]
        in_time = [fields for fields in trained if not fields["late"]]
        readable = sum(fields["blocks"] - fields["blocks_failed"] for fields in in_time)
        # Momentum is not averaged in blocks where one side's is many times the other's.
        assert sum(fields["momentum_mixed"] for fields in in_time) > 0.8 * readable > 0
        assert not any(fields["momentum_mixed"] for fields in trained if fields["late"])
        last += [fields for before, fields in mixed if not before]
    assert last and not any(fields["momentum_mixed"] for fields in last)
    assert min(play.accuracy(name) for name in "abcd") > 0.7  # 0.69 without momentum averaging; at most 0.3 alone


@pytest.mark.slow
def test_frozen_layers_stay_what_all_began_with_and_cost_nothing() -> None:
    """They stay bit-identical on every node, including a newcomer that downloads the model in 8 bits.

    Six of 398 blocks are trainable, one of them in part. The run includes lost payloads, late answers and the final
    averaging.
    """
    network = NetworkModel(delay_s=0.02, jitter_s=0.01, loss=0.1)
    play = TrainingSwarm(5, "iid", replace(network, loss=0.0), freeze=("0.*",))
    for shard, name in enumerate("abc"):
        play.add(name, shard, ("a",) if shard else ())
    play.swarm.run(1.0)  # a few lost fragments would keep a node joining for the whole run
    play.swarm.network.model = network
    assert play.swarm.run(600, lambda: play.swarm.nodes["a"].node.progress.fraction >= 0.5)
    play.swarm.network.model = replace(network, loss=0.0)
    play.add("late", 3, ("b",))
    play.swarm.run(1.0)
    play.swarm.network.model = network
    assert play.swarm.run(600, lambda: not play.swarm.alive())
    model = play.trainers["a"].model
    end, start = model.layout["0.dense.bias"].end, model.init(play.seed)
    for name, trainer in play.trainers.items():
        assert trainer.replica.counts.applied > 5, name
        assert np.array_equal(trainer.x[:end], start[:end]), name
        assert not trainer.optimizer.arrays["momentum"][:end].any(), name
        assert np.flatnonzero(trainer.replica.arrays()["mixed_at"]).tolist() == list(range(392, 398)), name
    assert min(play.accuracy(name) for name in ("a", "b", "c", "late")) > 0.5, "the head has 128 random features"
    assert play.relative_distance("a", "late") < 0.02
