"""Weights classes by drawing the samples of rare ones more often: `train.class_weights`.

In expectation that is a weighted loss, with less noise: a weight of 100 would rest on one sample in every third batch.
An epoch keeps its length, and its order follows from the sampler's seed, so checkpoints and audits work as without.

Where all members have one data set, the weights are those of the whole set, whatever a shard holds. A member with data
of its own evens out the classes that it has, as far as they are rare in the whole swarm too. Classes that it lacks keep
the weight 1, so samples that others share are not repeated, and a member with one class, or with even ones, trains as
without weights.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from gossip.data.arriving import ArrivingData
from gossip.data.store import Dataset
from gossip.protocol.interface.class_balance import WEIGHTED_FROM, is_skewed, needs_weights

KEPT_FROM = 2.0  # the smallest weight that is worth keeping, once the swarm's classes are known


def weights_for(choice: str, dataset: Dataset | ArrivingData) -> NDArray[np.float64] | None:
    """The weight of each class, float64[classes] from 1 up; None for no weighting. choice: `train.class_weights`."""
    if choice == "none" or (choice == "auto" and not dataset.is_own):
        return None
    if isinstance(dataset, ArrivingData):
        samples = np.array(dataset.manifest.counts["train"])
    else:
        samples = np.bincount(dataset.train_labels)
    if choice == "auto" and not needs_weights(samples.tolist()):
        return None
    return np.where(samples >= WEIGHTED_FROM, samples.max() / np.maximum(samples, 1), 1.0)


def within_swarm(weights: NDArray[np.float64], samples: Mapping[int, int], largest: int) -> NDArray[np.float64] | None:
    """A member's weights, lowered for classes that other members have more of; None where no weight is left.

    samples: by class, of all members together. largest: the member's own largest class.
    Repeating a few samples of a class that others have plenty of costs accuracy (analysis/bench/skewed.py).
    """
    if not samples.get(largest):
        return weights
    limits = np.array([samples[largest] / max(1, samples.get(label, 0)) for label in range(len(weights))])
    lowered = np.minimum(weights, np.maximum(limits, 1.0))
    return lowered if lowered.max() >= KEPT_FROM else None


def drawn(
    rows: NDArray[np.int64], labels: NDArray[np.uint16], weights: NDArray[np.float64], random: np.random.RandomState
) -> NDArray[np.int64]:
    """As many rows, int64[m], in random order, each as often as its class's weight asks, rounded up or down.

    labels: uint16[n], which the rows index. weights: float64[k]; later classes have the weight 1.
    This is systematic resampling: no sample is left out of an epoch by chance if its weight is above the mean.
    """
    rows = random.permutation(rows)
    rows = rows[np.argsort(labels[rows], kind="stable")]  # so each class, too, gets its share up to rounding
    ends = np.cumsum(np.append(weights, 1.0).take(labels[rows], mode="clip"))
    points = (np.arange(len(rows)) + random.random_sample()) * (ends[-1] / len(rows))
    picked: NDArray[np.int64] = random.permutation(rows.take(np.searchsorted(ends, points), mode="clip"))
    return picked


def evened(rows: NDArray[np.int64], labels: NDArray[np.uint16]) -> NDArray[np.int64]:
    """As many rows, int64[m], with equally many of each class if they are skewed; else the rows as they are."""
    samples = np.bincount(labels[rows])
    if not is_skewed(samples.tolist()):
        return rows
    return drawn(rows, labels, samples.max() / np.maximum(samples, 1), np.random.RandomState(0))
