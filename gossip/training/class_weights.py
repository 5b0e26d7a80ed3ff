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

USEFUL_WEIGHT_MIN = 2.0  # the smallest weight that is worth keeping, once the swarm's classes are known


def weights_for(choice: str, dataset: Dataset | ArrivingData) -> NDArray[np.float64] | None:
    """The weight of each class, float64[classes] from 1 up; None for no weighting. choice: `train.class_weights`."""
    if choice == "none" or (choice == "auto" and not dataset.is_own):
        return None
    if isinstance(dataset, ArrivingData):
        class_counts = np.array(dataset.manifest.counts["train"])
    else:
        class_counts = np.bincount(dataset.train_labels)
    if choice == "auto" and not needs_weights(class_counts.tolist()):
        return None
    return np.where(class_counts >= WEIGHTED_FROM, class_counts.max() / np.maximum(class_counts, 1), 1.0)


def limit_weights_by_swarm(
    weights: NDArray[np.float64], class_counts: Mapping[int, int], largest_class: int
) -> NDArray[np.float64] | None:
    """A member's weights, lowered for classes that other members have more of; None where no weight is left.

    samples: by class, of all members together. largest: the member's own largest class.
    Repeating a few samples of a class that others have plenty of costs accuracy (analysis/bench/skewed.py).
    """
    if not class_counts.get(largest_class):
        return weights
    limits = np.array(
        [class_counts[largest_class] / max(1, class_counts.get(label, 0)) for label in range(len(weights))]
    )
    limited_weights = np.minimum(weights, np.maximum(limits, 1.0))
    return limited_weights if limited_weights.max() >= USEFUL_WEIGHT_MIN else None


def weighted_resample(
    rows: NDArray[np.int64], labels: NDArray[np.uint16], weights: NDArray[np.float64], random: np.random.RandomState
) -> NDArray[np.int64]:
    """As many rows, int64[m], in random order, each as often as its class's weight asks, rounded up or down.

    labels: uint16[n], which the rows index. weights: float64[k]; later classes have the weight 1.
    This is systematic resampling: no sample is left out of an epoch by chance if its weight is above the mean.
    """
    rows = random.permutation(rows)
    rows = rows[np.argsort(labels[rows], kind="stable")]  # so each class, too, gets its share up to rounding
    cumulative_weights = np.cumsum(np.append(weights, 1.0).take(labels[rows], mode="clip"))
    points = (np.arange(len(rows)) + random.random_sample()) * (cumulative_weights[-1] / len(rows))
    resampled_rows: NDArray[np.int64] = random.permutation(
        rows.take(np.searchsorted(cumulative_weights, points), mode="clip")
    )
    return resampled_rows


def balance_if_skewed(rows: NDArray[np.int64], labels: NDArray[np.uint16]) -> NDArray[np.int64]:
    """As many rows, int64[m], with equally many of each class if they are skewed; else the rows as they are."""
    class_counts = np.bincount(labels[rows])
    if not is_skewed(class_counts.tolist()):
        return rows
    return weighted_resample(rows, labels, class_counts.max() / np.maximum(class_counts, 1), np.random.RandomState(0))
