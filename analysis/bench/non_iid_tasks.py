"""The tasks of non_iid.py: who has which samples, the network, and the methods that gossip is compared with."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.data.partition import parse_partition
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset

Vector = NDArray[np.float32]
Shard = NDArray[np.int64]

# Of CIFAR-10, cat (3) and dog (5), car (1) and truck (9), deer (4) and horse (7) are on different members.
APART = ((0, 1, 3, 4), (2, 5, 9), (6, 7, 8))
UNUSUAL = (3, 9)  # classes that only one of five members has
SPLITS = {"apart": 3, "unusual": 5, "dirichlet-8": 8, "dirichlet-16": 16, "iid": 3}  # members
NORMS = ("batch", "group", "none")
FILTERS, GROUPS, HIDDEN = (8, 16), 4, 64
BATCH = 64
STEP_S = 0.02  # in simulated runs


class Row(NamedTuple):
    """One run. steps: of each member."""

    trainer: str
    data: str
    split: str
    norm: str
    steps: int
    seed: int


class Learner(Protocol):
    """A model and its optimizer, with one shard."""

    def step(self) -> float:
        """Returns the learning rate that it was made with."""

    def read(self) -> Vector: ...
    def write(self, x: Vector) -> None: ...
    def accuracy(self) -> float: ...
    def learnt(self) -> NDArray[np.bool_]:
        """For each number of `read`: false for running statistics."""


@functools.cache
def dataset_of(name: str) -> Dataset:
    return load_dataset(find_recipe(name))


def shards_of(row: Row) -> list[Shard]:
    """The indices of each member's training samples. No sample is on two members."""
    labels, members = dataset_of(row.data).train_labels, SPLITS[row.split]
    if row.split == "apart":
        return [np.flatnonzero(np.isin(labels, classes)) for classes in APART]
    if row.split == "unusual":
        is_unusual = np.isin(labels, UNUSUAL)
        rest = np.random.default_rng(row.seed).permutation(np.flatnonzero(~is_unusual))
        return [np.flatnonzero(is_unusual), *map(np.sort, np.array_split(rest, members - 1))]
    partition = parse_partition("iid" if row.split == "iid" else "dirichlet(0.1)")
    return [partition.shard(labels, 10, members, number, row.seed) for number in range(members)]


def federated(learners: Sequence[Learner], steps: int, sent: float, has_control_variates: bool) -> float:
    """The accuracy of FedAvg (arXiv 1602.05629), or of SCAFFOLD (arXiv 1910.06378, option II), with all members.

    sent: bytes of a member, which pay for the rounds. In each it uploads its model in float32, and with SCAFFOLD as
    much again. What the server sends is free.
    """
    learnt = learners[0].learnt()
    rounds = max(1, int(sent / (4 * learnt.size * (1 + has_control_variates))))
    period = math.ceil(steps / rounds)
    variates, rates = np.zeros((len(learners), learnt.size), np.float32), 0.0
    for step in range(1, steps + 1):
        for learner, variate in zip(learners, variates, strict=True):
            rate = learner.step()
            if has_control_variates:
                learner.write(learner.read() + np.float32(rate) * variate)
        rates += rate
        if step % period == 0 or step == steps:
            models = np.array([learner.read() for learner in learners])
            mean = models.mean(0)
            variates += learnt * (mean - models) / np.float32(max(rates, 1e-12))
            rates = 0.0
            for learner in learners:
                learner.write(mean)
    return learners[0].accuracy()
