"""The defence of members that share no samples: ignores peers whose models are far from everybody else's.

Each update shows the distance to its peer. With m the usual distance, that of the median peer, a peer is an outlier if

    its distance > outlier_ratio * (the largest m of the run),   or
    its distance > unrelated_ratio * m, and > the norm of our own weights, as that of an unrelated model is.

A plain multiple of m would lock out honest members. Once the only holder of a class is ignored, the others agree
better, and it stays four times as far away. A newcomer to a converged swarm is much further, but no further than all
were early in the run. Both limits grow with the square root of a difference in speed, and of a long time between
exchanges: unusual data move a model in proportion to its steps, and noise only with their root.

An outlier still gets its half of each update, so it comes nearer once its fault is gone. Two members have no median:
each compares the distance with its own drift, reports an outlier, and follows it all the same.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

import numpy as np

from gossip.codec.interface import Applied, Mask, Vector
from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import PEERS_MAX, TrustConfig

MAJORITY_FROM = 3  # members
ROUNDING_SHARE = 0.01  # of the norm: a download in 8 bits leaves a newcomer almost that far away
DISPUTED_SHARE = 0.5  # of the norm: a member that has learnt its own data hardly drifts, so drift alone proves nothing
DRIFT_RATIO = 2  # of the distance between two equal members to their drift
RELATED_COSINE = 0.25  # models that began alike and have exchanged stay above it
USUAL_PERIOD = 25  # steps in which a fast link mixes the whole model
MUCH_FASTER = 6  # times our speed; below it, a limit that wide would admit random weights
RARITY_MAX = 4  # of exchanges, for the limits: a wrong learning rate must stand out on any link and any machine


class Distance(NamedTuple):
    """What one update shows of the distance to a peer, as root mean squares over the parameters."""

    measured: float  # in the blocks that were read
    unread_share: float = 0.0  # of the blocks
    unread_min: float = 0.0  # the distance in those is at least this

    @classmethod
    def of(cls, applied: Applied, is_judged: Mask) -> Distance | None:
        """Measure it in some of an update's blocks, bool[n]. Returns None if none of them has moved or failed."""
        has_moved, has_failed = applied.levels.any(1) & is_judged, applied.failed & is_judged
        moved, failed = np.count_nonzero(has_moved), np.count_nonzero(has_failed)
        squares = applied.moved_squares
        if not is_judged.all():
            squares = float(np.square(applied.levels[has_moved] * applied.by[has_moved, None], dtype=np.float64).sum())
        measured = 2 * math.sqrt(squares / (BLOCK * moved)) if moved else 0.0  # an update goes half of the way
        if failed and applied.failure_levels:
            return cls(measured, failed / (moved + failed), applied.failure_levels * rms(applied.by[has_failed]))
        return cls(measured) if measured else None

    def estimate(self, previous: float) -> float:
        """The distance over all blocks. Unread ones are taken to be no nearer than the `previous` estimate.

        The mean is geometric, so that a few blocks that have run away do not keep a peer from repairing them.
        """
        unread = max(self.unread_min, previous, self.measured)
        return float(self.measured ** (1 - self.unread_share) * unread**self.unread_share)


@dataclass(slots=True)
class _Peer:
    mean: float = 0.0  # of its distances, moving and geometric
    distance: float = 0.0  # that, or the latest one if it is larger
    seen_at: int = 0  # the count of all followed updates at its last update
    strikes: int = 0  # updates from too far away, less those from nearby
    is_reported: bool = False  # until it has no strikes: a faulty member is near for a moment after each download
    steps: int = 0  # its count and ours, at its last update
    own_steps: int = 0
    recent_steps: float = 0.0  # moving sums of the growth of both
    recent_own_steps: float = 0.0

    @property
    def speed(self) -> float:
        """Its steps for each of ours."""
        return (1 + self.recent_steps) / (1 + self.recent_own_steps)


