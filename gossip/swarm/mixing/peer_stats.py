"""Running statistics of each peer's updates, and the baseline that trust.py compares peers with.

A *trial* measures the loss on the common samples with and without an update. A peer's *persistence* is how consistently
its updates point in the same direction.
"""

import math
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.kernels.updates import TRACKED_STRIDE, update_products
from gossip.swarm.mixing.config import TrustConfig
from gossip.swarm.mixing.update import Update

TRACKED_BLOCKS_MAX = 512  # maximum number of blocks in which a peer's mean update is tracked; they take 64 kB


@dataclass(slots=True)
class MeanCosine:
    """A moving average of cosines."""

    prior: int = 0  # number of pseudo-observations of 0 with which the average starts
    value: float = 0.0
    count: int = 0

    def add(self, dot_product: float, squares: float, memory: int) -> None:
        """Add the cosine of two vectors, given their dot product and the product of their squared norms."""
        if 0.0 < squares < math.inf:
            self.count += 1
            self.value += (dot_product / math.sqrt(squares) - self.value) / min(memory, self.count + self.prior)


@dataclass(slots=True)
class PeerStats:
    """Statistics of the effect of one peer's updates on our model. Checkpoints store the fields by name."""

    on_trial: int = 0  # number of further updates that get a trial because the peer is new
    seen_at: int = 0  # the total count of updates at the time of this peer's last update
    length: float = 0.0  # RMS norm of the last update, before any part of it was rejected
    is_suspect: bool = False  # whether the last update needs a trial
    updates: int = 0  # number of updates in these statistics
    effect: float = 0.0  # the mean relative change in the loss that the peer's updates cause
    variance: float = 0.0  # the variance of that change
    share: float = 0.0  # mean share of the model's blocks in an update
    strikes: int = 0  # number of reverted updates, minus the number of updates that have passed a trial since
    passed: int = 0  # number of trials that the peer has passed since its last strike
    passed_ratio: float = 0.0  # the largest norm among those updates, as a multiple of the baseline
    passed_checks: int = 0  # number of consecutive updates that a fresh gradient has shown to be helpful
    ignored: int = 0  # number of further updates to ignore
    persistence: MeanCosine = field(default_factory=lambda: MeanCosine(prior=2))  # cosine of updates with `direction`
    # The cosine of updates with the mean gradient on common samples. It is positive if the updates raise the loss.
    uphill: MeanCosine = field(default_factory=MeanCosine)
    # The cosine of updates with a freshly computed gradient. It is measured only if the peer seems harmful or
    # persistent.
    checked: MeanCosine = field(default_factory=MeanCosine)
    direction: NDArray[np.float32] | None = None  # the mean update, in a sample of the coordinates

    def add(self, update: Update, gradient: NDArray[np.float32], config: TrustConfig) -> None:
        """Add an update to the statistics.

        `gradient`, float32[all blocks, BLOCK], is the gradient of the loss on common samples, divided by that loss.
        """
        stride = -(-len(gradient) // TRACKED_BLOCKS_MAX)
        if self.direction is None:
            self.direction = np.zeros_like(gradient[::stride, ::TRACKED_STRIDE])
        effect, squares, direction_product, direction_squares = update_products(
            gradient, self.direction, stride, 1 / config.min_observations, update.blocks, update.levels, update.scales
        )
        self.updates += 1
        weight = 1 / min(config.memory, self.updates)
        self.effect, self.variance = update_mean_and_variance(self.effect, self.variance, effect, weight)
        self.share += weight * (len(update.blocks) / len(gradient) - self.share)
        self.uphill.add(effect, squares, config.memory)
        self.persistence.add(direction_product, direction_squares, config.memory)

    def state(self) -> dict[str, Any]:
        """Return the fields as plain JSON, without `direction`. Non-finite numbers, which JSON lacks, become 0."""
        return _zero_non_finite(msgspec.to_builtins(replace(self, direction=None)))


def _zero_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _zero_non_finite(item) for name, item in value.items()}
    return 0.0 if isinstance(value, float) and not math.isfinite(value) else value


@dataclass(frozen=True, slots=True)
class PeerBaseline:
    """Typical statistics of the longest-known peers. A field is None while too few peers are known."""

    length: float = 0.0  # the median norm of their last updates
    # The 33rd percentile rather than the median, because a node may have a larger fraction of bad peers than the swarm
    # has.
    persistence: float | None = None
    # `effect`, `variance` and `uphill` are the medians of the same fields of `PeerStats`.
    effect: float | None = None
    variance: float = 0.0
    uphill: float = 0.0

    @classmethod
    def of(cls, peers: list[PeerStats], config: TrustConfig) -> PeerBaseline:
        """Compute the baseline from at least one peer."""
        norm = median_low(peer.length for peer in peers)
        persistences = sorted(peer.persistence.value for peer in peers if peer.persistence.count)
        persistence = persistences[len(persistences) // 3] if len(persistences) >= config.peers_min else None
        uphill = median_low(peer.uphill.value for peer in peers)
        established_peers = [peer for peer in peers if peer.updates >= config.min_observations]
        if len(established_peers) < config.peers_min:
            return cls(norm, persistence, uphill=uphill)
        effect = median_low(peer.effect for peer in established_peers)
        variance = median_low(peer.variance for peer in established_peers)
        return cls(norm, persistence, effect, variance, uphill)


def update_mean_and_variance(mean: float, variance: float, value: float, weight: float) -> tuple[float, float]:
    """Return an exponential moving mean and variance, updated with a value of the given weight."""
    deviation = value - mean
    return mean + weight * deviation, (1 - weight) * (variance + weight * deviation * deviation)
