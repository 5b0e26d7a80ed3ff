"""Fits a mixture of Gaussians to each class of a table, from noised sums, and draws rows from it.

The centres come from k-means with noised sums (Blum et al., "Practical Privacy: The SuLQ Framework", 2005), and the
covariances from noised outer products (Dwork et al., "Analyze Gauss", 2014). A row is in one cluster at a time, so all
clusters share one query.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from gossip.privacy.class_sums import Samples
from gossip.privacy.gaussian import Floats, Mechanism, clipped, sums_by

MEAN_SHARES, CLUSTER_SHARES = (0.04, 0.08), (0.08, 0.08, 0.24)  # of each round; the covariances get the rest
RADIUS_SHARE, COUNTS_SHARE = 0.1, 0.1  # of a round
ROWS_PER_NOISE, CLUSTERS_MAX = 15, 12  # rows of a cluster for each unit of its sum's noise; clusters of a class
UNCLIPPED = 0.75  # of the rows
WIDER = 1.2  # factor on the variances, for what clipping takes
RADII = 2.0 ** np.arange(-6, 2, 0.5)  # to choose from, times the square root of the number of features


def drawn_rows(
    real: Samples, counts: Floats, wanted: int, mechanism: Mechanism, random: np.random.Generator
) -> Samples:
    """About `wanted` synthetic rows. counts: noised and positive, by class. Spends the whole mechanism."""
    rows, labels = real
    width = rows.shape[1]
    centres = np.full((len(counts), width), 0.5)
    for share in MEAN_SHARES:
        centres, sizes = _moved(centres, rows, labels, mechanism.part(share))
    each = np.clip(counts / (ROWS_PER_NOISE * mechanism.deviation() * math.sqrt(width)), 1, CLUSTERS_MAX).astype(int)
    class_of = np.repeat(np.arange(len(counts)), each)
    centres = centres[class_of] + random.normal(0, 1e-4, (len(class_of), width))
    for share in CLUSTER_SHARES if each.max() > 1 else [sum(CLUSTER_SHARES)]:
        clusters = _nearest(real, centres, class_of)
        centres, sizes = _moved(centres, rows, clusters, mechanism.part(share))
    offsets, radius = _bounded(rows - centres[clusters], mechanism.part(RADIUS_SHARE * mechanism.left))
    products = [(own := offsets[clusters == cluster]).T @ own for cluster in range(len(centres))]
    deviation = mechanism.deviation(radius**2, mechanism.left)
    noised = mechanism.noised(products, radius**2, mechanism.left)
    shares = sizes / np.bincount(class_of, sizes)[class_of] * (counts / counts.sum())[class_of]
    numbers = np.ceil(wanted * shares).astype(int)
    drawn = [
        centre + random.normal(size=(number, width)) @ _root(product / size, deviation / size, radius)
        for centre, product, size, number in zip(centres, noised, sizes, numbers, strict=True)
    ]
    return np.concatenate(drawn), np.repeat(class_of, numbers)


def _nearest(real: Samples, centres: Floats, class_of: NDArray[np.intp]) -> NDArray[np.intp]:
    """For each row, the nearest centre of its own class."""
    rows, labels = real
    found = np.zeros(len(rows), np.intp)
    for label in np.unique(class_of):
        own, is_in = np.flatnonzero(class_of == label), labels == label
        found[is_in] = own[((centres[own] ** 2).sum(axis=1) - 2 * rows[is_in] @ centres[own].T).argmin(axis=1)]
    return found


def _moved(centres: Floats, rows: Floats, clusters: NDArray[np.intp], mechanism: Mechanism) -> tuple[Floats, Floats]:
    """The noised means and sizes of the clusters. One that is small beside the noise moves only part of the way."""
    offsets, radius = _bounded(rows - centres[clusters], mechanism.part(RADIUS_SHARE))
    sizes = np.maximum(1.0, mechanism.noised(np.bincount(clusters, minlength=len(centres)), 1.0, COUNTS_SHARE))
    sums = mechanism.noised(sums_by(clusters, offsets, len(centres)), radius, mechanism.left)
    return centres + sums / np.maximum(sizes, mechanism.deviation() * math.sqrt(rows.shape[1]))[:, None], sizes


def _bounded(offsets: Floats, mechanism: Mechanism) -> tuple[Floats, float]:
    """The offsets, clipped to a radius that a noised histogram of their lengths gives; and that radius."""
    radii = RADII * math.sqrt(offsets.shape[1])
    bins = np.searchsorted(radii[:-1], np.linalg.norm(offsets, axis=1))
    counts = mechanism.noised(np.bincount(bins, minlength=len(radii)))
    below = np.cumsum(np.where(counts > 2 * mechanism.deviation(), counts, 0.0))
    radius = float(np.interp(UNCLIPPED * below[-1], below, radii) if below[-1] else np.median(radii))
    return clipped(offsets, radius), radius


def _root(covariance: Floats, deviation: float, radius: float) -> Floats:
    """A square root of a noised covariance. Eigenvalues that noise alone would reach (Wigner) are replaced by one."""
    values, vectors = np.linalg.eigh((covariance + covariance.T) / 2)
    total = np.clip(values.sum(), radius**2 / 50, radius**2)
    clear = np.sqrt(np.maximum(0.0, np.maximum(values, 0.0) ** 2 - 2 * len(values) * deviation**2))
    clear += max(total - clear.sum(), total / 20) / len(values)
    return (vectors * np.sqrt(WIDER * total * clear / clear.sum())).T
