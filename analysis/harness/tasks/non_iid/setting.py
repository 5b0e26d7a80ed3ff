"""Defines the settings of the non-IID benchmark: how samples are split among members, and the convnet's size."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.data.partition import parse_partition
from harness.workloads import cached_dataset

Vector = NDArray[np.float32]
Shard = NDArray[np.int64]

# Each member's classes in the split "apart". It separates the similar classes of CIFAR-10: cat (3) and dog (5),
# car (1) and truck (9), deer (4) and horse (7).
APART_CLASSES = ((0, 1, 3, 4), (2, 5, 9), (6, 7, 8))
UNUSUAL_CLASSES = (3, 9)  # in the split "unusual", only one of five members has these classes
# The number of members in each split.
SPLITS = {"apart": 3, "unusual": 5, "dirichlet-8": 8, "dirichlet-16": 16, "iid": 3}
NORMS = ("batch", "group", "none")
FILTERS = (8, 16)  # the output channels of the two convolutions
GROUPS = 4  # the number of groups in GroupNorm
HIDDEN = 64  # the width of the dense layer
BATCH = 64
STEP_S = 0.02  # the duration of a step in simulated runs


class Setting(NamedTuple):
    """The settings of one run. `steps` is per member, and `rate_factor` multiplies the default learning rate."""

    trainer: str
    data: str
    split: str
    norm: str
    steps: int
    seed: int
    rate_factor: float = 1.0


def make_shards(setting: Setting) -> list[Shard]:
    """Return the indices of each member's training samples. No sample is on two members."""
    labels = cached_dataset(setting.data).train_labels
    members = SPLITS[setting.split]
    if setting.split == "apart":
        return [np.flatnonzero(np.isin(labels, classes)) for classes in APART_CLASSES]
    if setting.split == "unusual":
        is_unusual = np.isin(labels, UNUSUAL_CLASSES)
        rest = np.random.default_rng(setting.seed).permutation(np.flatnonzero(~is_unusual))
        return [np.flatnonzero(is_unusual), *map(np.sort, np.array_split(rest, members - 1))]
    partition = parse_partition("iid" if setting.split == "iid" else "dirichlet(0.1)")
    return [partition.shard(labels, 10, members, number, setting.seed) for number in range(members)]
