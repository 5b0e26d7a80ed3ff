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

# Shares of the budget for each round that estimates class means or cluster centres. The covariances get the rest.
MEAN_SHARES = (0.04, 0.08)
CLUSTER_SHARES = (0.08, 0.08, 0.24)
RADIUS_SHARE = 0.1  # share of a round's budget spent on the clipping radius
COUNTS_SHARE = 0.1  # share of a round's budget spent on the cluster sizes
ROWS_PER_NOISE = 15  # a cluster needs this many rows per unit of noise in its sum
CLUSTERS_MAX = 12  # per class
UNCLIPPED = 0.75  # the clipping radius is this quantile of the rows' distances from their centres
WIDER = 1.2  # compensates for the variance that clipping removes
RADII = 2.0 ** np.arange(-6, 2, 0.5)  # candidate clipping radii, in units of sqrt(number of features)


def drawn_rows(
    real: Samples, counts: Floats, wanted: int, mechanism: Mechanism, random: np.random.Generator
) -> Samples:
    """Fit the mixture with differential privacy, and return labelled rows drawn from it.

    Args:
        real: The real rows and their labels.
        counts: The noised number of rows in each class. All are positive.
        row_count: Roughly how many rows to draw.
        mechanism: Adds the noise. Its whole budget is spent.
        random: Initialises the clusters and draws the rows.
    """
    rows, labels = real
    width = rows.shape[1]
    centres = np.full((len(counts), width), 0.5)
    for share in MEAN_SHARES:
        centres, sizes = _moved(centres, rows, labels, mechanism.part(share))
    each = np.clip(counts / (ROWS_PER_NOISE * mechanism.deviation() * math.sqrt(width)), 1, CLUSTERS_MAX).astype(int)
    class_of = np.repeat(np.arange(len(counts)), each)
    centres = centres[class_of] + random.normal(0, 1e-4, (len(class_of), width))
    round_shares = CLUSTER_SHARES if each.max() > 1 else [sum(CLUSTER_SHARES)]
    for share in round_shares:
        clusters = _nearest(real, centres, class_of)
        centres, sizes = _moved(centres, rows, clusters, mechanism.part(share))
    offsets, radius = _bounded(rows - centres[clusters], mechanism.part(RADIUS_SHARE * mechanism.left))
    offsets_by_cluster = (offsets[clusters == cluster] for cluster in range(len(centres)))
    products = [cluster_offsets.T @ cluster_offsets for cluster_offsets in offsets_by_cluster]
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
    """Return, for each row, the index of the nearest centre of its class."""
    rows, labels = real
    found = np.zeros(len(rows), np.intp)
    for label in np.unique(class_of):
        own = np.flatnonzero(class_of == label)
        is_in = labels == label
        distances = (centres[own] ** 2).sum(axis=1) - 2 * rows[is_in] @ centres[own].T  # squared, up to a constant
        found[is_in] = own[distances.argmin(axis=1)]
    return found


def _moved(centres: Floats, rows: Floats, clusters: NDArray[np.intp], mechanism: Mechanism) -> tuple[Floats, Floats]:
    """Return the noised means and sizes of the clusters. The update is damped if noise dominates a small cluster."""
    offsets, radius = _bounded(rows - centres[clusters], mechanism.part(RADIUS_SHARE))
    sizes = np.maximum(1.0, mechanism.noised(np.bincount(clusters, minlength=len(centres)), 1.0, COUNTS_SHARE))
    sums = mechanism.noised(sums_by(clusters, offsets, len(centres)), radius, mechanism.left)
    return centres + sums / np.maximum(sizes, mechanism.deviation() * math.sqrt(rows.shape[1]))[:, None], sizes


def _bounded(offsets: Floats, mechanism: Mechanism) -> tuple[Floats, float]:
    """Choose a radius from a noised histogram of the offsets' norms. Return the clipped offsets and the radius."""
    radii = RADII * math.sqrt(offsets.shape[1])
    bins = np.searchsorted(radii[:-1], np.linalg.norm(offsets, axis=1))
    counts = mechanism.noised(np.bincount(bins, minlength=len(radii)))
    below = np.cumsum(np.where(counts > 2 * mechanism.deviation(), counts, 0.0))
    radius = float(np.interp(UNCLIPPED * below[-1], below, radii) if below[-1] else np.median(radii))
    return clipped(offsets, radius), radius


def _root(covariance: Floats, deviation: float, radius: float) -> Floats:
    """Return a square root of a noised covariance matrix.

    Eigenvalues that noise alone would reach (Wigner's semicircle law) are replaced by a common value.
    """
    values, vectors = np.linalg.eigh((covariance + covariance.T) / 2)
    total = np.clip(values.sum(), radius**2 / 50, radius**2)
    clear = np.sqrt(np.maximum(0.0, np.maximum(values, 0.0) ** 2 - 2 * len(values) * deviation**2))
    clear += max(total - clear.sum(), total / 20) / len(values)
    return (vectors * np.sqrt(WIDER * total * clear / clear.sum())).T
