"""Tracks the liveness probes (pings) in flight and their timeouts, including probes sent on behalf of peers.

Each peer's timeout adapts to its measured round-trip time.
"""

import math
from dataclasses import dataclass
from statistics import median_low

from gossip.swarm.protocol.interface.bookkeeping import put_newest

PROBE_INTERVAL_S = 1.0
INDIRECT_PROBES = 3  # number of members that we ask to probe a peer that did not answer us
# Minimum timeout. It lets a direct probe and the following indirect probe finish within two probe intervals.
PROBE_TIMEOUT_S = 0.6
# The timeout is at least this many round trips, to allow for satellite links and long queues. With a fixed timeout,
# distant nodes would keep suspecting each other of crashes, and fill their links with such reports.
TIMEOUT_ROUND_TRIPS = 2
ROUND_TRIP_MAX_S = 5.0  # round-trip times are clipped to this; a longer time means that a machine was suspended
# Number of round-trip times kept per peer. Their median is robust to one slow answer, such as from a machine that is
# starting up.
ROUND_TRIPS_KEPT = 3
PROBES_MAX = 64  # maximum number of probes in flight, including probes on behalf of peers
TABLE_ENTRIES_MAX = 1_024  # size limit of the tables of sent probes and of round-trip times

# The peer that asked us to probe, and that peer's probe number. It is None for our own probes.
ProbeRequester = tuple[bytes, int] | None


@dataclass(slots=True)
class Probe:
    target: bytes
    deadline: float
    on_behalf_of: ProbeRequester
    helpers: tuple[bytes, ...] | None = None  # peers asked to probe the target for us; None before that
    has_heard_target: bool = False  # whether any message from the target has arrived since the probe began


class Probes(dict[int, Probe]):
    """The probes in flight, by number. The caller of `begin` must enforce PROBES_MAX."""

    def __init__(self) -> None:
        super().__init__()
        self._number = 0  # the number of the latest probe, which identifies it in the answer
        # Probe number -> (target, time sent). Entries outlive the timeout, so that late answers can be measured.
        self._sent_probes: dict[int, tuple[bytes, float]] = {}
        self._round_trips_s: dict[bytes, tuple[float, ...]] = {}  # the latest round-trip times of each peer
        self._shortest_round_trip_s = 0.0

    def begin(self, target: bytes, now: float, on_behalf_of: ProbeRequester, is_member: bool = True) -> int:
        """Register a probe and return its number.

        Args:
            target: The peer to probe.
            now: The current time in seconds.
            on_behalf_of: The requesting peer and its probe number, or None for our own probe.
            is_member: Whether to measure the round trip. A peer that is not a member yet may take seconds to start.
        """
        self._number = (self._number + 1) % 2**32
        self[self._number] = Probe(target, now + self.timeout_s(target), on_behalf_of)
        if is_member:
            put_newest(self._sent_probes, self._number, (target, now), TABLE_ENTRIES_MAX)
        return self._number

    def timeout_s(self, target: bytes) -> float:
        """Return the timeout for a probe of `target`.

        If `target` has fewer than two measurements, the fastest peer's round trip is used. That time approximates the
        delay of our own connection, which affects every peer.
        """
        round_trips_s = self._round_trips_s.get(target, ())
        typical_s = median_low(round_trips_s) if len(round_trips_s) > 1 else self._shortest_round_trip_s
        return max(PROBE_TIMEOUT_S, TIMEOUT_ROUND_TRIPS * typical_s)

    def measure(self, peer: bytes, number: int, now: float) -> None:
        """Record the round trip of probe `number`, which `peer` has answered, perhaps long after the timeout."""
        target, sent_at = self._sent_probes.get(number, (b"", now))
        if target != peer:
            return
        del self._sent_probes[number]
        earlier_s = self._round_trips_s.get(peer, ())[1 - ROUND_TRIPS_KEPT :]
        put_newest(self._round_trips_s, peer, (*earlier_s, min(now - sent_at, ROUND_TRIP_MAX_S)), TABLE_ENTRIES_MAX)
        self._shortest_round_trip_s = min(map(min, self._round_trips_s.values()))

    def on_heard(self, peer: bytes) -> None:
        """Record that a message arrived from `peer`."""
        for probe in self.values():
            if probe.target == peer:
                probe.has_heard_target = True

    def forget(self, target: bytes) -> None:
        """Drop the probes of `target`."""
        for number in [number for number, probe in self.items() if probe.target == target]:
            del self[number]

    def extend_deadlines(self, late_s: float) -> None:
        """Extend all deadlines by `late_s`, the time for which this process was suspended."""
        for probe in self.values():
            probe.deadline += late_s

    def overdue(self, now: float) -> list[tuple[int, Probe]]:
        return [(number, probe) for number, probe in self.items() if probe.deadline <= now]

    def next_deadline(self) -> float:
        return min([probe.deadline for probe in self.values()]) if self else math.inf
