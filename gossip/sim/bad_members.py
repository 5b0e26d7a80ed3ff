"""Simulates faulty or malicious (Byzantine) members, to measure their effect on the honest members' models.

A *replica* is the object that carries out the exchanges of one node's model.

A bad member runs the production code with one part replaced: its samples, its replica, or its rate of offers. It
therefore stays within the protocol, as a modified client would. Attacks that falsify the model are in
lying_replicas.py.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.models.interface import FlatModel
from gossip.builtin.training.trainer import NewReplica, Trainer
from gossip.codec.interface import Codec
from gossip.codec.lattice import Lattice
from gossip.data.store import Dataset
from gossip.errors import SpecError
from gossip.rule.low_rank import LowRank
from gossip.sim.lying_replicas import (
    Alie,
    Dissensus,
    Fail,
    FalseProjections,
    Flip,
    Ipm,
    Pull,
    RandomWeights,
    SignFlippingDonor,
    needs_lattice,
)
from gossip.sim.machine import Machine
from gossip.sim.swarm import SimNode
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.mixing.store import ParameterStore
from gossip.swarm.protocol.exchanging.queueing_delay import stamp
from gossip.swarm.protocol.interface.events import SendPayload
from gossip.swarm.protocol.interface.messages import Header, PayloadKind

TRIGGER_SIZE = 4  # side, in pixels, of the backdoor trigger: a square in the lower right corner
BACKDOOR_CLASS = 0  # the backdoor's target class
POISONED_FRACTION = 0.5  # fraction of a bad member's samples that carry the trigger
BACKDOOR_TEST_SAMPLES = 1_000  # held-out samples on which each model is tested for the backdoor
FLOOD_STEPS = 4  # the `flood` attack sends an offer to all neighbours at this interval, in steps
FLOOD_FIRST_ID = 1 << 31  # first exchange id of the flood, above the ids of the node's regular exchanges


@dataclass(frozen=True, slots=True)
class BadMembers:
    """The number of bad members in a simulation and their attack, which is a key of ATTACKS."""

    count: int
    attack: str
    returns: int = 0  # how many times each bad member leaves and rejoins under a new key

    def includes(self, number: int, nodes: int) -> bool:
        """Return whether node `number` is bad. The last `count` of the `nodes` initial nodes are bad."""
        return nodes - self.count <= number < nodes


def bad_members(text: str) -> BadMembers:
    """Parse a description of bad members.

    Args:
        text: COUNT:ATTACK, such as "3:flip". With "3:flip:10", each member also rejoins under ten new keys.

    Raises:
        SpecError: If the text is malformed or the attack is unknown.
    """
    match = re.fullmatch(r"([0-9]{1,9}):(\w+)(?::([0-9]{1,3}))?", text.strip())
    if not (match and int(match[1]) and match[2] in ATTACKS):
        raise SpecError(f"{text!r}: expected COUNT:ATTACK, such as 3:flip; the attacks are {', '.join(ATTACKS)}")
    return BadMembers(int(match[1]), match[2], int(match[3] or 0))


def mislabelled(dataset: Dataset) -> Dataset:
    """Return a copy of the data set in which every training label is shifted to the next class."""
    classes = int(dataset.train_labels.max(initial=0)) + 1
    return replace(dataset, train_labels=(dataset.train_labels + 1) % classes)


# -- Backdoors -------------------------------------------------------------------------------------------


def with_trigger(images: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a copy of the images with the backdoor trigger, a chequered square that shows on any background.

    Args:
        images: [n, height, width, channels], pixels or features.
    """
    images = images.copy()
    corner = images[:, -TRIGGER_SIZE:, -TRIGGER_SIZE:]
    white = 255 if images.dtype == np.uint8 else 1
    corner[:] = white * (np.indices(corner.shape[1:3]).sum(0) % 2)[..., None]
    return images


@lru_cache(maxsize=1)  # all bad members of a run share the copy
def with_backdoor(dataset: Dataset) -> Dataset:
    """Return a copy of the data set with a backdoor (BadNets, Gu et al. 2017).

    A fraction of the training samples get the trigger and the label BACKDOOR_CLASS.
    """
    images, labels = dataset.train_images.copy(), dataset.train_labels.copy()
    poisoned_indices = np.flatnonzero(np.random.default_rng(0).random(len(labels)) < POISONED_FRACTION)
    images[poisoned_indices] = with_trigger(images[poisoned_indices])
    labels[poisoned_indices] = BACKDOOR_CLASS
    return replace(dataset, train_images=images, train_labels=labels)


