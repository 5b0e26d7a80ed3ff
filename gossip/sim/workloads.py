"""The workloads of simulated nodes: real training, training on a quadratic loss, or no computation.

A workload creates each node's *workers*, which do its training and encoding, and returns the node's result at the end.
It does not depend on the rest of the simulation.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel
from gossip.builtin.spec import Experiment
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.loss_watch import Finding
from gossip.builtin.training.trainer import PROBE_SAMPLES, NewReplica, Trainer
from gossip.codec.fragment import fragment_count
from gossip.data.store import Dataset, load_dataset
from gossip.kernels.blocks import BLOCK
from gossip.sim.machine import IdleWorkers, Machine
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.sim.stand_in import StandInWorkers
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.swarm.engine import Workers
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.mixing.replica import Replica

# Body sizes in an exchange of the whole model, in bytes per parameter. Measured with mnist-mlp: 52,060 and 21,144 bytes
# for 101,770 parameters.
OFFER_BYTES_PER_PARAMETER = 0.5115
ANSWER_BYTES_PER_PARAMETER = 0.2078
# Maximum number of parameters of the quadratic model. With a quarter as many, the codec estimates its quantisation
# ranges from too few blocks. Peers then fail to decode an eighth of the blocks, and traffic rises by a quarter.
STAND_IN_PARAMETERS_MAX = 256 * BLOCK


@dataclass(frozen=True, slots=True)
class WorkloadResult:
    """The result of one node."""

    steps: int
    samples: int
    accuracy: float = -1.0  # from 0 to 1, on `evaluated_samples` held-out samples; -1 if not measured
    evaluated_samples: int = 0
    x: NDArray[np.float32] | None = None  # the final parameters, float32[dim]; None if they are unavailable
    failed_share: float = 0.0  # fraction of blocks in recent exchanges that could not be decoded
    loss: float | None = None  # the held-out loss, if a user's loop measures it


class Workload(Protocol):
    """Creates the workers of each simulated node, and its result at the end.

    Attributes:
        parameters: The number of model parameters that are exchanged.
        fragments: The number of messages in which a joining node downloads the model.
        node_bytes: The memory that the model takes in one node, checkpoint included.
    """

    parameters: int
    fragments: int
    node_bytes: int

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers: ...

    def end(self, machine: Machine, *, has_swarm_model: bool, on_all_samples: bool) -> WorkloadResult:
        """Return the result of a node that has ended, and release its trainer.

        Args:
            machine: The node's machine.
            has_swarm_model: Whether the node has downloaded the trained model. If so, it is evaluated even if it has
                made no step.
            on_all_samples: Whether to evaluate on all held-out samples rather than a subset.
        """

    def findings(self, name: str, event: str, fields: dict[str, Any]) -> Iterator[Finding]:
        """Yield new warnings about the training of node `name`, which has just emitted `event`."""
        return iter(())


class Training(Workload):
    """Trains any model with the built-in trainer."""

    def __init__(
        self, experiment: Experiment, model: FlatModel, dataset: Dataset, policy: PolicyConfig = DEFAULT_POLICY
    ) -> None:
        self.model = model
        self.dataset = dataset
        self._experiment = experiment
        self._policy = policy
        self._trainers: dict[str, Trainer] = {}
        self.evaluation_samples_max = PROBE_SAMPLES  # held-out samples in a node's evaluations during the run
        # Totals over the nodes that have ended. `exchanges` counts the completed exchanges that they started.
        # `one_sided` counts updates that a node rejected as harmful but its peer kept, which changes the sum of the two
        # models.
        self.exchanges = self.one_sided = 0
        template_trainer = self._build_trainer(0, 0, dataset)
        self.parameters = template_trainer.store.exchanged
        self.fragments = template_trainer.replica.fragments
        state_bytes = sum(array.nbytes for array in template_trainer.state_in_place().arrays.values())
        # A node holds its state twice: in the trainer, and in the checkpoint on its simulated disk.
        self.node_bytes = 2 * state_bytes + template_trainer.gradient.nbytes

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        trainer = self.new_trainer(machine, shard, order_seed, self.dataset)
        return InlineWorkers(world, machine, trainer, self._experiment.exchange.initial_every_steps)

    def new_trainer(
        self, machine: Machine, shard: int, order_seed: int, dataset: Dataset, new_replica: NewReplica = Replica
    ) -> Trainer:
        """Create and register the trainer of one node. A bad member passes its own data set or replica."""
        trainer = self._trainers[machine.name] = self._build_trainer(shard, order_seed, dataset, new_replica)
        trainer.evaluation_samples_max = self.evaluation_samples_max
        return trainer

    def end(self, machine: Machine, *, has_swarm_model: bool, on_all_samples: bool) -> WorkloadResult:
        trainer = self._trainers.pop(machine.name)
        replica = trainer.replica
        failed_share = trainer.replica.counts.failed_share
        self.exchanges += replica.counts.applied
        self.one_sided += replica.answers_not_fully_applied + trainer.policy.trust.reverted_late
        if not (trainer.steps or has_swarm_model) or not trainer.store.is_finite():
            return WorkloadResult(trainer.steps, trainer.samples, failed_share=failed_share)
        evaluation = trainer.evaluate(full=on_all_samples)
        x = trainer.x[: self.model.dim].copy()
        return WorkloadResult(
            trainer.steps, trainer.samples, evaluation.accuracy, len(evaluation.predictions), x, failed_share
        )

    def findings(self, name: str, event: str, fields: dict[str, Any]) -> Iterator[Finding]:
        if (trainer := self._trainers.get(name)) is not None:
            trainer.health.on_event(event, fields)
            while not trainer.health.findings.empty():
                yield trainer.health.findings.get()

    def _build_trainer(
        self, shard: int, order_seed: int, dataset: Dataset, new_replica: NewReplica = Replica
    ) -> Trainer:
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
            is_member=True,
        )


class StandIn(Training):
    """Trains a small model on a quadratic loss, with the message sizes of the experiment's full-size model."""

    def __init__(self, experiment: Experiment, policy: PolicyConfig = DEFAULT_POLICY) -> None:
        """Use the shards, learning rates and message sizes of `experiment`."""
        train = msgspec.structs.replace(experiment.train, augment=())
        data = msgspec.structs.replace(experiment.data, sample="")  # the real data set is not loaded
        experiment = msgspec.structs.replace(experiment, train=train, data=data)
        classes = len(experiment.recipe.classes)
        parameters = sum(layer.parameters for layer in experiment.layers)
        super().__init__(
            experiment, Quadratic(min(parameters, STAND_IN_PARAMETERS_MAX), classes), quadratic_data(classes), policy
        )
        self._blocks = -(-parameters // BLOCK)
        self._is_full_size = self.model.dim == parameters
        if not self._is_full_size:
            self.parameters = parameters
            self.fragments = fragment_count(self._blocks)

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        if self._is_full_size:
            return super().workers(world, machine, shard, order_seed)
        trainer = self.new_trainer(machine, shard, order_seed, self.dataset)
        return StandInWorkers(world, machine, trainer, self._experiment.exchange.initial_every_steps, self._blocks)


class ProtocolOnly(Workload):
    """No training and no arrays, only durations and message sizes."""

    def __init__(self, experiment: Experiment) -> None:
        self.parameters = sum(layer.parameters for layer in experiment.layers)
        self.fragments = fragment_count(-(-self.parameters // BLOCK))
        self.node_bytes = 0
        self._experiment = experiment

    def workers(self, world: World, machine: Machine, shard: int, order_seed: int) -> Workers:
        train, exchange = self._experiment.train, self._experiment.exchange
        return IdleWorkers(world, machine, exchange.initial_every_steps, train.initial_batch)

    def end(self, machine: Machine, *, has_swarm_model: bool, on_all_samples: bool) -> WorkloadResult:
        return WorkloadResult(machine.disk.steps, machine.disk.samples)


def _real_training(experiment: Experiment, policy: PolicyConfig = DEFAULT_POLICY) -> Workload:
    dataset = load_dataset(experiment.recipe, experiment.node.data_dir)
    return Training(experiment, build_experiment_model(experiment), dataset, policy)


# Workload factories by name. Each takes an experiment and, optionally, a `PolicyConfig`.
WORKLOADS: dict[str, Callable[..., Workload]] = {
    "real": _real_training,
    "quadratic": StandIn,
    "none": lambda experiment, policy=DEFAULT_POLICY: ProtocolOnly(experiment),
}
