"""Weights a member's steps by its share of all members' data, so that the swarm minimises the loss of the pooled data.

Exchanges keep the mean of the models, so a member's influence on that mean is its speed times its learning rate. In
pooled data it would be its number of samples. The *weight*, a factor on the learning rate, makes up the difference:

    weight = (the member's share of all samples) / (its share of the swarm's speed)

This is the normalisation of FedNova (Wang et al. 2020, arXiv 2007.07481), without rounds. Members that share one data
set count as a single member, so a fast one among them is not held back. A member that states no size has the weight 1,
and is left out of the shares.
"""

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from gossip.swarm.protocol.interface.messages import Status

CODES_PER_DOUBLING = 4  # sizes are published to within 9 %
# A member's data count as at most this multiple of the median member's, and so does its speed. Both are mere claims.
CLAIM_FACTOR_MAX = 32.0


class Claim(NamedTuple):
    """What a member says about its data."""

    samples: float  # the size of its training set; 0 if unknown
    samples_per_s: float
    is_shared: bool = False  # whether other members draw from the same data set

    @classmethod
    def of(cls, status: Status) -> Claim:
        samples = 2 ** ((status.data_size - 1) / CODES_PER_DOUBLING) if status.data_size else 0.0
        return cls(samples, status.samples_per_s * status.batch_share, status.shares_data)


def size_code(samples: float) -> int:
    """Return `Status.data_size` for a training set of this size; 0 for 0."""
    return min(255, 1 + round(CODES_PER_DOUBLING * math.log2(samples))) if samples >= 1 else 0


def bounded(claims: Sequence[float]) -> list[float]:
    """Return the claims, each cut to CLAIM_FACTOR_MAX times their lower median."""
    limit = CLAIM_FACTOR_MAX * median_low(claims)
    return [min(claim, limit) for claim in claims]


def data_weights(claims: Sequence[Claim]) -> list[float]:
    """Return the weight of each of these training members."""
    known = {index: claim for index, claim in enumerate(claims) if claim.samples and claim.samples_per_s}
    if not known:
        return [1.0] * len(claims)
    # A data set is identified by its size if it is shared, and otherwise by its only member.
    data_sets = {index: (claim.samples, -1 if claim.is_shared else index) for index, claim in known.items()}
    speeds = dict.fromkeys(data_sets.values(), 0.0)
    for data_set, speed in zip(data_sets.values(), bounded([c.samples_per_s for c in known.values()]), strict=True):
        speeds[data_set] += speed
    sizes = dict(zip(speeds, bounded([samples for samples, _ in speeds]), strict=True))
    epoch_s = sum(sizes.values()) / sum(speeds.values())
    return [
        sizes[data_sets[index]] / speeds[data_sets[index]] / epoch_s if index in known else 1.0
        for index in range(len(claims))
    ]
