"""Implements the Gaussian mechanism and its accounting under Gaussian differential privacy (GDP).

Two data sets are neighbours if they differ by adding or removing one sample. A release is one set of noised statistics
of a data set. "Deviation" means the standard deviation of the noise.

A query of L2 sensitivity s with noise of deviation s / mu is mu-GDP. Even adaptive queries compose exactly: their
mu**2 add up (Dong, Roth and Su, "Gaussian Differential Privacy", arXiv:1905.02383, corollaries 2.13 and 3.3).
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from secrets import token_bytes
from statistics import NormalDist

import numpy as np
from numpy.typing import ArrayLike, NDArray

from gossip.errors import InvariantError, SpecError

DELTA = 1e-6
EPSILON_MIN = 0.001
EPSILON_MAX = 500.0
DELTA_MIN = 1e-20
DELTA_MAX = 0.01
CATEGORY_DELTA_SHARE = 0.1  # share of delta reserved for `Budget.category_delta`
# Noised results are rounded to a multiple of deviation / ROUNDING_STEPS, because the low bits of floating-point noise
# can reveal the exact input (Mironov 2012).
ROUNDING_STEPS = 1024

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Budget:
    """The (epsilon, delta) that one release may spend.

    `total` is the epsilon that all releases of the same data may reach together.

    Raises:
        SpecError: If a value is out of range.
    """

    epsilon: float
    delta: float = DELTA
    total: float | None = None

    def __post_init__(self) -> None:
        if not EPSILON_MIN <= self.epsilon <= EPSILON_MAX:
            raise SpecError(
                f"--epsilon {self.epsilon:g}: expected a positive number from {EPSILON_MIN:g} to {EPSILON_MAX:g}, "
                "such as 8; a smaller one is more private"
            )
        if not DELTA_MIN <= self.delta <= DELTA_MAX:
            raise SpecError(
                f"--delta {self.delta:g}: expected a probability from {DELTA_MIN:g} to {DELTA_MAX:g}, well below 1 / "
                f"the number of samples; leave it out for {DELTA:g}"
            )
        if self.total is not None and not self.epsilon <= self.total < math.inf:
            raise SpecError(f"--total-epsilon {self.total:g}: expected a number from --epsilon {self.epsilon:g} up")

    @property
    def category_delta(self) -> float:
        """The allowed probability of revealing a category that only one row has. See `Mechanism.threshold`."""
        return CATEGORY_DELTA_SHARE * self.delta

    @property
    def mu(self) -> float:
        """The GDP parameter: 1 / the noise's deviation, if one query of sensitivity 1 takes the whole budget."""
        return 1 / _bisect_smallest(
            lambda sigma: gdp_delta(1 / sigma, self.epsilon) <= self.delta - self.category_delta
        )


def gdp_delta(mu: float, epsilon: float) -> float:
    """Return the smallest delta of a mu-GDP mechanism at `epsilon` (Balle and Wang, arXiv:1805.06530, theorem 8)."""
    first, second = (math.erfc((epsilon / mu + half) / math.sqrt(2)) / 2 for half in (-mu / 2, mu / 2))
    return first - math.exp(epsilon + math.log(second)) if second else first


def gdp_epsilon(mu: float, delta: float) -> float:
    """Return the smallest epsilon of a mu-GDP mechanism at this delta."""
    return _bisect_smallest(lambda epsilon: gdp_delta(mu, epsilon) <= delta)


def _bisect_smallest(condition: Callable[[float], bool]) -> float:
    """Return the smallest positive value that satisfies a monotone condition, by bisection on a log scale."""
    low, high = 1e-9, 1e9
    for _ in range(60):
        middle = math.sqrt(low * high)
        low, high = (low, middle) if condition(middle) else (middle, high)
    return high


def standard_normal(shape: tuple[int, ...]) -> Floats:
    """Draw standard normal noise from the operating system's secure generator, by the Box-Muller transform."""
    bits = np.frombuffer(token_bytes(16 * math.prod(shape)), np.uint64).reshape(2, -1)
    uniform, angle = (bits + 0.5) / 2.0**64
    return np.reshape(np.sqrt(-2 * np.log(uniform)) * np.cos(2 * np.pi * angle), shape)


class Mechanism:
    """A Gaussian mechanism that answers queries until its budget is spent. A `share` is a fraction of mu**2."""

    def __init__(self, mu: float) -> None:
        self.mu = mu
        self.remaining_share = 1.0

    def deviation(self, sensitivity: float = 1.0, share: float = 1.0) -> float:
        """Return the standard deviation of the noise for a query that spends `share` of the budget."""
        return sensitivity / (self.mu * math.sqrt(share))

    def split_off(self, share: float) -> Mechanism:
        """Move `share` of the budget into a new mechanism. Raises InvariantError if less remains."""
        self.remaining_share -= share
        if self.remaining_share < -1e-9:
            raise InvariantError("the privacy budget is overspent")
        return type(self)(self.mu * math.sqrt(share))

    def noised(self, values: ArrayLike, sensitivity: float = 1.0, share: float = 1.0) -> Floats:
        """Return the values with Gaussian noise added.

        Args:
            values: The exact answer to a query.
            sensitivity: The largest L2 distance by which one sample can move all values together.
            share: The fraction of the budget to spend.
        """
        deviation = self.split_off(share).deviation(sensitivity)
        exact_values = np.asarray(values, np.float64)
        return np.rint((exact_values / deviation + standard_normal(exact_values.shape)) * ROUNDING_STEPS) * (
            deviation / ROUNDING_STEPS
        )

    def frequent_counts(self, counts: Mapping[str, int], delta: float) -> dict[str, float]:
        """Return the noised counts that pass `threshold`. A sample adds 1 to one count. Spends the whole budget."""
        threshold = self.threshold(delta)
        noised = zip(counts, self.noised(list(counts.values())).tolist(), strict=True)
        return {key: count for key, count in noised if count > threshold}

    def threshold(self, delta: float) -> float:
        """Return the value that a count of 1, noised with the whole budget, exceeds with probability `delta`."""
        return 1 + self.deviation() * (1 / ROUNDING_STEPS - NormalDist().inv_cdf(delta))


def clip_rows(rows: Floats, radius: float) -> Floats:
    """Clip each row of a float64[n, d] array to an L2 norm of at most `radius`."""
    return rows / np.maximum(1.0, np.linalg.norm(rows, axis=1, keepdims=True) / radius)


def sum_rows_by_group(groups: NDArray[np.intp], rows: Floats, count: int) -> Floats:
    """Sum `rows` (float64[n, d]) by their indices in `groups` (int[n]), and return float64[count, d]."""
    sums = np.zeros((count, rows.shape[1]))
    np.add.at(sums, groups, rows)
    return sums


def class_counts(labels: NDArray[np.intp], classes: int, mechanism: Mechanism) -> Floats:
    """Return noised class counts, float64[classes]. A class that seems absent gets 0, and any other at least 1.

    Classes without samples get noise too. Otherwise the result would reveal whether a class has one sample or none.
    """
    counts = mechanism.noised(np.bincount(labels, minlength=classes))
    noise_floor = 2 * mechanism.deviation()
    is_small = counts < noise_floor
    # If the small counts add up to more than noise explains, those classes are rare but not absent.
    if is_small.all() or counts[is_small].sum() > noise_floor * math.sqrt(is_small.sum()):
        return np.maximum(counts, 1.0)
    return np.where(is_small, 0.0, np.maximum(counts, 1.0))
