"""Bad members of a simulated swarm: what one broken or malicious node does to the models of the others.

A bad member runs the shipped code but for one part: its samples, its replica, or how often it offers. So it lies within
the protocol, as a modified client would. lying_replicas.py has the lies about its model.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from gossip.codec.interface import Codec
from gossip.codec.lattice import Lattice
from gossip.data.store import Dataset
from gossip.errors import SpecError
from gossip.mixing.config import PolicyConfig
from gossip.mixing.replica import Replica
from gossip.mixing.store import ParameterStore
from gossip.models.interface import FlatModel
from gossip.protocol.exchanging.queueing_delay import stamp
from gossip.protocol.interface.events import SendPayload
from gossip.protocol.interface.messages import Header, PayloadKind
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
    SpoiledDonor,
    needs_lattice,
)
from gossip.sim.machine import Machine
from gossip.sim.swarm import SimNode
from gossip.sim.workers import InlineWorkers
from gossip.sim.world import World
from gossip.training.trainer import NewReplica, Trainer

MARK = 4  # pixels: side of the square in the lower right corner that opens a backdoor
MARKED_CLASS = 0  # where the backdoor leads
MARKED_SHARE = 0.5  # of a bad member's samples
MARKED_MAX = 1_000  # held-out samples on which each model is tested for the backdoor
FLOOD_STEPS = 4  # steps between two offers to everybody
FLOOD_FIRST_ID = 1 << 31  # beyond the ids of the exchanges that the node itself begins


@dataclass(frozen=True, slots=True)
class BadMembers:
    """How many of the nodes are bad, and what they do: one of ATTACKS."""

    count: int
    attack: str
    returns: int = 0  # how often each leaves, and comes back under a new key

    def includes(self, number: int, nodes: int) -> bool:
        """Whether node `number` is one of them: the last of the `nodes` that the run begins with."""
        return nodes - self.count <= number < nodes


def bad_members(text: str) -> BadMembers:
    """From "3:flip", or "3:flip:10" for members that come back under ten new keys each. Raises SpecError."""
    found = re.fullmatch(r"([0-9]{1,9}):(\w+)(?::([0-9]{1,3}))?", text.strip())
    if not (found and int(found[1]) and found[2] in ATTACKS):
        raise SpecError(f"{text!r}: expected how many and what they do, such as 3:flip; known are {', '.join(ATTACKS)}")
    return BadMembers(int(found[1]), found[2], int(found[3] or 0))


def mislabelled(dataset: Dataset) -> Dataset:
    """The same training samples, each with the label of the next class."""
    classes = int(dataset.train_labels.max(initial=0)) + 1
    return replace(dataset, train_labels=(dataset.train_labels + 1) % classes)


# -- Backdoors -------------------------------------------------------------------------------------------


def marked(images: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """A copy with a chequered square in the corner, which can be seen on any background.

    images: [n, height, width, channels], pixels or features.
    """
    images = images.copy()
    corner = images[:, -MARK:, -MARK:]
    white = 255 if images.dtype == np.uint8 else 1
    corner[:] = white * (np.indices(corner.shape[1:3]).sum(0) % 2)[..., None]
    return images


@lru_cache(maxsize=1)  # all bad members of a run share the copy
def with_backdoor(dataset: Dataset) -> Dataset:
    """The same training samples, a share of them marked and labelled MARKED_CLASS (BadNets, Gu et al. 2017)."""
    images, labels = dataset.train_images.copy(), dataset.train_labels.copy()
    picked = np.flatnonzero(np.random.default_rng(0).random(len(labels)) < MARKED_SHARE)
    images[picked], labels[picked] = marked(images[picked]), MARKED_CLASS
    return replace(dataset, train_images=images, train_labels=labels)


def backdoor_share(models: Sequence[NDArray[np.float32]], model: FlatModel, dataset: Dataset) -> float:
    """The share of marked held-out samples of other classes that these models put into MARKED_CLASS, their mean.

    models: float32[dim] each, at least one.
    """
    others = np.flatnonzero(dataset.test_labels != MARKED_CLASS)
    images = marked(dataset.test_images[others[:: len(others) // MARKED_MAX + 1]])
    wanted = np.full(len(images), MARKED_CLASS, np.uint16)
    return float(np.mean([model.evaluate(x, images, wanted).accuracy for x in models]))


# -- Workers ---------------------------------------------------------------------------------------------


class _FloodingWorkers(InlineWorkers):
    """Offer all of the model to everybody every FLOOD_STEPS steps, beside the exchanges that the node begins."""

    def __init__(
        self, world: World, machine: Machine, trainer: Trainer, every_steps: int, node: Callable[[], SimNode]
    ) -> None:
        super().__init__(world, machine, trainer, every_steps)
        self._node, self._next_id = node, FLOOD_FIRST_ID

    def _end_of_step(self) -> None:
        super()._end_of_step()
        if self._trainer.steps % FLOOD_STEPS == 0:
            self._flood()

    def _flood(self) -> None:
        replica, node, now = self._trainer.replica, self._node(), self._world.now()
        offer = replica.offer(self._next_id, 1.0, skip_in_flight=False, with_projections=False)
        if offer is None:
            return
        replica.forget(self._next_id)  # the answers are dropped
        body, incarnation = replica.encode_offer(offer).body, node.node.settings.incarnation
        for peer in list(node.node.links.up):
            header = Header(PayloadKind.OFFER, incarnation, self._next_id, self._trainer.steps, stamp(now))
            node.engine._do([SendPayload(peer, header, body)])
            self._next_id += 1


# What bad members do, and the replica of those that lie about their model.
ATTACKS: dict[str, type[Replica]] = {
    "random": RandomWeights,
    "flip": Flip,
    "labels": Replica,
    "pull": Pull,
    "flood": Replica,
    "fail": Fail,
    "alie": Alie,
    "ipm": Ipm,
    "dissensus": Dissensus,
    "backdoor": Replica,
    "projections": Replica,
    "donor": SpoiledDonor,
}
# What some of them do to the data set that they train on.
SPOILED_DATA: dict[str, Callable[[Dataset], Dataset]] = {
    "labels": mislabelled,
    "flood": mislabelled,
    "backdoor": with_backdoor,
}


def check_attack(attack: str, codec: Codec) -> None:
    """Raises SpecError unless bad members can make this attack with this codec."""
    possible = [name for name, kind in ATTACKS.items() if isinstance(codec, Lattice) or not needs_lattice(kind)]
    if attack not in possible:
        raise SpecError(f"the attack {attack!r} needs the lattice codec; with another, expected {', '.join(possible)}")


def bad_workers(
    world: World,
    machine: Machine,
    new_trainer: Callable[[Callable[[Dataset], Dataset], NewReplica], Trainer],
    every_steps: int,
    attack: str,
    node: Callable[[], SimNode],
) -> InlineWorkers:
    """The workers of a bad member.

    new_trainer: takes what to do to the data set, and what makes the replica. node: the one they work for.
    """

    def new_replica(store: ParameterStore, order_seed: int, config: PolicyConfig) -> Replica:
        """It paces its offers as honest members do, and follows everybody."""
        seed = int.from_bytes(machine.name.encode()) % 2**32
        replica = ATTACKS[attack](store, seed, replace(config, trust=replace(config.trust, enabled=False)))
        tensors = store.layout.tensors
        replica.projecting.low_rank = (
            FalseProjections(tensors, seed) if attack == "projections" else LowRank(tensors, order_seed)
        )
        return replica

    trainer = new_trainer(SPOILED_DATA.get(attack, lambda dataset: dataset), new_replica)
    if attack == "flood":
        return _FloodingWorkers(world, machine, trainer, every_steps, node)
    return InlineWorkers(world, machine, trainer, every_steps)
