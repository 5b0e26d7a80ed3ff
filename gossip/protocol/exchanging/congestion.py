"""Congestion windows: how many bytes may be under way over connections of unknown speed.

A window is small enough that a probe never waits behind seconds of payload, and large enough that the connection is
never idle. What we have under way in all follows the queue in our own connection only, so each node fills its own
connection.

A second window for each peer follows the queue in that peer's connection. Without it a peer that only answers could be
overloaded with answers to give. This window allows a longer queue, so that the connection's owner is the first to send
less.

The windows only say how much fits; pacing.py decides what to send.
"""

from __future__ import annotations

import math
from collections import deque

from gossip.protocol.exchanging.config import DEFAULTS, CongestionConfig
from gossip.protocol.exchanging.packet_train import Arrival, PacketTrain
from gossip.protocol.exchanging.queueing_delay import PEERS_MAX, QueueingDelay
from gossip.protocol.interface.bookkeeping import put_newest

WINDOW_MAX_BYTES = 1 << 26


class CongestionWindow:
    """The number of bytes that may be under way, adjusted to the queueing delay."""

    def __init__(self, target_s: float, config: CongestionConfig = DEFAULTS.congestion) -> None:
        """target_s: the queueing delay to aim at."""
        self.bytes = float(config.window_first_bytes)
        self.has_queued = False  # the connection counts as slow: there was a queue, and no long calm since
        self._target_s, self._config = target_s, config
        self._busy_at = 0.0  # when there last was a queue, or more than half of the window was in use
        self._recent: deque[float] = deque(maxlen=config.recent_trips)

    def on_slow_link(self, window_bytes: float, now: float) -> None:
        """Ends the slow start at the size that suits the link's measured speed."""
        self.bytes = max(self._config.window_min_bytes, window_bytes)
        self.has_queued, self._busy_at = True, now

    def on_trip(self, queue_s: float, size: float, under_way: float, now: float, cut_to: float = 0.0) -> None:
        """Adjusts the window after an exchange of `size` bytes, offer and answer, that met a queue of `queue_s`.

        under_way: bytes of all open exchanges, this one included. An unused window does not grow (RFC 7661).
        cut_to: where the window has limited the size of exchanges, the bytes of as many as may be open at once. They
        count as use of the window, however few are open.

        The window doubles per round trip until there is a queue. From then on all windows grow by the same number of
        bytes and shrink by the same share, so that the larger one gives up more (Chiu and Jain 1989): two nodes on one
        connection end with half of it each. Growth in proportion to the room left in the queue would preserve any
        unequal split (LEDBAT's latecomer problem).
        """
        config = self._config
        self._recent.append(queue_s)
        if not self.has_queued and len(self._recent) == config.recent_trips and min(self._recent) > self._target_s:
            self.has_queued = True
            self.bytes /= 2
        is_full, is_used = (self.bytes < 2 * used for used in (under_way, max(under_way, cut_to)))
        if self.has_queued:
            is_clear = max(self._recent) < config.clear_share * self._target_s
            self._busy_at = self._busy_at if is_clear and not is_full else now
            self.has_queued = now - self._busy_at < config.memory_s
            growth = self.bytes if is_clear else config.window_min_bytes
            excess = min(1.0, max(0.0, queue_s / self._target_s - 1))
            change = config.gain * (growth * is_used * (1 - excess) - excess * self.bytes)
            self.bytes += min(1.0, size / self.bytes) * change
        elif is_used and queue_s < self._target_s:
            self.bytes += size
        self.bytes = min(WINDOW_MAX_BYTES, max(config.window_min_bytes, self.bytes))


class CongestionWindows:
    """The window of our own connection, and one for each peer's connection."""

    def __init__(self, config: CongestionConfig = DEFAULTS.congestion) -> None:
        self._config = config
        self.queues = QueueingDelay(config)
        self.train = PacketTrain()
        self._path_s = math.inf  # the shortest round trip to any peer; 0 where it is mostly the time to send
        self.burst_s = 0.0  # queueing delay that does not count, because we send a step's messages all at its end
        self.ours = CongestionWindow(config.ours_target_s, config)
        self._theirs: dict[bytes, CongestionWindow] = {}
        self._initial = CongestionWindow(config.theirs_target_s, config)  # of a peer without a round trip

    @property
    def total_bytes(self) -> float:
        """How many bytes may be under way to all peers together."""
        return min(self.ours.bytes, sum(window.bytes for window in self._theirs.values()) or self.ours.bytes)

    @property
    def has_queued(self) -> bool:
        """Is our own connection slow, or every peer's? Then only sending less helps."""
        return self.ours.has_queued or (bool(self._theirs) and all(w.has_queued for w in self._theirs.values()))

    @property
    def peers(self) -> int:
        return len(self._theirs)

    def with_peer(self, peer: bytes) -> CongestionWindow:
        """The window of that peer's connection."""
        return self._theirs.get(peer, self._initial)

    def on_trip(
        self,
        peer: bytes,
        lags: tuple[int, int],
        round_trip_s: float,
        size: float,
        under_way: tuple[float, float],
        now: float,
        cut_to: tuple[float, float] = (0.0, 0.0),
    ) -> None:
        """Adjusts both windows after an answer from `peer`.

        lags: raw one-way delays, there and back, in ticks of queueing_delay.py. size: bytes of the offer and its
        answer. under_way, cut_to: as in `CongestionWindow.on_trip`, of all exchanges and of those with `peer`.

        A peer with impossible time stamps is treated as one with a full connection: that slows only exchanges with
        itself.
        """
        config = self._config
        is_plausible = self.queues.on_trip(peer, *lags, round_trip_s, now)
        window = self._theirs.get(peer) or CongestionWindow(config.theirs_target_s, config)
        put_newest(self._theirs, peer, window, PEERS_MAX)
        self._path_s = min(self._path_s, round_trip_s)
        # Jitter grows with the length of a path, and looks like a queue. So the target is at least the one-way delay.
        ignored_s = max(self.burst_s, self._path_s / 2 - config.ours_target_s)
        theirs_s = max(0.0, self.queues.theirs_s(peer) - ignored_s) if is_plausible else 2 * config.theirs_target_s
        window.on_trip(theirs_s, size, under_way[1], now, cut_to[1])
        if is_plausible:
            self.ours.on_trip(max(0.0, self.queues.ours_s(now) - ignored_s), size, under_way[0], now, cut_to[0])
        if (offer_s := self.train.add(Arrival(peer, now - round_trip_s, lags[0]))) and is_plausible:
            self._on_train(size, offer_s, now)

    def _on_train(self, size: float, offer_s: float, now: float) -> None:
        """Replaces a first window that is far too large. size: bytes of an exchange, whose offer took `offer_s`."""
        bytes_per_s = size / 2 / offer_s  # an offer is at least half of an exchange
        window_bytes = bytes_per_s * (self._path_s + self._config.ours_target_s)
        if window_bytes < self._config.window_first_bytes / 2:
            self.ours.on_slow_link(window_bytes, now)
            self._path_s = 0.0

    def forget(self, peer: bytes) -> None:
        """The link to `peer` is gone."""
        self.queues.forget(peer)
        self._theirs.pop(peer, None)
