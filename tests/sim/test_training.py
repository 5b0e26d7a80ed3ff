"""End-to-end training tests with the real node, trainer and codecs on a simulated network."""

import random
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import pytest

from gossip.builtin.models.freezing import frozen_parameters
from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.partition import parse_partition
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers

SAMPLES = 100_000
BATCH = 32
EVERY_STEPS = 8
BLOCKS = 0.5  # the fraction of the model in each exchange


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
        is_pacing_auto: bool = False,
        freeze: tuple[str, ...] = (),
        **train: Any,
    ) -> None:
        self.dataset: Dataset = load_dataset(find_recipe("glyphs"))
        recipe = find_recipe("glyphs")
        self.recipe = recipe
        self.partition = parse_partition(partition)
        self.shards = shards
        self.seed = seed
        self.layers = resolve_layers(preset_layers("mlp"), recipe.shape, len(recipe.classes))
        self.frozen = frozen_parameters(self.layers, freeze)
        self.trainers: dict[str, Trainer] = {}
        self.train = {"learning_rate": 0.05} | train
        self.samples = samples
        self.every_steps = every_steps
        self.batch = batch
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
                is_batch_auto=batch == "auto",
                is_interval_auto=is_pacing_auto,
                are_blocks_auto=is_pacing_auto,
            ),
            network,
        )

    def add(self, name: str, shard: int, seeds: tuple[str, ...] = (), timing: Timing | None = None) -> None:
        def workers(machine: Machine) -> InlineWorkers:
            self.trainers[name] = self._trainer(name, shard)
            return InlineWorkers(self.swarm.world, machine, self.trainers[name], self.every_steps)

        self.swarm.add(name, seeds, timing, workers)

    def accuracy(self, name: str) -> float:
        trainer, data = self.trainers[name], self.dataset
        return trainer.model.evaluate(trainer.x, data.test_images, data.test_labels).accuracy

    def relative_distance(self, a: str, b: str) -> float:
        """Return the distance between two nodes' models, relative to the norm of the first."""
        x = self.trainers[a].x
        y = self.trainers[b].x
        return float(np.linalg.norm(x - y) / np.linalg.norm(x))

    def _trainer(self, name: str, shard: int) -> Trainer:
        indices = self.partition.shard(
            self.dataset.train_labels, len(self.recipe.classes), self.shards, shard % self.shards, self.seed
        )
        model = build_model(self.layers, self.recipe.mean, self.recipe.std, frozen=self.frozen)
        order_seed = random.Random(f"{self.seed} {name}").getrandbits(32)
        spec = TrainSpec(samples=self.samples, batch=self.batch, **self.train)
        return Trainer(spec, self.seed, model, self.dataset, indices, order_seed=order_seed)


@pytest.mark.soak
def test_four_nodes_with_three_classes_each_learn_all_ten() -> None:
    """This is the project's main use case. Training alone, each node could learn only three of the ten digits."""
    network = NetworkModel(delay_s=0.005, jitter_s=0.003)
    run = TrainingSwarm(seed=3, partition="classes(3)", network=network, samples=150_000)
    run.add("a", 0)
    for shard, name in enumerate("bcd", start=1):
        run.add(name, shard, ("a",), Timing(step_s=0.01 * (1 + shard / 3)))  # up to twice as slow
    assert run.swarm.run(600, lambda: not run.swarm.alive())
    accuracies = {name: run.accuracy(name) for name in "abcd"}
    assert min(accuracies.values()) > 0.93, accuracies
    # Final averaging leaves all four nodes with the same model.
    assert max(run.relative_distance("a", name) for name in "bcd") < 0.02
    assert max(accuracies.values()) - min(accuracies.values()) < 0.01, accuracies


@pytest.mark.soak
def test_two_nodes_with_crossing_offers_do_not_diverge() -> None:
    """If a round trip takes as long as the time between exchanges, both nodes often offer simultaneously.

    Averaging the same blocks in both exchanges would overshoot, and could make training unstable.
    """
    run = TrainingSwarm(1, "iid", NetworkModel(delay_s=0.02, jitter_s=0.01), every_steps=4, samples=60_000)
    run.add("a", 0)
    run.add("b", 1, ("a",))
    assert run.swarm.run(600, lambda: run.swarm.nodes["a"].node.progress.fraction >= 0.5)
    assert run.relative_distance("a", "b") < 0.05


@pytest.mark.soak
@pytest.mark.parametrize("seed", [4, 5, 10])  # with each, lost fragments delay a newcomer
def test_late_newcomer_matches_accuracy_despite_payload_loss(seed: int) -> None:
    """One payload in five is lost. The newcomer joins at half time and catches up by downloading the model."""
    run = TrainingSwarm(seed, partition="iid", network=NetworkModel(delay_s=0.02, jitter_s=0.01, loss=0.2))
    for shard, name in enumerate("abc"):
        run.add(name, shard, ("a",) if shard else ())
    half_time = lambda: run.swarm.nodes["a"].node.progress.fraction >= 0.5  # noqa: E731
    assert run.swarm.run(600, half_time)
    run.add("late", 3, ("b",))
    assert run.swarm.run(600, lambda: not run.swarm.alive())
    accuracies = {name: run.accuracy(name) for name in run.trainers}
    assert min(accuracies.values()) > 0.95, accuracies
    assert max(accuracies.values()) - min(accuracies.values()) < 0.01, accuracies
    assert sum(node.node.exchanges.failed for node in run.swarm.nodes.values()) > 0


