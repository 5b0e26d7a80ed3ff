"""Fits a Gaussian mixture to each class of a table with differential privacy, and draws synthetic rows from it.

The centres come from k-means with noised sums (Blum et al., "Practical Privacy: The SuLQ Framework", 2005), and the
covariances from noised outer products (Dwork et al., "Analyze Gauss", 2014). Each row affects only one cluster, so the
statistics of all clusters together cost the budget of a single query.

A `Mechanism` adds Gaussian noise to statistics and tracks the privacy budget. Its mu is the parameter of Gaussian
differential privacy: a larger mu means less noise.
"""

import math

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.privacy.class_sums import Samples
from gossip.builtin.privacy.gaussian import Floats, Mechanism, clip_rows, sum_rows_by_group

# Shares of the budget for each round that estimates class means or cluster centres. The covariances get the rest.
MEAN_SHARES = (0.04, 0.08)
CLUSTER_SHARES = (0.08, 0.08, 0.24)
RADIUS_SHARE = 0.1  # share of a round's budget spent on the clipping radius
COUNTS_SHARE = 0.1  # share of a round's budget spent on the cluster sizes
# This ratio limits the number of clusters: a cluster's row count should be this many times the norm of the noise in
# the sum of its rows.
ROWS_PER_NOISE_NORM = 15
CLUSTERS_MAX = 12  # per class
CLIP_QUANTILE = 0.75  # the clipping radius is this quantile of the rows' distances from their centres
VARIANCE_INFLATION = 1.2  # compensates for the variance that clipping removes
RADII = 2.0 ** np.arange(-6, 2, 0.5)  # candidate clipping radii, in units of sqrt(number of features)


def sample_private_mixture(
    real: Samples, counts: Floats, row_count: int, mechanism: Mechanism, random: np.random.Generator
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
    feature_count = rows.shape[1]
    centres = np.full((len(counts), feature_count), 0.5)
    for share in MEAN_SHARES:
        centres, sizes = _update_centres(centres, rows, labels, mechanism.split_off(share))
    clusters_per_class = np.clip(
        counts / (ROWS_PER_NOISE_NORM * mechanism.deviation() * math.sqrt(feature_count)), 1, CLUSTERS_MAX
    ).astype(int)
    cluster_labels = np.repeat(np.arange(len(counts)), clusters_per_class)
    centres = centres[cluster_labels] + random.normal(0, 1e-4, (len(cluster_labels), feature_count))
    round_shares = CLUSTER_SHARES if clusters_per_class.max() > 1 else [sum(CLUSTER_SHARES)]
    for share in round_shares:
        clusters = _assign_clusters(real, centres, cluster_labels)
        centres, sizes = _update_centres(centres, rows, clusters, mechanism.split_off(share))
    offsets, radius = _clip_adaptively(
        rows - centres[clusters], mechanism.split_off(RADIUS_SHARE * mechanism.remaining_share)
    )
    offsets_by_cluster = (offsets[clusters == cluster] for cluster in range(len(centres)))
    products = [cluster_offsets.T @ cluster_offsets for cluster_offsets in offsets_by_cluster]
    deviation = mechanism.deviation(radius**2, mechanism.remaining_share)
    noised_products = mechanism.noised(products, radius**2, mechanism.remaining_share)
    cluster_row_fractions = (
        sizes / np.bincount(cluster_labels, sizes)[cluster_labels] * (counts / counts.sum())[cluster_labels]
    )
    draw_counts = np.ceil(row_count * cluster_row_fractions).astype(int)
    cluster_rows = [
        centre
        + random.normal(size=(draw_count, feature_count)) @ _covariance_sqrt(product / size, deviation / size, radius)
        for centre, product, size, draw_count in zip(centres, noised_products, sizes, draw_counts, strict=True)
    ]
    return np.concatenate(cluster_rows), np.repeat(cluster_labels, draw_counts)


def _assign_clusters(real: Samples, centres: Floats, cluster_labels: NDArray[np.intp]) -> NDArray[np.intp]:
    """Return, for each row, the index of the nearest centre of its class."""
    rows, labels = real
    assignments = np.zeros(len(rows), np.intp)
    for label in np.unique(cluster_labels):
        candidates = np.flatnonzero(cluster_labels == label)
        in_class = labels == label
        # Squared distances, without the row's own squared norm, which does not affect the argmin.
        distances = (centres[candidates] ** 2).sum(axis=1) - 2 * rows[in_class] @ centres[candidates].T
        assignments[in_class] = candidates[distances.argmin(axis=1)]
    return assignments


def _update_centres(
    centres: Floats, rows: Floats, clusters: NDArray[np.intp], mechanism: Mechanism
) -> tuple[Floats, Floats]:
    """Return the noised means and sizes of the clusters. The update is damped if noise dominates a small cluster."""
    offsets, radius = _clip_adaptively(rows - centres[clusters], mechanism.split_off(RADIUS_SHARE))
    sizes = np.maximum(1.0, mechanism.noised(np.bincount(clusters, minlength=len(centres)), 1.0, COUNTS_SHARE))
    sums = mechanism.noised(sum_rows_by_group(clusters, offsets, len(centres)), radius, mechanism.remaining_share)
    return centres + sums / np.maximum(sizes, mechanism.deviation() * math.sqrt(rows.shape[1]))[:, None], sizes


def _clip_adaptively(offsets: Floats, mechanism: Mechanism) -> tuple[Floats, float]:
    """Choose a radius from a noised histogram of the offsets' norms. Return the clipped offsets and the radius."""
    radii = RADII * math.sqrt(offsets.shape[1])
    bins = np.searchsorted(radii[:-1], np.linalg.norm(offsets, axis=1))
    counts = mechanism.noised(np.bincount(bins, minlength=len(radii)))
    cumulative_counts = np.cumsum(np.where(counts > 2 * mechanism.deviation(), counts, 0.0))
    radius = float(
        np.interp(CLIP_QUANTILE * cumulative_counts[-1], cumulative_counts, radii)
        if cumulative_counts[-1]
        else np.median(radii)
    )
    return clip_rows(offsets, radius), radius


def _covariance_sqrt(covariance: Floats, deviation: float, radius: float) -> Floats:
    """Return a square root of a noised covariance matrix.

    Eigenvalues that noise alone would reach (Wigner's semicircle law) are set to 0, and the larger ones are shrunk. The
    removed variance is then spread equally over all eigenvalues.
    """
    eigenvalues, eigenvectors = np.linalg.eigh((covariance + covariance.T) / 2)
    trace = np.clip(eigenvalues.sum(), radius**2 / 50, radius**2)
    signal = np.sqrt(np.maximum(0.0, np.maximum(eigenvalues, 0.0) ** 2 - 2 * len(eigenvalues) * deviation**2))
    signal += max(trace - signal.sum(), trace / 20) / len(eigenvalues)
    return (eigenvectors * np.sqrt(VARIANCE_INFLATION * trace * signal / signal.sum())).T
