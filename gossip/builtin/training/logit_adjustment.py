"""Corrects a member's gradient for its class shares, so that members with different classes drift apart less.

A member's plain loss keeps fitting its own class shares, and exchanges keep undoing that. The *adjusted* loss first
multiplies each predicted probability by the class's *ratio*, the member's share of it divided by the swarm's, and
normalises again (Menon et al. 2021, arXiv 2007.07314). The model of the pooled data minimises that loss on every
member, so members no longer pull against each other.

But the adjusted loss compares only classes that meet on one member. What it leaves out is the loss of guessing the
member from a sample, which also tells the other classes apart. Summed over the members, both losses have the same
minimum, and so has any mixture. A member therefore trains on a mixture. The update rule sets its weight, but the
plain loss keeps at least the member's *exclusivity*: the chance that a sample of one of its classes is its own. So
members with disjoint classes, which only the plain loss can separate, keep it at the full learning rate.

The adjusted loss learns little from a batch that one class dominates. So a member also draws its rare classes more
often, which moves its shares halfway to the swarm's on a logarithmic scale. Its ratios are those of what it draws.
"""

import math

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.spec.class_counts import decay_for, weights_for_counts
from gossip.data.store import Dataset
from gossip.rule.class_ratios import class_ratios, exclusivity
from gossip.swarm.protocol.interface.class_balance import WEIGHTED_SAMPLES_MIN
from gossip.swarm.protocol.interface.events import SetSwarmClasses

Counts = NDArray[np.float64]  # samples of each class

DRAW_FACTOR_MAX = 4.0  # a sample is drawn at most this much more often than one whose class has the ratio 1
CHANCE_SIGMAS = 5.0  # class shares count as different if Pearson's statistic is this far above its mean for equal ones


def are_shares_different(first: Counts, second: Counts) -> bool:
    """Return whether two sets of samples differ in their class shares by more than chance explains."""
    if not (first.any() and second.any()):
        return False
    total = first + second
    gaps = first / first.sum() - second / second.sum()
    statistic = first.sum() * second.sum() * np.sum(gaps[total > 0] ** 2 / total[total > 0])
    degrees = max(1, int(np.count_nonzero(total)) - 1)
    return bool(statistic > degrees + CHANCE_SIGMAS * math.sqrt(2 * degrees))


class ClassShares:
    """Keeps one member's class ratios up to date.

    Attributes:
        ratios: float32[classes], or None while the swarm's shares are unknown or are the member's own.
        exclusivity: From 0 to 1; valid while there are ratios.
        draw_factors: float64[classes], by which the member's class weights are multiplied; None without ratios.
    """

    def __init__(self, classes: int, class_weights: str, evens_shares: bool = False) -> None:
        """`class_weights` is the value of `train.class_weights`. Without `evens_shares`, there are no draw factors."""
        self.draw_factors: NDArray[np.float64] | None = None
        self._evens_shares = evens_shares
        self.ratios: NDArray[np.float32] | None = None
        self._classes = classes
        self._class_weights = class_weights
        self._own, self._swarm, self._shared = np.zeros((3, classes))  # `_shared` counts the samples of peers
        self.exclusivity = 1.0
        self._members = 1.0  # the swarm's weight, as a multiple of this member's
        self._own_weights, self._swarm_weights = np.ones((2, classes))
        self._held_out_share = 0.0  # held-out samples for each training sample; 0 unless the swarm counts them

    def begin(self, dataset: Dataset, shard: NDArray[np.int64]) -> None:
        """Count the member's samples, `shard`, and the swarm's if all members have this data set.

        In such a data set, all members weight the classes alike, so the weights cancel. A private member's samples are
        missing from the swarm's counts, so it trains on the plain loss.
        """
        self._own = self._count(dataset.train_labels[shard])
        if not dataset.is_own:
            self._swarm = self._count(dataset.train_labels)
            self._members = len(dataset.train_labels) / len(shard)
        elif not dataset.is_given:
            self._held_out_share = len(dataset.test_labels) / len(dataset.train_labels)
        self._update()

    @property
    def weighted_samples(self) -> float:
        """The member's samples, each counted with its class's weight in the pooled data.

        It is 0 for a private member, and for a representative part of a data set that all members have.
        """
        is_stated = self._held_out_share or self.ratios is not None
        return float(self._own @ self._swarm_weights) if is_stated else 0.0

    @property
    def are_classes_weighted(self) -> bool:
        """Whether this member's steps aim at balanced classes, once the swarm's shares are known."""
        return bool((self._own_weights if self.ratios is None else self._swarm_weights).max(initial=1) > 1)

    def decay_for(self, precision: float) -> float:
        """Return the weight decay of a prior with this precision, for the samples of all members that are known."""
        if not self._swarm.any():
            weights = weights_for_counts(self._class_weights, self._own.astype(np.int64))
            return decay_for(precision, self._own, weights)
        pooled = self._swarm * (self._members * self._own.sum() / self._swarm.sum())
        return decay_for(precision, pooled, self._swarm_weights)

    def add_samples(self, labels: NDArray[np.uint16]) -> None:
        """Count further training samples, which a peer has shared with all members."""
        self._shared = self._shared + self._count(labels)
        self._update()

    def on_swarm_classes(self, classes: SetSwarmClasses, own_weights: NDArray[np.float64] | None) -> None:
        """Take the swarm's shares from the members' reports. `own_weights` are the member's class weights."""
        if not self._held_out_share:
            return
        shares = np.array([classes.shares.get(label, 0.0) for label in range(self._classes)])
        self._swarm = shares * classes.effective_samples
        self._members = classes.members
        training_counts = np.rint(shares * sum(classes.samples.values()) / self._held_out_share).astype(np.int64)
        self._swarm_weights = self._padded(weights_for_counts(self._class_weights, training_counts))
        self._own_weights = self._padded(own_weights)
        self._update()

    def _update(self) -> None:
        self.ratios = self.draw_factors = None
        if are_shares_different(self._own, self._swarm):
            own = self._own + self._shared
            swarm = self._swarm * (self._own.sum() / self._swarm.sum()) + self._shared
            ratios = class_ratios(own * self._own_weights, swarm * self._swarm_weights)
            if self._evens_shares:
                largest = np.where(own >= WEIGHTED_SAMPLES_MIN, DRAW_FACTOR_MAX, 1.0)
                self.draw_factors = np.minimum(largest, ratios.astype(np.float64) ** -0.5)
                ratios = class_ratios(own * self._own_weights * self.draw_factors, swarm * self._swarm_weights)
            # Class weights that rest on a few held-out samples could make a ratio larger than is possible.
            self.ratios = np.minimum(ratios, np.float32(self._members))
            self.exclusivity = exclusivity(own, swarm, self._members)

    def _count(self, labels: NDArray[np.uint16]) -> Counts:
        return np.bincount(labels, minlength=self._classes)[: self._classes].astype(np.float64)

    def _padded(self, weights: NDArray[np.float64] | None) -> NDArray[np.float64]:
        """Return a weight for each class. Those that `weights` lacks are 1."""
        return np.concatenate([() if weights is None else weights, np.ones(self._classes)])[: self._classes]