class Outliers:
    """One member's judgement of its peers by their distances. Any thread may read `ignored` and `disputed`."""

    def __init__(self, config: TrustConfig) -> None:
        self.ignored: tuple[bytes, ...] = ()  # peers that have been outliers for many updates
        self.disputed: tuple[bytes, ...] = ()  # the same of our only peer, which is followed
        # Ignored peers that still state too high a rate; any thread may replace it. After a download, ten times the
        # rate keeps a member no further away than the only holder of a class.
        self.still_faulty: Collection[bytes] = ()
        self.peak = 0.0  # the largest usual distance so far
        self.own_drift = 0.0  # how far our own steps take a block between two exchanges
        self.period = 0.0  # our steps between those; the policy sets it
        self._typical_distance = 0.0  # a moving mean, so that one update sets no peak
        self._config = config
        self._peers: dict[bytes, _Peer] = {}  # in the order in which we met them
        self._accepted_updates = 0  # only these updates age the others, so that no outlier can outlast them

    def on_own_drift(self, drift: float) -> None:
        """Record the root mean square of our own movement in some blocks, since they were last mixed."""
        if 0.0 < drift < math.inf:
            self.own_drift = max(drift, self._geometric_average(self.own_drift, drift))  # first steps may be almost 0

    def on_steps(self, key: bytes, steps: int, own_steps: int) -> None:
        """Record how many steps a peer claims to have made by now, and how many we have."""
        peer, decay = self._peer(key), 1 - 1 / self._config.known_from
        peer.recent_steps = decay * peer.recent_steps + max(0, steps - peer.steps)
        peer.recent_own_steps = decay * peer.recent_own_steps + own_steps - peer.own_steps
        peer.steps, peer.own_steps = steps, own_steps

    def accepts(self, key: bytes, distance: Distance | None, own_norm: Callable[[], float], is_training: bool) -> bool:
        """Record an update, and decide whether to follow it.

        Args:
            key: Of its peer.
            distance: None if it shows nothing.
            own_norm: Computes the root mean square of our weights.
            is_training: False while members only average. Their distances then say nothing about what is usual.
        """
        config, peer = self._config, self._peer(key)
        if distance is None or (key in self.ignored and not is_training):
            return key not in self.ignored if peer.is_reported else not peer.strikes
        latest = distance.estimate(peer.mean)
        mean = self._geometric_average(peer.mean, latest)
        current, others = max(latest, mean), self._baseline_peers(without=peer)
        median = median_low([current, *(other_peer.distance for other_peer in others)]) if others else 0.0
        typical = max(median, self.own_drift)
        self._typical_distance = (
            self._geometric_average(self._typical_distance, typical) if typical else self._typical_distance
        )
        self.peak = max(self.peak, self._typical_distance)

        allowance = self._allowance(peer, others)
        is_far = typical > 0.0 and current > config.outlier_ratio * allowance * max(self.peak, typical)
        is_far = is_far and current > ROUNDING_SHARE * own_norm()
        if others and not is_far and (is_training or peer.strikes >= config.known_from):
            is_far = current > max(config.unrelated_ratio, allowance) * typical and latest > own_norm()
        is_far = is_far or key in self.still_faulty
        if not is_training:
            return not (is_far and others)

        peer.mean, peer.distance = mean, current
        self._accepted_updates = peer.seen_at = self._accepted_updates + (0 if is_far else 1)
        if is_far or distance.unread_share < 0.5:  # a lower bound clears nobody
            self._count_strike(key, is_far, has_majority=bool(others))
        is_disputed = peer.is_reported and not others and (key in self.disputed or mean > DISPUTED_SHARE * own_norm())
        self.disputed = (key,) if is_disputed else ()
        # A single peer is ignored only until it is reported: by then we would have heard from a third member.
        return key not in self.ignored if peer.is_reported else not is_far

    def _allowance(self, peer: _Peer, others: list[_Peer]) -> float:
        """How many times further than others this peer may be without a fault; at least 1."""
        speed = peer.speed / max(1.0, median_low([1.0, peer.speed, *(other_peer.speed for other_peer in others)]))
        rarity = min(RARITY_MAX, max(1 / speed, self.period / USUAL_PERIOD))
        if not others:  # the distance builds up over several exchanges, and our own drift covers only the last one
            return DRIFT_RATIO * max(speed, 1 / speed, rarity)
        # Early in a run all steps point the same way, so a much faster member is ahead in proportion to its speed.
        return max(math.sqrt(max(speed, rarity)), speed if speed > MUCH_FASTER else 1.0)

    def _peer(self, key: bytes) -> _Peer:
        if key not in self._peers:
            if len(self._peers) == PEERS_MAX:
                oldest = min(self._peers, key=lambda other: self._peers[other].seen_at)
                self.ignored = tuple(other for other in self.ignored if other != oldest)
                del self._peers[oldest]
            self._peers[key] = _Peer(seen_at=self._accepted_updates)
        return self._peers[key]

    def _baseline_peers(self, without: _Peer) -> list[_Peer]:
        """The active peers that we have known longest, so that new keys, however many, have no say."""
        since = self._accepted_updates - self._config.horizon
        active = [
            other_peer for other_peer in self._peers.values() if other_peer.seen_at > since and other_peer.distance
        ]
        # Those that are reported stay in: if they become the majority, it is we who are far from the swarm.
        return [other_peer for other_peer in active if other_peer is not without][: self._config.baseline_peers - 1]

    def _count_strike(self, key: bytes, is_far: bool, has_majority: bool) -> None:
        peer, strikes_max = self._peers[key], self._config.report_from
        forgiven = 2 if peer.is_reported else 1  # a member that is fixed should not wait long
        peer.strikes = min(strikes_max, peer.strikes + 1) if is_far else max(0, peer.strikes - forgiven)
        peer.is_reported = peer.strikes > 0 if peer.is_reported else peer.strikes == strikes_max
        if (peer.is_reported and has_majority) != (key in self.ignored):
            self.ignored = tuple(sorted({*self.ignored} ^ {key}))

    def _geometric_average(self, mean: float, value: float) -> float:
        return float(mean * (value / mean) ** (1 / self._config.known_from)) if mean else value


