"""Congestion windows, which limit the bytes in flight over connections of unknown speed.

A node's *connection* means its access to the internet, which all its traffic shares.

A window should be small enough that a liveness probe never waits behind seconds of payload, and large enough that the
connection is never idle. One window limits our total traffic. It reacts only to the queue in our own connection, so a
slow peer does not keep us from using our full bandwidth.

Each peer also has a window, which reacts to the queue in that peer's connection. Without it, we could overload a peer
that sends no offers of its own. This window tolerates a longer queue, so that a congested peer reduces its own offers
before we reduce our offers to it.

The windows only set limits; pacing.py decides what to send.
"""

import math
from collections import deque

from gossip.swarm.protocol.exchanging.config import DEFAULTS, CongestionConfig
from gossip.swarm.protocol.exchanging.packet_train import Arrival, PacketTrain
from gossip.swarm.protocol.exchanging.queueing_delay import (
    PEERS_MAX,
    ROUNDING_ERROR_MAX_S,
    QueueingDelay,
    ticks_to_signed_s,
)
from gossip.swarm.protocol.interface.bookkeeping import put_newest

WINDOW_MAX_BYTES = 1 << 30
# A streamed model's round trips take several steps. So while its bursts are far from filling the link, its windows grow
# by up to this factor in each round trip, instead of doubling.
BURST_GROWTH_MAX = 32


class CongestionWindow:
    """The number of bytes that may be in flight, adjusted to the queueing delay."""

    def __init__(self, target_s: float, config: CongestionConfig = DEFAULTS.congestion) -> None:
        """Create a window that aims at a queueing delay of `target_s`."""
        self.bytes = float(config.window_first_bytes)
        self.is_congested = False  # whether the connection was congested recently
        self._target_s = target_s
        self._config = config
        self._busy_at = 0.0  # when there last was a queue, or more than half of the window was in use
        self._recent_delays: deque[float] = deque(maxlen=config.recent_trips)

    def on_slow_link(self, window_bytes: float, now: float) -> None:
        """Ends the slow start at the size that suits the link's measured speed."""
        self.bytes = max(self._config.window_min_bytes, window_bytes)
        self.is_congested = True
        self._busy_at = now

    def on_trip(
        self,
        queue_s: float,
        size: float,
        in_flight: float,
        now: float,
        reserved: float = 0.0,
        start_growth: float = 2,
        avoidable_s: float = 0.0,
    ) -> None:
        """Adjust the window after a completed exchange.

        The window doubles per round trip until a queue builds up. After that it uses additive increase and
        multiplicative decrease (Chiu and Jain 1989), so two nodes on one connection converge to half of the bandwidth
        each. LEDBAT instead grows the window in proportion to the distance from the target delay, which preserves an
        unequal split (its latecomer problem).

        Args:
            queue_s: The queueing delay measured during the exchange.
            size: Bytes of the offer and its answer.
            in_flight: Bytes of all open exchanges, including this one. An unused window does not grow (RFC 7661).
            now: The current time in seconds.
            reserved: Bytes that count as in use even if they are not in flight. If the window limits the size of
                exchanges, this is that size times the maximum number of open exchanges.
            start_growth: The factor by which the window grows in a round trip, until a queue builds up.
            avoidable_s: How much of a queue will vanish once a step's messages are spread (spreading.py). That part
                ends the slow start, but does not shrink the window.
        """
        config = self._config
        self._recent_delays.append(queue_s)
        if (
            not self.is_congested
            and len(self._recent_delays) == config.recent_trips
            and min(self._recent_delays) > self._target_s
        ):
            self.is_congested = True
            if queue_s - avoidable_s > self._target_s:
                self.bytes /= 2
        is_over_half_in_flight = self.bytes < 2 * in_flight
        is_over_half_in_use = self.bytes < 2 * max(in_flight, reserved)
        if self.is_congested:
            is_queue_empty = max(self._recent_delays) < config.clear_share * self._target_s
            self._busy_at = self._busy_at if is_queue_empty and not is_over_half_in_flight else now
            self.is_congested = now - self._busy_at < config.memory_s
            growth = self.bytes if is_queue_empty else min(self.bytes, config.small_exchange_bytes)
            if not is_over_half_in_use:
                growth = 0.0
            excess = min(1.0, max(0.0, (queue_s - avoidable_s) / self._target_s - 1))
            change = config.gain * (growth * (1 - excess) - excess * self.bytes)
            self.bytes += min(1.0, size / self.bytes) * change
        elif is_over_half_in_use and queue_s < self._target_s:
            self.bytes += (start_growth - 1) * size
        self.bytes = min(WINDOW_MAX_BYTES, max(config.window_min_bytes, self.bytes))


