"""Summarises photos with differential privacy, as the noised sum of each class's feature vectors.

Each member encodes its sums as a few synthetic samples, called its release. These have the same format as real samples
sent with --share, so members without privacy can train on them. `pool_class_means` combines the releases of all
members.

A `Mechanism` adds Gaussian noise to statistics and tracks the privacy budget. Its mu is the parameter of Gaussian
differential privacy: a larger mu means less noise.
"""

import math
from collections.abc import Sequence
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.privacy.gaussian import Floats, Mechanism, class_counts, clip_rows, sum_rows_by_group

COUNTS_SHARE = 0.2  # share of the budget spent on class counts
# Synthetic samples come in pairs. A class with more photos gets more pairs, and so more weight in training.
PHOTOS_PER_PAIR = 3
PAIRS_MAX = 8
NORM_MAX = 3.0  # noised means are clipped to this norm; real features have norm 1, so any excess is noise
# The typical distance between a photo's features and its class mean. The norm of a class mean is about the same.
CLASS_SPREAD = 0.7
# Interpolation points: (photos per class * mu, percentage points of accuracy lost when training alone on ten classes).
ACCURACY_LOSSES = ((0, 90), (2, 72), (4, 44), (8, 12), (16, 3), (32, 1))

Samples = tuple[Floats, NDArray[np.intp]]  # float64[n, d], and their labels


def synthetic_features(real: Samples, classes: int, mechanism: Mechanism) -> Samples:
    """Return pairs of scaled-down and scaled-up copies of each class's noised mean.

    Noise lengthens a mean vector, so the projections of real photos onto that vector are shorter than the vector. The
    scaled-down copy lies near these projections. Without it, a trained classifier would assign the real photos to the
    classes of members that add no noise. The scaled-up copy keeps the pair's average at the noised mean.

    Args:
        real: The features and labels of the real photos.
        classes: The number of classes in the swarm.
        mechanism: Adds the noise. Its whole budget is spent.
    """
    features, labels = real
    counts = class_counts(labels, classes, mechanism.split_off(COUNTS_SHARE))
    noise_squared_norm = features.shape[1] * mechanism.deviation(1.0, mechanism.remaining_share) ** 2
    sums = mechanism.noised(
        sum_rows_by_group(labels, clip_rows(features, 1.0), classes), 1.0, mechanism.remaining_share
    )
    pair_counts = np.maximum(1, np.rint(counts / PHOTOS_PER_PAIR)).astype(np.intp)
    synthetic_labels = np.repeat(np.arange(classes), 2 * np.minimum(pair_counts, PAIRS_MAX) * (counts > 0))
    scales = 1 + np.resize([-1, 1], len(synthetic_labels)) * noise_squared_norm / (
        noise_squared_norm + (CLASS_SPREAD * counts[synthetic_labels]) ** 2
    )
    means = clip_rows(sums / (PHOTOS_PER_PAIR * pair_counts[:, None]), NORM_MAX)
    return scales[:, None] * means[synthetic_labels], synthetic_labels


def sample_around(samples: Samples, count: int, random: np.random.Generator) -> Samples:
    """Draw at least `count` Gaussian points around the samples, with the typical spread of photos within a class."""
    # `samples` is (features, labels).
    repeats = math.ceil(count / len(samples[1]))
    means = np.repeat(samples[0], repeats, axis=0)
    labels = np.repeat(samples[1], repeats)
    return means + random.normal(0, CLASS_SPREAD / math.sqrt(means.shape[1]), means.shape), labels


def pool_class_means(releases: Sequence[Samples], classes: int) -> Samples:
    """Combine all members' releases into a mean direction for each class.

    The direction of a class is computed only from the members that released samples of that class. Each member's
    feature vectors are summed per class, and the norms of these sums are added up. If this total exceeds the median of
    all members' totals, the member's sums are scaled down to that median. So a dishonest member has no more weight,
    over all classes, than a typical member.

    Args:
        releases: The synthetic samples of each member.
        classes: The number of classes in the swarm.

    Returns:
        The unit vectors and labels of the classes that at least one member holds.
    """
    sums = [sum_rows_by_group(labels, features, classes) for features, labels in releases]
    total_norms = [float(np.linalg.norm(member_sums, axis=1).sum()) or 1.0 for member_sums in sums]
    median_norm = median_high(total_norms)
    # All sums have about the same noise, so a sum over few photos is less reliable. It gets a lower weight if it covers
    # far fewer photos than other members have for that class. The number of synthetic samples stands in for the number
    # of photos.
    sample_counts = np.minimum([np.bincount(labels, minlength=classes) for _, labels in releases], 2 * PAIRS_MAX)
    typical_counts = [median_high(np.repeat(counts, counts).tolist() or [1]) for counts in sample_counts.T]
    weights = (
        np.minimum(1.0, 1.5 * sample_counts / typical_counts)
        * np.minimum(1.0, median_norm / np.array(total_norms))[:, None]
    )
    total = np.einsum("mc,mcd->cd", weights, sums)  # the axes are members, classes and feature dimensions
    present_classes = np.flatnonzero(total.any(axis=1))
    return total[present_classes] / np.linalg.norm(total[present_classes], axis=1, keepdims=True), present_classes


def expected_accuracy_loss(counts: Sequence[int], mu: float) -> float:
    """Estimate the accuracy points lost to noise, given the number of photos in each class."""
    return float(np.interp(np.multiply(counts, mu), *np.transpose(ACCURACY_LOSSES)).mean())