def unrelated_models(samples: Mapping[bytes, Vector], config: TrustConfig, norms: float) -> list[bytes]:
    """Find the models that would spoil a mean, by the second condition above. All members find the same ones.

    Args:
        samples: The same parameters of each member's model, float32[n], by its key.
        config: The thresholds.
        norms: A model within this multiple of the central model's norm is always kept.

    Returns:
        Their keys; none among fewer than three.
    """
    if len(samples) < MAJORITY_FROM:
        return []
    # Of each model, the distance within which it has half of the others.
    distances = {
        key: median_low(rms(values - samples[other]) for other in samples if other != key)
        for key, values in samples.items()
    }
    central, typical = samples[min(distances, key=distances.__getitem__)], median_low(distances.values())

    def limit_for(values: Vector) -> float:
        """This is a single measurement, so a model that still resembles the others gets the wider limit."""
        ratio = config.outlier_ratio if cosine(values, central) > RELATED_COSINE else config.unrelated_ratio
        return max(ratio * typical, norms * rms(central))

    return [key for key, distance in distances.items() if distance > limit_for(samples[key])]


def cosine(first: Vector, second: Vector) -> float:
    """Of the angle between two arrays of the same shape; 0 if one of them is all zeros."""
    norms = rms(first) * rms(second)
    return float(np.multiply(first, second, dtype=np.float64).mean()) / norms if norms else 0.0


def rms(values: Vector) -> float:
    """The root mean square; 0 of no values."""
    return math.sqrt(np.square(values, dtype=np.float64).sum() / max(1, values.size))
