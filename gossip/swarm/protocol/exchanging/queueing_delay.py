"""Estimates the queueing delay in our internet connection and in each peer's connection, as LEDBAT does (RFC 6817).

Each offer that we send carries a timestamp. The peer's answer carries the offer's one-way delay and the peer's own
timestamp, from which we compute the answer's one-way delay. Both delays include the unknown offset between the two
clocks, so only the excess over the recent minimum is used. That excess is queueing delay, and is attributed to the
sender's uplink.

Clocks drift, so the minimum is renewed every `base_delay_s`. A queue that lasts longer than that would become part of
the minimum and go unnoticed. Such a queue is detected in the sum of both directions, in which offset and drift cancel
out.

False timestamps do little harm. If a peer misrepresents its own connection, only our traffic to that peer is affected.
The delay in our connection is the median over all peers, and no peer can claim a delay longer than the round trip that
we measured ourselves.
"""

import math
import statistics
from collections import deque
from dataclasses import dataclass

from gossip.swarm.protocol.exchanging.config import DEFAULTS, CongestionConfig
from gossip.swarm.protocol.interface.bookkeeping import put_newest

TICKS_PER_S = 10_000  # timestamps count ticks of 0.1 ms
TIMESTAMP_MODULUS = 2**32  # timestamps wrap around at this value, every five days; only differences are used
ROUNDING_ERROR_MAX_S = 2 / TICKS_PER_S  # largest rounding error of two timestamps, in seconds

PEERS_MAX = 64  # whose delays, round trips and windows are stored


def stamp(now: float) -> int:
    """Converts our clock's time to the 32-bit timestamp that is sent in a header."""
    return int(now * TICKS_PER_S) % TIMESTAMP_MODULUS


def lag(sent_at: int, now: float) -> int:
    """Returns the ticks from a peer's timestamp `sent_at` to `now`. The result includes the clock offset."""
    return (stamp(now) - sent_at) % TIMESTAMP_MODULUS


def ticks_to_signed_s(ticks: int) -> float:
    """Converts a difference of timestamps to seconds. Values above half of the range wrap around to negative."""
    return ((ticks + TIMESTAMP_MODULUS // 2) % TIMESTAMP_MODULUS - TIMESTAMP_MODULUS // 2) / TICKS_PER_S


@dataclass(slots=True)
class _RecentMinimum:
    """The minimum over the last one to two periods."""

    period_s: float
    previous_s: float = math.inf
    current_s: float = math.inf
    renew_at: float = -math.inf

    def update(self, seconds: float, now: float) -> float:
        if now >= self.renew_at:
            self.previous_s = self.current_s
            self.current_s = math.inf
            self.renew_at = now + self.period_s
        self.current_s = min(self.current_s, seconds)
        return min(self.previous_s, self.current_s)


class _PeerDelays:
    """One-way delays to one peer and back."""

    def __init__(self, first: tuple[int, int], config: CongestionConfig) -> None:
        self.first = first  # raw (outbound, inbound) delays of the first round trip, the baseline for later delays
        self.min_round_trip_s = math.inf  # smallest sum of both one-way delays since the peer connected
        self.outbound = _RecentMinimum(config.base_delay_s)
        self.inbound = _RecentMinimum(config.base_delay_s)
        # The latest queueing delays in seconds: (in our connection, in the peer's connection).
        self.recent: deque[tuple[float, float]] = deque(maxlen=config.recent_trips)
        self.heard_at = -math.inf

    def update(self, outbound: int, inbound: int, now: float) -> tuple[float, float]:
        """Returns the queueing delay in our connection and in the peer's, in seconds, from a round trip's delays."""
        outbound_s, inbound_s = (
            ticks_to_signed_s(raw - first) for raw, first in zip((outbound, inbound), self.first, strict=True)
        )
        self.min_round_trip_s = min(self.min_round_trip_s, outbound_s + inbound_s)
        outbound_min_s = self.outbound.update(outbound_s, now)
        inbound_min_s = self.inbound.update(inbound_s, now)
        # A standing queue that has raised the minima may be in either connection, so half is attributed to each.
        standing_queue_s = (outbound_min_s + inbound_min_s - self.min_round_trip_s) / 2
        local_delay_s = max(0.0, outbound_s - outbound_min_s + standing_queue_s)
        remote_delay_s = max(0.0, inbound_s - inbound_min_s + standing_queue_s)
        return local_delay_s, remote_delay_s


class QueueingDelay:
    """Tracks the queueing delay, in seconds, in our connection and in each peer's connection."""

    def __init__(self, config: CongestionConfig = DEFAULTS.congestion) -> None:
        self._config = config
        self._peers: dict[bytes, _PeerDelays] = {}  # ordered by the time of the last answer, oldest first

    def on_trip(self, peer: bytes, outbound: int, inbound: int, round_trip_s: float, now: float) -> bool:
        """Records the delays of an exchange.

        Args:
            peer: The peer that answered.
            outbound: The offer's raw delay in ticks, from `lag`.
            inbound: The answer's raw delay in ticks, from `lag`.
            round_trip_s: How long we waited for the answer, by our own clock.
            now: The current time in seconds.

        Returns:
            False if the time stamps are impossible. The peer's measurements are then discarded.
        """
        if not -ROUNDING_ERROR_MAX_S <= ticks_to_signed_s(outbound + inbound) <= round_trip_s + ROUNDING_ERROR_MAX_S:
            self.forget(peer)
            return False
        delays = self._peers.get(peer) or _PeerDelays((outbound, inbound), self._config)
        own_delay_s, remote_delay_s = delays.update(outbound, inbound, now)
        if max(own_delay_s, remote_delay_s) > round_trip_s + ROUNDING_ERROR_MAX_S:
            # The peer's clock has jumped or its process has restarted, so discard its earlier measurements.
            delays = _PeerDelays((outbound, inbound), self._config)
            own_delay_s, remote_delay_s = delays.update(outbound, inbound, now)
        delays.recent.append((own_delay_s, remote_delay_s))
        delays.heard_at = now
        put_newest(self._peers, peer, delays, PEERS_MAX)
        return True

    def local_delay_s(self, now: float) -> float:
        """Returns the delay in our connection: the median over peers that answered within `memory_s`, or else 0."""
        histories = [delays.recent for delays in self._peers.values() if now - delays.heard_at <= self._config.memory_s]
        if not histories:
            return 0.0
        # The median of three or more peers rejects an outlier; with fewer, each peer's smallest recent delay is used.
        delays_by_peer = [min(recent) if len(histories) < 3 else recent[-1] for recent in histories]
        return statistics.median_high(own_delay_s for own_delay_s, _ in delays_by_peer)

    def remote_delay_s(self, peer: bytes) -> float:
        """Returns the delay in that peer's connection; 0 if unknown."""
        delays = self._peers.get(peer)
        return (
            min(remote_delay_s for _, remote_delay_s in delays.recent) if delays is not None and delays.recent else 0.0
        )

    def longest_delay_s(self, peer: bytes) -> float:
        """Returns the longest recent delay on the way to that peer or back; 0 if unknown."""
        delays = self._peers.get(peer)
        return max(map(max, delays.recent), default=0.0) if delays is not None else 0.0

    def median_remote_delay_s(self) -> float:
        """Returns the median delay in the peers' connections; 0 if unknown."""
        return statistics.median_low([self.remote_delay_s(peer) for peer in self._peers]) if self._peers else 0.0

    def forget(self, peer: bytes) -> None:
        """Discards the measurements of a disconnected peer, since a new connection may take another route."""
        self._peers.pop(peer, None)
