"""Divides the training samples into shards, one for each node to train on.

Every node computes the same division, so no coordinator is needed.

The division depends only on the labels, the number of shards and a seed. numpy is imported lazily, so an experiment
with an error is refused before anything heavy is imported.
"""

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from gossip.errors import SpecError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

PARTITION_EXPECTED = 'expected "iid", "dirichlet(alpha)" with alpha from 0.001 to 1000, or "classes(k)" with k from 1'
# The range of the Dirichlet alpha. At the minimum each shard has one class, and at the maximum the shards are IID.
ALPHA_MIN = 0.001
ALPHA_MAX = 1000.0


@dataclass(frozen=True, slots=True)
class Partition:
    """How training samples are divided into shards. Made by `parse_partition`.

    iid: at random, all shards of equal size.
    dirichlet: all shards of equal size; the class mix of each is drawn from Dirichlet(alpha, ..., alpha). The smaller
        alpha, the fewer classes dominate a shard. Hsu, Qi and Brown, "Measuring the Effects of Non-Identical
        Data Distribution for Federated Visual Classification", 2019, arXiv:1909.06335; that paper's alpha is the
        sum over the classes. Here alpha is per class, as in most later work.
    classes: at most k classes per shard, and every class in some shard. Shards with the same class split it equally.
    """

    kind: Literal["iid", "dirichlet", "classes"]
    alpha: float = 0.0
    classes_max: int = 0

    def check(self, class_count: int, shards: int) -> None:
        """Raise SpecError if k exceeds the number of classes, or is too small for every class to be in a shard."""
        if self.kind != "classes":
            return
        k = self.classes_max
        if k > class_count:
            raise SpecError(f"expected at most classes({class_count}): the data set has {class_count} classes")
        if shards * k < class_count:
            suggestion = f"classes({-(-class_count // shards)}) or shards = {-(-class_count // k)}"
            raise SpecError(
                f"{shards} shards of {k} classes leave out {class_count - shards * k} of the {class_count}"
                f" classes; expected at least {suggestion}"
            )

    def shard(
        self, labels: NDArray[np.uint16], class_count: int, shards: int, shard: int, seed: int
    ) -> NDArray[np.int64]:
        """Return the sorted indices of the samples in one shard: int64[m], m >= 1.

        Args:
            labels: uint16[n], each below `class_count`.
            class_count: The number of classes.
            shards: The number of shards. For one seed, the shards are disjoint and cover every sample.
            shard: The index of the shard. With more nodes than shards, pass the node's number modulo `shards`.
            seed: The random seed, which must be the same on all nodes.

        Raises:
            SpecError: If the partition is impossible, `shard` is out of range, or there are fewer samples than shards.
        """
        import numpy as np

        self.check(class_count, shards)
        if not 0 <= shard < shards:
            raise SpecError(f"shard {shard}: expected 0 to {shards - 1}")
        if len(labels) < shards:
            raise SpecError(f"{len(labels)} samples cannot fill {shards} shards; expected fewer shards")
        # RandomState, not default_rng: its stream is frozen for good (NEP 19), so nodes with different versions of
        # numpy compute the same shards.
        rng = np.random.RandomState([seed, 0x73686172])
        if self.kind == "iid":
            assignment = rng.permutation(np.arange(len(labels)) % shards)  # sizes differ by at most one
        elif self.kind == "dirichlet":
            assignment = _split_dirichlet(labels, class_count, shards, self.alpha, rng)
        else:
            assignment = _split_classes(labels, class_count, shards, self.classes_max, rng)
        return np.flatnonzero(assignment == shard)


def parse_partition(text: str) -> Partition:
    """Return a Partition from "iid", "dirichlet(0.3)" or "classes(3)". Raises SpecError."""
    match = re.fullmatch(r"\s*(iid|(dirichlet|classes)\s*\(\s*([0-9][0-9.e+-]*)\s*\))\s*", text)
    if match and match[1] == "iid":
        return Partition("iid")
    with suppress(ValueError):
        if match and match[2] == "classes" and int(match[3]) >= 1:
            return Partition("classes", classes_max=int(match[3]))
        if match and match[2] == "dirichlet" and ALPHA_MIN <= float(match[3]) <= ALPHA_MAX:
            return Partition("dirichlet", alpha=float(match[3]))
    raise SpecError(PARTITION_EXPECTED)