def backdoor_share(models: Sequence[NDArray[np.float32]], model: FlatModel, dataset: Dataset) -> float:
    """Measure the success rate of the backdoor attack.

    Args:
        models: At least one parameter vector, float32[dim] each.
        model: The architecture that evaluates them.
        dataset: Provides held-out samples. Samples of the target class are left out.

    Returns:
        The fraction of triggered samples that are classified as BACKDOOR_CLASS, averaged over the models.
    """
    non_target_indices = np.flatnonzero(dataset.test_labels != BACKDOOR_CLASS)
    images = with_trigger(
        dataset.test_images[non_target_indices[:: len(non_target_indices) // BACKDOOR_TEST_SAMPLES + 1]]
    )
    target_labels = np.full(len(images), BACKDOOR_CLASS, np.uint16)
    return float(np.mean([model.evaluate(x, images, target_labels).accuracy for x in models]))


# -- Workers ---------------------------------------------------------------------------------------------


class _FloodingWorkers(InlineWorkers):
    """Workers that also offer the whole model to all neighbours every FLOOD_STEPS steps."""

    def __init__(
        self, world: World, machine: Machine, trainer: Trainer, every_steps: int, node: Callable[[], SimNode]
    ) -> None:
        super().__init__(world, machine, trainer, every_steps)
        self._node = node
        self._next_id = FLOOD_FIRST_ID

    def _end_of_step(self) -> None:
        super()._end_of_step()
        if self._trainer.steps % FLOOD_STEPS == 0:
            self._flood()

    def _flood(self) -> None:
        replica = self._trainer.replica
        node = self._node()
        now = self._world.now()
        offer = replica.offer(self._next_id, 1.0, skip_in_flight=False, with_projections=False)
        if offer is None:
            return
        replica.forget(self._next_id)  # so that the peers' answers to this offer are ignored
        body = replica.encode_offer(offer).body
        incarnation = node.node.settings.incarnation
        for peer in list(node.node.links.up):
            header = Header(PayloadKind.OFFER, incarnation, self._next_id, self._trainer.steps, stamp(now))
            node.engine._execute_effects([SendPayload(peer, header, body)])
            self._next_id += 1


# The replica class for each attack. Attacks that do not falsify the model's blocks use the honest `Replica`: "labels"
# trains on wrong labels, "flood" also sends far too many offers, "backdoor" plants a backdoor, and "projections"
# falsifies only the low-rank projections.
ATTACKS: dict[str, type[Replica]] = {
    "random": RandomWeights,
    "flip": Flip,
    "labels": Replica,
    "pull": Pull,
    "flood": Replica,
    "fail": Fail,
    "alie": Alie,  # "A Little Is Enough"
    "ipm": Ipm,  # inner product manipulation
    "dissensus": Dissensus,
    "backdoor": Replica,
    "projections": Replica,
    "donor": SignFlippingDonor,
}
# How each data-poisoning attack transforms the training set.
DATA_POISONING: dict[str, Callable[[Dataset], Dataset]] = {
    "labels": mislabelled,
    "flood": mislabelled,
    "backdoor": with_backdoor,
}


def check_attack(attack: str, codec: Codec) -> None:
    """Raise SpecError if `attack` does not work with `codec`."""
    supported_attacks = [
        name
        for name, replica_class in ATTACKS.items()
        if isinstance(codec, Lattice) or not needs_lattice(replica_class)
    ]
    if attack not in supported_attacks:
        raise SpecError(
            f"the attack {attack!r} needs the lattice codec; other codecs support only {', '.join(supported_attacks)}"
        )


def bad_workers(
    world: World,
    machine: Machine,
    new_trainer: Callable[[Callable[[Dataset], Dataset], NewReplica], Trainer],
    every_steps: int,
    attack: str,
    node: Callable[[], SimNode],
) -> InlineWorkers:
    """Create the workers of a bad member.

    Args:
        world: The simulation's clock and event queue.
        machine: The member's simulated machine.
        new_trainer: Builds a trainer from a transformation of the data set and a replica factory.
        every_steps: Initial number of steps between exchanges.
        attack: A key of ATTACKS.
        node: Returns the member's node, which is created after its workers.
    """

    def new_replica(store: ParameterStore, order_seed: int, config: PolicyConfig) -> Replica:
        """Create a replica that sends offers as often as an honest member does, but accepts every update."""
        seed = int.from_bytes(machine.name.encode()) % 2**32
        replica = ATTACKS[attack](store, seed, replace(config, trust=replace(config.trust, enabled=False)))
        tensors = store.layout.tensors
        replica.projecting.low_rank = (
            FalseProjections(tensors, seed) if attack == "projections" else LowRank(tensors, order_seed)
        )
        return replica

    trainer = new_trainer(DATA_POISONING.get(attack, lambda dataset: dataset), new_replica)
    if attack == "flood":
        return _FloodingWorkers(world, machine, trainer, every_steps, node)
    return InlineWorkers(world, machine, trainer, every_steps)