class CongestionWindows:
    """The window of our own connection, and one for each peer's connection."""

    def __init__(self, config: CongestionConfig = DEFAULTS.congestion) -> None:
        self._config = config
        self.queues = QueueingDelay(config)
        self.train = PacketTrain()  # the first offers, which are sent back to back to measure the bandwidth
        # The shortest round trip to any peer; set to 0 if the connection is so slow that transmission time dominates.
        self._min_round_trip_s = math.inf
        self._min_path_s = math.inf  # the same, without the time that the peer took to answer
        self.burst_s = 0.0  # queueing delay to tolerate because this node sends in bursts, at the end of each step
        self.local_window = CongestionWindow(config.ours_target_s, config)
        self._peer_windows: dict[bytes, CongestionWindow] = {}
        self._default_window = CongestionWindow(config.theirs_target_s, config)  # for peers not measured yet

    @property
    def total_bytes(self) -> float:
        """How many bytes may be in flight to all peers together."""
        return min(
            self.local_window.bytes,
            sum(window.bytes for window in self._peer_windows.values()) or self.local_window.bytes,
        )

    @property
    def is_congested(self) -> bool:
        """Whether our connection or all peers' connections are congested, so that changing partners cannot help."""
        return self.local_window.is_congested or (
            bool(self._peer_windows) and all(w.is_congested for w in self._peer_windows.values())
        )

    @property
    def peers(self) -> int:
        return len(self._peer_windows)

    def peer_window(self, peer: bytes) -> CongestionWindow:
        """Return the window of that peer's connection."""
        return self._peer_windows.get(peer, self._default_window)

    def on_trip(
        self,
        peer: bytes,
        lags: tuple[int, int],
        round_trip_s: float,
        size: float,
        in_flight: tuple[float, float],
        now: float,
        reserved: tuple[float, float] = (0.0, 0.0),
        avoidable_s: float = 0.0,
    ) -> None:
        """Adjust our window and the peer's after an answer.

        A peer with impossible time stamps is treated as congested, which slows only the exchanges with that peer.

        Args:
            peer: The peer that answered.
            lags: One-way delays of the offer and the answer, including the clock offset (see `queueing_delay.lag`).
            round_trip_s: Time from sending the offer to receiving the answer.
            size: Bytes of the offer and its answer.
            in_flight: See `CongestionWindow.on_trip`; a pair of (all peers, this peer).
            now: The current time in seconds.
            reserved: See `CongestionWindow.on_trip`; a pair of (all peers, this peer).
            avoidable_s: See `CongestionWindow.on_trip`.
        """
        config = self._config
        is_plausible = self.queues.on_trip(peer, *lags, round_trip_s, now)
        window = self._peer_windows.get(peer) or CongestionWindow(config.theirs_target_s, config)
        put_newest(self._peer_windows, peer, window, PEERS_MAX)
        self._min_round_trip_s = min(self._min_round_trip_s, round_trip_s)
        self._min_path_s = min(self._min_path_s, ticks_to_signed_s(sum(lags)) if is_plausible else round_trip_s)
        # Jitter grows with the length of a path, and looks like a queue. So the target is at least the one-way delay.
        # It is also at least as long as a burst. More would leave the link no busier, and the values staler.
        tolerated_delay_s = max(0.0, max(self.burst_s, self._min_path_s / 2) - config.ours_target_s)
        peer_delay_s = (
            max(0.0, self.queues.remote_delay_s(peer) - tolerated_delay_s)
            if is_plausible
            else 2 * config.theirs_target_s
        )
        offer_transmission_s = self.train.add(Arrival(peer, now - round_trip_s, lags[0]))
        delay_s = max(self.queues.local_delay_s(now), self.queues.longest_delay_s(peer))
        growth = min(BURST_GROWTH_MAX, max(2, self.burst_s / max(delay_s, ROUNDING_ERROR_MAX_S)))
        growth = growth if self.train.is_complete else 2  # the first delays are the baseline, so they look like 0
        # In `in_flight` and `reserved`, index 0 covers all peers and index 1 this peer. `lags[0]` is the offer's delay.
        window.on_trip(peer_delay_s, size, in_flight[1], now, reserved[1], growth, avoidable_s)
        if is_plausible:
            own_delay_s = max(0.0, self.queues.local_delay_s(now) - tolerated_delay_s)
            self.local_window.on_trip(own_delay_s, size, in_flight[0], now, reserved[0], growth, avoidable_s)
        if offer_transmission_s and is_plausible:
            self._on_packet_train(size, offer_transmission_s, now)

    def _on_packet_train(self, size: float, offer_transmission_s: float, now: float) -> None:
        """Shrink the initial window if it is far too large for the bandwidth measured from the first offers.

        `size` is the bytes of one exchange, and `offer_transmission_s` is the transmission time of its offer.
        """
        bytes_per_s = size / 2 / offer_transmission_s  # an offer is at least half of an exchange
        window_bytes = bytes_per_s * (self._min_round_trip_s + self._config.ours_target_s)
        if window_bytes < self._config.window_first_bytes / 2:
            self.local_window.on_slow_link(window_bytes, now)
            self._min_round_trip_s = self._min_path_s = 0.0

    def forget(self, peer: bytes) -> None:
        """Drop the state of `peer`, whose link has closed."""
        self.queues.forget(peer)
        self._peer_windows.pop(peer, None)