def shard_of_key(public_key: bytes, seed: int, shards: int) -> int:
    """Choose a node's shard by hashing its public key with the seed.

    Hashes can collide, so some shards may get two nodes and other shards none. Nodes that are numbered
    consecutively avoid this by using their number modulo `shards` instead.
    """
    digest = hashlib.sha256(b"gossip shard" + seed.to_bytes(8, "big") + public_key).digest()
    return int.from_bytes(digest[:8], "big") % shards


def _split_dirichlet(
    labels: NDArray[np.uint16], class_count: int, shards: int, alpha: float, rng: np.random.RandomState
) -> NDArray[np.int64]:
    """Assign each sample to a shard, int64[n]. Each shard in turn draws a class mix and takes samples accordingly.

    As in Hsu et al., a class without samples left is removed from the mixes of later shards.
    """
    import numpy as np

    indices_by_class = [rng.permutation(np.flatnonzero(labels == c)) for c in range(class_count)]
    remaining = np.array([class_indices.size for class_indices in indices_by_class])
    assignment = np.empty(len(labels), dtype=np.int64)
    for shard in range(shards):
        mix = _dirichlet(alpha, class_count, rng)
        needed = len(labels) * (shard + 1) // shards - len(labels) * shard // shards
        while needed:
            weights = np.where(remaining > 0, mix, 0.0)
            if not weights.any():  # no samples are left of the classes in this mix
                weights = remaining.astype(np.float64)
            counts = np.minimum(rng.multinomial(needed, weights / weights.sum()), remaining)
            for c in np.flatnonzero(counts):
                assignment[indices_by_class[c][remaining[c] - counts[c] : remaining[c]]] = shard
            remaining -= counts
            needed -= int(counts.sum())
    return assignment


def _dirichlet(alpha: float, size: int, rng: np.random.RandomState) -> NDArray[np.float64]:
    """Draw from Dirichlet(alpha, ..., alpha), float64[size], computed from the logarithms of gamma variates.

    G(alpha) = G(alpha + 1) U^(1/alpha) (Marsaglia and Tsang 2000). With logarithms, a small alpha cannot give 0/0.
    """
    import numpy as np

    logs = np.log(rng.standard_gamma(alpha + 1, size)) + np.log(1 - rng.random_sample(size)) / alpha
    shares = np.exp(logs - logs.max())
    return shares / shares.sum()


def _split_classes(
    labels: NDArray[np.uint16], class_count: int, shards: int, classes_max: int, rng: np.random.RandomState
) -> NDArray[np.int64]:
    """Return the shard of every sample, int64[n]. The shards that hold a class split it equally.

    A shard can end up empty if its classes have very few samples. It then gets one sample from the largest shard.
    """
    import numpy as np

    shards_by_class: list[list[int]] = [[] for _ in range(class_count)]
    for shard, classes in enumerate(class_sets(class_count, shards, classes_max, rng.permutation(class_count))):
        for c in classes:
            shards_by_class[c].append(shard)
    assignment = np.empty(len(labels), dtype=np.int64)
    for c, shards_of_class in enumerate(shards_by_class):
        class_indices = rng.permutation(np.flatnonzero(labels == c))
        assignment[class_indices] = np.array(shards_of_class)[np.arange(class_indices.size) % len(shards_of_class)]
    sizes = np.bincount(assignment, minlength=shards)
    for empty in np.flatnonzero(sizes == 0):
        largest = sizes.argmax()
        assignment[np.flatnonzero(assignment == largest)[0]] = empty
        sizes[largest] -= 1
        sizes[empty] += 1
    return assignment


def class_sets(class_count: int, shards: int, classes_max: int, order: NDArray[np.int64]) -> list[list[int]]:
    """Assign classes to shards, so that the numbers of shards per class differ by at most one.

    Each shard in turn takes the classes that are in the fewest shards so far. Ties go to the classes that came first in
    an earlier shard's list, so that the last shards overlap with many different shards. For example, ten classes in 4
    shards of 3 give [0, 1, 2], [3, 4, 5], [6, 7, 8] and [9, 0, 3].

    Args:
        class_count: The number of classes.
        shards: The number of shards.
        classes_max: The number of classes in each shard.
        order: A random permutation of the classes, which breaks the remaining ties.

    Returns:
        The classes of each shard.
    """
    shard_counts = [0] * class_count
    last_position = [0] * class_count
    sets = []
    for _ in range(shards):
        chosen = sorted(order.tolist(), key=lambda c: (shard_counts[c], last_position[c]))[:classes_max]
        for position, c in enumerate(chosen):
            shard_counts[c] += 1
            last_position[c] = position
        sets.append(chosen)
    return sets