@pytest.mark.soak
def test_late_newcomer_matches_accuracy_with_adamw() -> None:
    """The newcomer's Adam moments and step count start at 0.

    With AdamW, `average_momentum="auto"` must not average momentum, as it would with SGD.
    """
    run = TrainingSwarm(
        5, "iid", NetworkModel(delay_s=0.02, jitter_s=0.01), every_steps=4, average_momentum="auto", samples=60_000,
        optimizer="adamw", learning_rate=0.002, clip=5.0, label_smoothing=0.1, augment=("crop 1",),
    )  # fmt: skip
    for shard, name in enumerate("ab"):
        run.add(name, shard, ("a",) if shard else ())
    half_time = lambda: run.swarm.nodes["a"].node.progress.fraction >= 0.5  # noqa: E731
    assert run.swarm.run(600, half_time)
    run.add("late", 2, ("b",))
    assert run.swarm.run(600, lambda: not run.swarm.alive())
    accuracies = {name: run.accuracy(name) for name in run.trainers}
    assert min(accuracies.values()) > 0.93, accuracies
    assert max(accuracies.values()) - min(accuracies.values()) < 0.02, accuracies
    newcomer = run.trainers["late"]
    assert 0 < newcomer.optimizer.updates == newcomer.steps
    assert all(trainer.replica.counts.momentum_mixed == 0 for trainer in run.trainers.values())


@pytest.mark.slow
def test_momentum_is_averaged_in_timely_exchanges_only() -> None:
    """With average_momentum="on", exchanges average momentum, except if they are late."""
    network = NetworkModel(delay_s=0.005, jitter_s=0.003)
    run = TrainingSwarm(3, "classes(3)", network, samples=30_000, every_steps=4, average_momentum="on")
    for shard, name in enumerate("abcd"):
        run.add(name, shard, ("a",) if shard else ())
    # Start without message loss. No round trip is measured yet, so a lost first offer would take the full 3 s to time
    # out.
    run.swarm.run(0.5)
    run.swarm.network.model = replace(network, loss=0.1)
    assert run.swarm.run(600, lambda: not run.swarm.alive())
    for node in run.swarm.nodes.values():
        exchanges = node.events_named("exchange_mixed")
        timely_exchanges = [fields for fields in exchanges if not fields["late"]]
        decoded_blocks = sum(fields["blocks"] - fields["blocks_failed"] for fields in timely_exchanges)
        # Momentum is not averaged in a block if one node's momentum is many times larger than the other node's.
        assert sum(fields["momentum_mixed"] for fields in timely_exchanges) > 0.8 * decoded_blocks > 0
        assert not any(fields["momentum_mixed"] for fields in exchanges if fields["late"])
    # The accuracy is 0.69 without momentum averaging, and at most 0.3 for a node that trains alone.
    assert min(run.accuracy(name) for name in "abcd") > 0.7


@pytest.mark.slow
def test_frozen_layers_never_change_and_are_never_offered() -> None:
    """Frozen layers stay bit-identical on every node, including a newcomer that downloads the model in 8 bits.

    Six of 398 blocks are trainable, one of them in part. The run includes lost payloads, late answers and the final
    averaging.
    """
    network = NetworkModel(delay_s=0.02, jitter_s=0.01, loss=0.1)
    run = TrainingSwarm(5, "iid", replace(network, loss=0.0), freeze=("0.*",))
    for shard, name in enumerate("abc"):
        run.add(name, shard, ("a",) if shard else ())
    run.swarm.run(1.0)  # a few lost fragments would keep a node joining for the whole run
    run.swarm.network.model = network
    assert run.swarm.run(600, lambda: run.swarm.nodes["a"].node.progress.fraction >= 0.5)
    run.swarm.network.model = replace(network, loss=0.0)
    run.add("late", 3, ("b",))
    run.swarm.run(1.0)
    run.swarm.network.model = network
    assert run.swarm.run(600, lambda: not run.swarm.alive())
    model = run.trainers["a"].model
    end = model.layout["0.dense.bias"].end
    start = model.init(run.seed)
    for name, trainer in run.trainers.items():
        assert trainer.replica.counts.applied > 5, name
        assert np.array_equal(trainer.x[:end], start[:end]), name
        assert not trainer.optimizer.arrays["momentum"][:end].any(), name
        assert np.flatnonzero(trainer.replica.arrays()["mixed_at"]).tolist() == list(range(392, 398)), name
    assert min(run.accuracy(name) for name in ("a", "b", "c", "late")) > 0.5, (
        "a head on 128 frozen random features should exceed 50 %"
    )
    assert run.relative_distance("a", "late") < 0.02
