"""Detects peers whose models are far from all other models, for swarms that have no shared samples to test them on.

An exchange's update reveals the distance between the two models. Let m be the typical distance: the median over this
node's peers. A peer is an outlier, and its updates are ignored, if

    its distance > outlier_ratio * (the largest m of the run),   or
    its distance > unrelated_ratio * m, and it also exceeds the norm of our weights, as for an unrelated model.

A limit based only on the current m would exclude honest members for good. Suppose that the only member that trains on
some class is ignored. The other members then move closer together, m shrinks, and the ignored member stays at about
4 * m. Likewise, a node that joins a converged swarm is far beyond the current m, but within the m of the early run.

Both limits are widened for a peer that trains at another speed, and when exchanges are rare. They grow with the square
root of the speed ratio or of the time between exchanges. The reason is that unusual data move a model in proportion to
the number of steps, while gradient noise moves it only in proportion to the square root. For a peer that is more than
LINEAR_SPEED_RATIO times as fast, the limits grow linearly with its speed. A peer on a slow link counts as a fast one,
since it also makes more steps than the others for each block that it exchanges.

Nearer peers can still do harm by pulling the same way in every exchange. So once `peers_min` peers are known, an update
is *clipped*: it moves us no further than that of a peer at ordinary_ratio * m, widened in the same way (He, Karimireddy
and Jaggi 2022, arXiv 2202.01545). The peer moves in full, so an honest one stays near, and is rarely clipped. A slow
link does not widen this limit.

An outlier is still moved towards this node's model in each exchange, so it recovers once its fault is fixed. A swarm of
two has no meaningful median. Each member then compares the distance with its own *drift*, the distance that its own
steps cover between exchanges. It reports a distant peer as *disputed*, but still accepts that peer's updates.

A *suspect* is a peer whose learning rate or inputs differ from ours by an order of magnitude
(protocol/members/scales.py). It is an outlier once its distance is nearly the norm of our weights, and is then
ignored even in a swarm of two.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import median, median_low
from typing import NamedTuple

import numpy as np

from gossip.codec.interface import Applied, Mask, Vector
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import DRIFT_MULTIPLE
from gossip.swarm.mixing.config import PEERS_MAX, TrustConfig

MAJORITY_MEMBERS_MIN = 3  # the smallest swarm in which a majority can outvote one member
# A peer within this share of our weights' norm is never an outlier. A model that was downloaded from another member is
# quantized to 8 bits, which causes almost that much error.
ROUNDING_SHARE = 0.01
# In a swarm of two, the peer is disputed only if its distance also exceeds this fraction of our weights' norm.
# Comparing with drift alone is not enough, since a member that has learnt its own data hardly drifts.
DISPUTED_SHARE = 0.5
# A suspect is an outlier beyond this fraction of our weights' norm. Unrelated and diverged models are at 1 or more. A
# member with too low a rate merely lags, and must go on following its peer.
SUSPECT_SHARE = 0.8
DRIFT_RATIO = 2  # expected distance between two equally fast members, as a multiple of their drift
RELATED_COSINE = 0.25  # models that share their initial weights and have exchanged stay above this cosine
USUAL_PERIOD_STEPS = 25  # number of steps in which the whole model is averaged once, on a fast link
# Speed ratio above which the limits grow linearly. If they grew linearly at lower ratios too, they would be so wide
# that a peer with random weights would not be detected.
LINEAR_SPEED_RATIO = 6
# Caps the widening of the limits for rare exchanges, so that a wrong learning rate is detected on any link and machine.
RARE_EXCHANGE_FACTOR_MAX = 4
RARITY_DECAY = 0.95  # in each exchange; partners are random, so the gaps between a few exchanges say little


class Distance(NamedTuple):
    """The distance to a peer as measured from one update, as root mean squares over the parameters.

    The codec can decode a peer's block only if it is close to our own, so a failure shows that the block is far away.
    """

    measured: float  # the distance in the blocks that could be decoded
    undecoded_share: float = 0.0  # the share of blocks that could not be decoded
    undecoded_distance_min: float = 0.0  # a lower bound on the distance in the undecoded blocks

    @classmethod
    def of(cls, applied: Applied, is_judged: Mask) -> Distance | None:
        """Measure the distance where `is_judged` is true. Return None if no such block changed or failed to decode."""
        levels = applied.levels
        has_moved = (levels.view(np.int64) if levels.itemsize == 1 else levels).any(1) & is_judged  # 8 at a time
        has_failed = applied.failed & is_judged
        moved_count = np.count_nonzero(has_moved)
        failed_count = np.count_nonzero(has_failed)
        squares = applied.moved_squares
        if not is_judged.all():
            squares = float(
                np.square(applied.levels[has_moved] * applied.scales[has_moved, None], dtype=np.float64).sum()
            )
        # An update covers half of the distance to the peer, hence the factor 2.
        measured = 2 * math.sqrt(squares / (BLOCK * moved_count)) if moved_count else 0.0
        # In a block that failed to decode, the models differ by at least about `failure_levels` quantisation steps.
        if failed_count and applied.failure_levels:
            return cls(
                measured,
                failed_count / (moved_count + failed_count),
                applied.failure_levels * rms(applied.scales[has_failed]),
            )
        return cls(measured) if measured else None

    @property
    def certain(self) -> float:
        """A cautious estimate, for decisions that no majority confirms.

        A block is also left undecoded if the offer's range is too wide. A member that has trained alone makes such
        offers at first, although its model is near, since a range is DRIFT_MULTIPLE times the block's drift.
        """
        return max(self.measured, self.undecoded_distance_min / DRIFT_MULTIPLE)

    def estimate(self, previous: float) -> float:
        """Estimate the distance over all blocks, assuming that undecoded ones are at least `previous` away.

        The mean is geometric, so that a few diverged blocks do not dominate it. Otherwise this node would ignore the
        very peers whose updates could repair those blocks.
        """
        undecoded_distance = max(self.undecoded_distance_min, previous, self.measured)
        return float(self.measured ** (1 - self.undecoded_share) * undecoded_distance**self.undecoded_share)


@dataclass(slots=True)
class _Peer:
    mean: float = 0.0  # geometric moving average of the peer's distances
    distance: float = 0.0  # the larger of `mean` and the latest distance
    seen_at: int = 0  # the total count of accepted updates at the time of this peer's last update
    strikes: int = 0  # number of updates in which the peer was too far away, minus the number in which it was near
    # Whether the peer is reported to the user. The flag stays set until no strikes are left, because a faulty member's
    # model is briefly close to ours each time it downloads a healthy model.
    is_reported: bool = False
    steps: int = 0  # the peer's step count and ours, at its last update
    own_steps: int = 0
    recent_steps: float = 0.0  # decaying sums of the increments of both step counts
    recent_own_steps: float = 0.0
    # Decaying sums of the blocks in its exchanges with us, decoded or not, and of its steps from one to the next.
    recent_blocks: float = 0.0
    steps_between: float = 0.0

    @property
    def steps_per_block(self) -> float:
        return (1 + self.steps_between) / (1 + self.recent_blocks)

    @property
    def speed(self) -> float:
        """The number of steps that the peer makes for each of ours."""
        return (1 + self.recent_steps) / (1 + self.recent_own_steps)


class Outliers:
    """Judges a member's peers by their distances. Any thread may read `ignored` and `disputed`."""

    def __init__(self, config: TrustConfig) -> None:
        self.ignored: tuple[bytes, ...] = ()  # peers that have been outliers for many updates
        self.disputed: tuple[bytes, ...] = ()  # our only peer, if it is such an outlier; its updates are still accepted
        self.peak = 0.0  # the largest typical distance so far
        self.own_drift = 0.0  # the RMS change of a block by our own training between two exchanges
        self.period = 0.0  # our steps between two exchanges of a block; set by the policy
        self._typical_distance = 0.0  # a moving average, so that a single update cannot set the peak
        self._config = config
        self._peers: dict[bytes, _Peer] = {}  # in the order in which we met them
        # A peer's inactivity is measured by this counter. Ignored updates do not advance it, so an outlier cannot make
        # the other peers look inactive by sending many updates.
        self._accepted_updates = 0

    def on_own_drift(self, drift: float) -> None:
        """Record the root mean square of our own movement in some blocks, since they were last mixed."""
        if 0.0 < drift < math.inf:
            # Follow an increase immediately, because the drift of the first steps may be almost 0.
            self.own_drift = max(drift, self._geometric_average(self.own_drift, drift))

    def on_blocks(self, key: bytes, blocks: int) -> None:
        """Record the size of an exchange with a peer."""
        peer = self._peer(key)
        peer.recent_blocks = RARITY_DECAY * peer.recent_blocks + blocks

    def on_steps(self, key: bytes, steps: int, own_steps: int) -> None:
        """Record how many steps a peer claims to have made by now, and how many we have."""
        peer = self._peer(key)
        decay = 1 - 1 / self._config.min_observations
        new_steps = max(0, steps - peer.steps)
        peer.recent_steps = decay * peer.recent_steps + new_steps
        if peer.recent_blocks:
            peer.steps_between = RARITY_DECAY * peer.steps_between + new_steps
        peer.recent_own_steps = decay * peer.recent_own_steps + own_steps - peer.own_steps
        peer.steps = steps
        peer.own_steps = own_steps

    def accepts(
        self,
        key: bytes,
        distance: Distance | None,
        own_norm: Callable[[], float],
        is_training: bool,
        is_suspect: bool = False,
    ) -> bool:
        """Record an update, and return whether to accept it.

        Args:
            key: The peer's key.
            distance: The distance that the update reveals, or None if it reveals none.
            own_norm: Computes the root mean square of our weights.
            is_training: False during the final averaging, whose distances are not added to the peer's record.
            is_suspect: Whether the peer's learning rate or inputs could explain a large distance.
        """
        peer = self._peer(key)
        if distance is None or (key in self.ignored and not is_training):
            return key not in self.ignored if peer.is_reported else not peer.strikes
        latest_distance = distance.estimate(peer.mean)
        mean = self._geometric_average(peer.mean, latest_distance)
        current_distance = max(latest_distance, mean)
        others = self._baseline_peers(without=peer)
        typical_distance = self._update_typical_distance(current_distance, others)
        # An ignored suspect counts as far even when it is near. After downloading the model, a member with a tenfold
        # learning rate is no further away than an honest member that is the only one to train on some class.
        is_far_suspect = is_suspect and (key in self.ignored or distance.certain > SUSPECT_SHARE * own_norm())
        is_far = is_far_suspect or self._is_far(
            peer, others, current_distance, latest_distance, typical_distance, own_norm, is_training
        )
        may_ignore = bool(others) or key in self.ignored or is_far_suspect
        if not is_training:
            return not (is_far and may_ignore)

        peer.mean = mean
        peer.distance = current_distance
        self._record_verdict(key, distance, is_far, may_ignore)
        self._update_dispute(key, distance, may_ignore, own_norm)
        # While a distant peer is our only known peer, reject its updates until it reaches the limit of strikes. If no
        # third member has appeared in that time, accept them again: two members cannot tell which of them is faulty.
        return key not in self.ignored if peer.is_reported else not is_far

    def clipped_fraction(self, key: bytes, distance: Distance | None, top_weight: float = 1.0) -> float:
        """Return the fraction of an accepted update that clipping leaves, above 0 and at most 1.

        `top_weight` is the largest weight of any member's data. Such a member moves further than the others, as a
        faster one does, and they must be able to follow it.
        """
        peer = self._peer(key)
        others = self._baseline_peers(without=peer)
        if distance is None or not distance.measured or 1 + len(others) < self._config.peers_min:
            return 1.0
        typical = max(self.own_drift, median(other.distance for other in others))
        limit_factor = max(self._limit_factor(peer, others), math.sqrt(top_weight))
        return min(1.0, self._config.ordinary_ratio * limit_factor * typical / distance.measured)

    def _record_verdict(self, key: bytes, distance: Distance, is_far: bool, may_ignore: bool) -> None:
        """Mark the peer as active, and add or remove a strike."""
        if not is_far:
            self._accepted_updates += 1
        self._peers[key].seen_at = self._accepted_updates
        # If most blocks were not decoded, the distance is only a lower bound, which must not remove a strike.
        if is_far or distance.undecoded_share < 0.5:
            self._count_strike(key, is_far, may_ignore)

    def _update_dispute(self, key: bytes, distance: Distance, may_ignore: bool, own_norm: Callable[[], float]) -> None:
        """Dispute a reported peer that we may not ignore, once its distance is large compared with our weights."""
        peer = self._peers[key]
        is_disputed = (
            peer.is_reported
            and not may_ignore
            and (key in self.disputed or min(peer.mean, distance.certain) > DISPUTED_SHARE * own_norm())
        )
        self.disputed = (key,) if is_disputed else ()

    def _update_typical_distance(self, current: float, others: list[_Peer]) -> float:
        """Return the median distance, or our own drift if that is larger, and update `peak` with it."""
        middle = median_low([current, *(other.distance for other in others)]) if others else 0.0
        typical = max(middle, self.own_drift)
        if typical:
            self._typical_distance = self._geometric_average(self._typical_distance, typical)
        self.peak = max(self.peak, self._typical_distance)
        return typical

    def _is_far(
        self,
        peer: _Peer,
        others: list[_Peer],
        current: float,
        latest: float,
        typical: float,
        own_norm: Callable[[], float],
        is_training: bool,
    ) -> bool:
        """Test both conditions of the module docstring.

        `latest` is the peer's distance in this update, and `current` is the larger of that and its moving average.
        `typical` is the typical distance m.
        """
        config = self._config
        limit_factor = max(self._limit_factor(peer, others), _factor_for_speed(self._rarity(peer, others)))
        limit = config.outlier_ratio * limit_factor * max(self.peak, typical)
        if typical > 0.0 and current > limit and current > ROUNDING_SHARE * own_norm():
            return True
        if others and (is_training or peer.strikes >= config.min_observations):
            return current > max(config.unrelated_ratio, limit_factor) * typical and latest > own_norm()
        return False

    def _limit_factor(self, peer: _Peer, others: list[_Peer]) -> float:
        """Return the factor, at least 1, by which speed and rare exchanges widen the limits for this peer."""
        speed = peer.speed / max(1.0, median_low([1.0, peer.speed, *(other_peer.speed for other_peer in others)]))
        rare_exchange_factor = min(RARE_EXCHANGE_FACTOR_MAX, max(1 / speed, self.period / USUAL_PERIOD_STEPS))
        if not others:  # the distance builds up over several exchanges, and our own drift covers only the last one
            return DRIFT_RATIO * max(speed, 1 / speed, rare_exchange_factor)
        return max(math.sqrt(rare_exchange_factor), _factor_for_speed(speed))

    @staticmethod
    def _rarity(peer: _Peer, others: list[_Peer]) -> float:
        """Return how many times more steps than a typical peer this one makes for each block that we exchange."""
        if not peer.recent_blocks:  # projections are judged without blocks
            return 1.0
        return peer.steps_per_block / median_low(member.steps_per_block for member in (peer, *others))

    def _peer(self, key: bytes) -> _Peer:
        if key not in self._peers:
            if len(self._peers) == PEERS_MAX:
                oldest = min(self._peers, key=lambda other: self._peers[other].seen_at)
                self.ignored = tuple(other for other in self.ignored if other != oldest)
                del self._peers[oldest]
            self._peers[key] = _Peer(seen_at=self._accepted_updates)
        return self._peers[key]

    def _baseline_peers(self, without: _Peer) -> list[_Peer]:
        """Return the longest-known active peers, so that an attacker's new keys cannot shift the median."""
        inactive_up_to = self._accepted_updates - self._config.horizon
        active = [
            other_peer
            for other_peer in self._peers.values()
            if other_peer.seen_at > inactive_up_to and other_peer.distance
        ]
        # Reported peers are included: if they become the majority, it is we who are far from the swarm.
        return [other_peer for other_peer in active if other_peer is not without][: self._config.baseline_peers - 1]

    def _count_strike(self, key: bytes, is_far: bool, may_ignore: bool) -> None:
        peer = self._peers[key]
        strikes_max = self._config.report_from
        strikes_removed = 2 if peer.is_reported else 1  # a member that is fixed should not wait long
        peer.strikes = min(strikes_max, peer.strikes + 1) if is_far else max(0, peer.strikes - strikes_removed)
        peer.is_reported = peer.strikes > 0 if peer.is_reported else peer.strikes == strikes_max
        if (peer.is_reported and may_ignore) != (key in self.ignored):
            self.ignored = tuple(sorted({*self.ignored} ^ {key}))  # add or remove this key

    def _geometric_average(self, mean: float, value: float) -> float:
        return float(mean * (value / mean) ** (1 / self._config.min_observations)) if mean else value


