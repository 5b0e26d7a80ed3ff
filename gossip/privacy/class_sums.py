"""Photos: a member releases the noised sum of each class's features, and a head follows from everybody's sums.

A sum travels as a few synthetic samples, in a parcel like those of --share. So members without privacy, and those of
earlier versions, train on it as on any other sample.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from gossip.privacy.gaussian import Floats, Mechanism, class_counts, clipped, sums_by

COUNTS_SHARE = 0.2
PHOTOS_PER_PAIR, PAIRS_MAX = 3, 8  # the number of a class's synthetic samples is its weight
NORM_MAX = 3.0  # of a noised mean; real features have 1, and the rest is noise
SPREAD = 0.7  # the usual distance of a photo's features from the mean of its class, and that mean's length
# Points of accuracy that a lone member with ten classes loses, by photos per class times mu.
COSTS = ((0, 90), (2, 72), (4, 44), (8, 12), (16, 3), (32, 1))

Samples = tuple[Floats, NDArray[np.intp]]  # float64[n, d], and their labels


def synthetic_features(real: Samples, classes: int, mechanism: Mechanism) -> Samples:
    """Pairs of a shorter and a longer copy of each class's noised mean. Spends the whole mechanism.

    Real photos reach only part of the way along a noised mean, and the shorter copy lies there. Without it, a trained
    head gives those photos to the classes of members without noise.
    """
    features, labels = real
    counts = class_counts(labels, classes, mechanism.part(COUNTS_SHARE))
    noise = features.shape[1] * mechanism.deviation(1.0, mechanism.left) ** 2
    sums = mechanism.noised(sums_by(labels, clipped(features, 1.0), classes), 1.0, mechanism.left)
    units = np.maximum(1, np.rint(counts / PHOTOS_PER_PAIR)).astype(np.intp)
    copies = np.repeat(np.arange(classes), 2 * np.minimum(units, PAIRS_MAX) * (counts > 0))
    lengths = 1 + np.resize([-1, 1], len(copies)) * noise / (noise + (SPREAD * counts[copies]) ** 2)
    return lengths[:, None] * clipped(sums / (PHOTOS_PER_PAIR * units[:, None]), NORM_MAX)[copies], copies


def around(samples: Samples, count: int, random: np.random.Generator) -> Samples:
    """At least `count` random points, as far from these samples as photos are from their mean."""
    times = math.ceil(count / len(samples[1]))
    means, labels = np.repeat(samples[0], times, axis=0), np.repeat(samples[1], times)
    return means + random.normal(0, SPREAD / math.sqrt(means.shape[1]), means.shape), labels


def pooled(releases: Sequence[Samples], classes: int) -> Samples:
    """The mean direction of each class that somebody holds, of length 1. releases: one for each member.

    A class depends only on the members that claim it. Each member's sums are scaled down until their lengths add up to
    no more than the median member's. So a liar has the weight of one ordinary member, to divide among all classes.
    """
    sums = [sums_by(labels, features, classes) for features, labels in releases]
    weights = [float(np.linalg.norm(each, axis=1).sum()) or 1.0 for each in sums]
    most = median_high(weights)
    # All sums have about the same noise, so one of far fewer photos than usual for its class counts less.
    copies = np.minimum([np.bincount(labels, minlength=classes) for _, labels in releases], 2 * PAIRS_MAX)
    usual = [median_high(np.repeat(each, each).tolist() or [1]) for each in copies.T]
    shares = np.minimum(1.0, 1.5 * copies / usual) * np.minimum(1.0, most / np.array(weights))[:, None]
    total = np.einsum("mc,mcd->cd", shares, sums)
    held = np.flatnonzero(total.any(axis=1))
    return total[held] / np.linalg.norm(total[held], axis=1, keepdims=True), held


def expected_cost(counts: Sequence[int], mu: float) -> float:
    """Roughly, in points of accuracy. counts: photos of each class."""
    return float(np.interp(np.multiply(counts, mu), *np.transpose(COSTS)).mean())
