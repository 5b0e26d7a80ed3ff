"""Weights classes by drawing the samples of rare ones more often: `train.class_weights`.

In expectation this equals a weighted loss, but it has less noise: with a weighted loss, a rare class might contribute a
single sample with weight 100 to every third batch. An epoch keeps its length, and its order follows from the sampler's
seed, so the batches remain reproducible for checkpoints and audits.

If all members share one data set, the weights come from the class counts of the whole set, not of the member's shard. A
member with its own data balances its own classes, but only to the extent that they are also rare across all members.
Classes that it lacks keep the weight 1, so samples that it receives from peers are not oversampled. A member with a
single class, or with balanced classes, trains as if there were no weights.
"""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.spec.class_counts import weights_for_counts
from gossip.data.arriving import ArrivingData
from gossip.data.store import Dataset
from gossip.swarm.protocol.interface.class_balance import is_skewed

USEFUL_WEIGHT_MIN = 2.0  # weighting is turned off if `limit_weights_by_swarm` leaves no weight this large


def weights_for(choice: str, dataset: Dataset | ArrivingData) -> NDArray[np.float64] | None:
    """Return each class's weight, float64[classes] and at least 1, or None if classes are not weighted.

    `choice` is the value of `train.class_weights`.
    """
    if choice == "none" or (choice == "auto" and not dataset.is_own):
        return None
    if isinstance(dataset, ArrivingData):
        class_counts = np.array(dataset.manifest.counts["train"])
    else:
        class_counts = np.bincount(dataset.train_labels)
    return weights_for_counts(choice, class_counts)


def offsets_for_held_out(class_counts: Mapping[int, int], classes: int) -> NDArray[np.float64]:
    """Return the negative logarithms of the weights that would balance the members' held-out samples."""
    counts = np.array([class_counts.get(label, 0) for label in range(classes)])
    return np.log(np.where(counts > 0, counts / max(1, counts.max()), 1.0))


def limit_weights_by_swarm(
    weights: NDArray[np.float64], class_counts: Mapping[int, int], largest_class: int
) -> NDArray[np.float64] | None:
    """Lower a member's weights for classes of which other members have more samples.

    Accuracy drops if a member oversamples its few samples of a class that is common on other members
    (analysis/bench/skewed.py).

    Args:
        weights: The member's class weights.
        class_counts: The number of samples in each class, over all members.
        largest_class: The label of the member's own largest class.

    Returns:
        The new weights, or None if all are too small to matter.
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
    """Draw len(rows) rows in random order, each in proportion to its class's weight.

    This is systematic resampling, so every sample whose weight is above the mean appears at least once in each epoch.

    Args:
        rows: int64[m], indices into `labels`.
        labels: uint16[n], the labels of the data set.
        weights: float64[k], the weights of the first k classes. Any others have the weight 1.
        random: The source of randomness.
    """
    rows = random.permutation(rows)
    # Group the rows by class, so that each class is drawn its expected number of times, up to rounding.
    rows = rows[np.argsort(labels[rows], kind="stable")]
    # Mode "clip" maps labels beyond `weights` to the appended weight 1.
    cumulative_weights = np.cumsum(np.append(weights, 1.0).take(labels[rows], mode="clip"))
    points = (np.arange(len(rows)) + random.random_sample()) * (cumulative_weights[-1] / len(rows))
    resampled_rows: NDArray[np.int64] = random.permutation(
        rows.take(np.searchsorted(cumulative_weights, points), mode="clip")
    )
    return resampled_rows


def balance_if_skewed(rows: NDArray[np.int64], labels: NDArray[np.uint16]) -> NDArray[np.int64]:
    """Resample `rows`, int64[m], to equal class counts if the classes are skewed. Otherwise return them unchanged."""
    class_counts = np.bincount(labels[rows])
    if not is_skewed(class_counts.tolist()):
        return rows
    return weighted_resample(rows, labels, class_counts.max() / np.maximum(class_counts, 1), np.random.RandomState(0))
