"""What simulated nodes compute: real training, training on a quadratic loss, or nothing.

A workload makes the workers of each node, and its result at the end. It knows nothing of the simulation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.codec.fragment import fragment_count
from gossip.data.store import Dataset, load_dataset
from gossip.engine import Workers
from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.mixing.replica import Replica
from gossip.models.interface import FlatModel
from gossip.sim.machine import IdleWorkers, Machine
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.sim.stand_in import StandInWorkers
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.spec import Experiment
from gossip.training.building import model_of
from gossip.training.loss_watch import Finding
from gossip.training.trainer import PROBE_SAMPLES, NewReplica, Trainer

# Body sizes in an exchange of the whole model, in bytes per parameter. Measured with mnist-mlp: 52,060 and 21,144 bytes
# for 101,770 parameters.
OFFER_BYTES, ANSWER_BYTES = 0.5115, 0.2078
# Parameters of the quadratic loss, at most. With a quarter as many, ranges are estimated from so few blocks that peers
# can't read an eighth of them, and nodes send a quarter more.
STAND_IN = 256 * BLOCK


@dataclass(frozen=True, slots=True)
class Learnt:
    """The result of one node."""

    steps: int
    samples: int
    accuracy: float = -1.0  # a fraction, on `looked_at` held-out samples; -1 for none
    looked_at: int = 0
    x: NDArray[np.float32] | None = None  # [dim]; None where there is nothing to keep
    failed_share: float = 0.0  # of blocks in recent exchanges
    loss: float | None = None  # on held-out samples, where a user's loop measures it


class Workload(Protocol):
    """parameters: those of the model that are exchanged. fragments: pieces in which a newcomer gets the model.

    node_bytes: memory that the model takes in one node, checkpoint included.
    """

    parameters: int
    fragments: int
    node_bytes: int

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers: ...

    def end(self, machine: Machine, *, is_given: bool, on_all_samples: bool) -> Learnt:
        """The result of a node that has ended. Its trainer is dropped.

        is_given: the node has received the swarm's model, which counts even if it has made no step. on_all_samples: use
        all held-out samples, not a part of them.
        """

    def findings(self, name: str, event: str, fields: dict[str, Any]) -> Iterator[Finding]:
        """What is wrong with this node's training, as far as that is new. event: what the node has just reported."""
        return iter(())


class Training(Workload):
    """Training with the shipped trainer, on any model."""

    def __init__(
        self, experiment: Experiment, model: FlatModel, dataset: Dataset, policy: PolicyConfig = DEFAULT_POLICY
    ) -> None:
        self.model, self.dataset = model, dataset
        self._experiment, self._policy = experiment, policy
        self._trainers: dict[str, Trainer] = {}
        self.evaluated_max = PROBE_SAMPLES  # held-out samples in a node's evaluations during the run
        # Of the nodes that have ended: exchanges they completed as the offerer, and how often their defence dropped or
        # reverted an update that the peer has kept. The latter change the sum of the two models.
        self.exchanges = self.one_sided = 0
        probe = self._trainer(0, 0, dataset)
        self.parameters, self.fragments = probe.store.exchanged, probe.replica.fragments
        state = sum(array.nbytes for array in probe.state_in_place().arrays.values())
        self.node_bytes = 2 * state + probe.gradient.nbytes

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        trainer = self.new_trainer(machine, shard, order_seed, self.dataset)
        return InlineWorkers(world, machine, trainer, self._experiment.exchange.every_steps_first)

    def new_trainer(
        self, machine: Machine, shard: int, order_seed: int, dataset: Dataset, new_replica: NewReplica = Replica
    ) -> Trainer:
        """The trainer of one node, whose result `end` returns. A bad member has its own dataset or replica."""
        trainer = self._trainers[machine.name] = self._trainer(shard, order_seed, dataset, new_replica)
        trainer.evaluated_max = self.evaluated_max
        return trainer

    def end(self, machine: Machine, *, is_given: bool, on_all_samples: bool) -> Learnt:
        trainer = self._trainers.pop(machine.name)
        replica, share = trainer.replica, trainer.replica.counts.failed_share
        self.exchanges += replica.counts.applied
        self.one_sided += replica.applied_in_part + trainer.policy.trust.reverted_late
        if not (trainer.steps or is_given) or not trainer.store.is_finite():
            return Learnt(trainer.steps, trainer.samples, failed_share=share)
        found = trainer.evaluate(full=on_all_samples)
        x = trainer.x[: self.model.dim].copy()
        return Learnt(trainer.steps, trainer.samples, found.accuracy, len(found.predictions), x, share)

    def findings(self, name: str, event: str, fields: dict[str, Any]) -> Iterator[Finding]:
        if (trainer := self._trainers.get(name)) is not None:
            trainer.health.on_event(event, fields)
            while not trainer.health.findings.empty():
                yield trainer.health.findings.get()

    def _trainer(self, shard: int, order_seed: int, dataset: Dataset, new_replica: NewReplica = Replica) -> Trainer:
        experiment = self._experiment
        indices = experiment.indices_of(shard, self.dataset.train_labels)
        return Trainer(
            experiment.train,
            experiment.seed,
            self.model,
            dataset,
            indices,
            order_seed=order_seed,
            shard_number=shard,
            policy=self._policy,
            new_replica=new_replica,
        )


class StandIn(Training):
    """Training on a quadratic loss of a few blocks, which stand for all parameters of the experiment's model."""

    def __init__(self, experiment: Experiment, policy: PolicyConfig = DEFAULT_POLICY) -> None:
        """Takes the experiment's shards, rates and message sizes."""
        train = msgspec.structs.replace(experiment.train, augment=())
        data = msgspec.structs.replace(experiment.data, sample="")  # of a data set that is not loaded
        experiment = msgspec.structs.replace(experiment, train=train, data=data)
        classes = len(experiment.recipe.classes)
        parameters = sum(layer.parameters for layer in experiment.layers)
        super().__init__(experiment, Quadratic(min(parameters, STAND_IN), classes), quadratic_data(classes), policy)
        self._blocks = -(-parameters // BLOCK)
        self._is_whole = self.model.dim == parameters
        if not self._is_whole:
            self.parameters, self.fragments = parameters, fragment_count(self._blocks)

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        if self._is_whole:
            return super().workers(world, machine, shard, order_seed)
        trainer = self.new_trainer(machine, shard, order_seed, self.dataset)
        return StandInWorkers(world, machine, trainer, self._experiment.exchange.every_steps_first, self._blocks)


class Talking(Workload):
    """No training and no arrays, only durations and message sizes."""

    def __init__(self, experiment: Experiment) -> None:
        self.parameters = sum(layer.parameters for layer in experiment.layers)
        self.fragments, self.node_bytes = fragment_count(-(-self.parameters // BLOCK)), 0
        self._experiment = experiment

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        train, exchange = self._experiment.train, self._experiment.exchange
        return IdleWorkers(world, machine, exchange.every_steps_first, train.batch_first)

    def end(self, machine: Machine, *, is_given: bool, on_all_samples: bool) -> Learnt:
        return Learnt(machine.disk.steps, machine.disk.samples)


def _real(experiment: Experiment, policy: PolicyConfig = DEFAULT_POLICY) -> Workload:
    dataset = load_dataset(experiment.recipe, experiment.node.data_dir)
    return Training(experiment, model_of(experiment), dataset, policy)


# Each takes an experiment and, optionally, the config of the exchange policy.
WORKLOADS: dict[str, Callable[..., Workload]] = {
    "real": _real,
    "quadratic": StandIn,
    "none": lambda experiment, policy=DEFAULT_POLICY: Talking(experiment),
}
