"""Tracks the liveness probes in flight, both our own and those on behalf of others, and their timeouts.

The timeout follows the round trips measured for each peer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median_low

from gossip.protocol.interface.bookkeeping import put_newest

PROBE_INTERVAL_S = 1.0
INDIRECT_PROBES = 3  # members asked to probe a peer that did not answer us
PROBE_TIMEOUT_S = 0.6  # shortest timeout: a direct probe and then an indirect one fit into two probe intervals
# The timeout is at least this many round trips, for satellite links and long queues. With a fixed 0.6 s, eight nodes
# whose messages take that long keep suspecting each other, and each sends 35 kB of suspicions per second.
TIMEOUT_ROUND_TRIPS = 2
ROUND_TRIP_MAX_S = 5.0  # measurements are clipped to this: a longer one means that a machine was suspended
ROUND_TRIPS = 3  # measurements kept per peer: their median ignores one slow answer of a machine that was busy starting
PROBES_MAX = 64  # including those on behalf of others
REMEMBERED_MAX = 1_024  # size limit of the tables of sent probes and of round-trip times

Asker = tuple[bytes, int] | None  # the peer that asked us to probe, and its own probe number; None for our own probes


@dataclass(slots=True)
class Probe:
    target: bytes
    deadline: float
    on_behalf_of: Asker
    helpers: tuple[bytes, ...] | None = None  # peers asked to probe the target for us; None before that


class Probes(dict[int, Probe]):
    """The probes in flight, by number. The caller of `begin` must enforce PROBES_MAX."""

    def __init__(self) -> None:
        super().__init__()
        self._number = 0
        self._sent_probes: dict[int, tuple[bytes, float]] = {}  # number -> target and time sent, also after the timeout
        self._round_trips_s: dict[bytes, tuple[float, ...]] = {}  # the last few, by peer
        self._shortest_s = 0.0  # shortest of all known round trips

    def begin(self, target: bytes, now: float, on_behalf_of: Asker, is_member: bool = True) -> int:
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
            put_newest(self._sent_probes, self._number, (target, now), REMEMBERED_MAX)
        return self._number

    def timeout_s(self, target: bytes) -> float:
        """Return the timeout for a probe of `target`.

        With fewer than two measurements, the quickest peer's round trip is used: our own connection delays all answers.
        """
        round_trips_s = self._round_trips_s.get(target, ())
        typical_s = median_low(round_trips_s) if len(round_trips_s) > 1 else self._shortest_s
        return max(PROBE_TIMEOUT_S, TIMEOUT_ROUND_TRIPS * typical_s)

    def measure(self, peer: bytes, number: int, now: float) -> None:
        """Record the round trip of probe `number`, which `peer` has answered, perhaps long after the timeout."""
        target, sent_at = self._sent_probes.get(number, (b"", now))
        if target != peer:
            return
        del self._sent_probes[number]
        earlier_s = self._round_trips_s.get(peer, ())[1 - ROUND_TRIPS :]
        put_newest(self._round_trips_s, peer, (*earlier_s, min(now - sent_at, ROUND_TRIP_MAX_S)), REMEMBERED_MAX)
        self._shortest_s = min(map(min, self._round_trips_s.values()))

    def forget(self, target: bytes) -> None:
        """Drop the probes of `target`."""
        for number in [number for number, probe in self.items() if probe.target == target]:
            del self[number]

    def extend_deadlines(self, late_s: float) -> None:
        """Extend all deadlines by `late_s`, for which this process was stopped."""
        for probe in self.values():
            probe.deadline += late_s

    def overdue(self, now: float) -> list[tuple[int, Probe]]:
        return [(number, probe) for number, probe in self.items() if probe.deadline <= now]

    def next_deadline(self) -> float:
        return min([probe.deadline for probe in self.values()]) if self else math.inf