def _factor_for_speed(speed: float) -> float:
    """Early in a run all steps point the same way, so a much faster member is ahead in proportion to its speed."""
    return speed if speed > LINEAR_SPEED_RATIO else math.sqrt(max(1.0, speed))


def unrelated_models(samples: Mapping[bytes, Vector], config: TrustConfig, norm_ratio_min: float) -> list[bytes]:
    """Find the models that would spoil a mean because they are unrelated. All members get the same result.

    Args:
        samples: The same parameters of each member's model, float32[n], by its key.
        config: The thresholds.
        norm_ratio_min: A model within this multiple of the most central model's norm is always kept.

    Returns:
        The keys of those models. Empty if there are fewer than three models.
    """
    if len(samples) < MAJORITY_MEMBERS_MIN:
        return []
    # Each model's median distance to the others.
    distances = {
        key: median_low(rms(values - samples[other]) for other in samples if other != key)
        for key, values in samples.items()
    }
    central_model = samples[min(distances, key=distances.__getitem__)]
    typical = median_low(distances.values())

    def limit_for(values: Vector) -> float:
        """Return a model's distance limit. One measurement is noisy, so a similar model gets the wider limit."""
        ratio = config.outlier_ratio if cosine(values, central_model) > RELATED_COSINE else config.unrelated_ratio
        return max(ratio * typical, norm_ratio_min * rms(central_model))

    return [key for key, distance in distances.items() if distance > limit_for(samples[key])]


def cosine(first: Vector, second: Vector) -> float:
    """Return the cosine similarity of two arrays of the same shape, or 0 if either is all zeros."""
    norm_product = rms(first) * rms(second)
    return float(np.multiply(first, second, dtype=np.float64).mean()) / norm_product if norm_product else 0.0


def rms(values: Vector) -> float:
    """Return the root mean square, or 0 for an empty array."""
    return math.sqrt(np.square(values, dtype=np.float64).sum() / max(1, values.size))
