"""Rate-limits peers that waste this machine's CPU time with useless messages or new connections.

The estimated CPU cost of each dropped, refused or unreadable message is charged to the sender's key and IP address. A
key that exceeds its budget is disconnected and blocked, for a time that doubles with each repetition. An address that
exceeds its budget cannot open new links for some seconds. Its open links stay, since other keys may share the address.

This module does no I/O.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass

from gossip.net.tcp import parse_ip
from gossip.protocol.interface.wire_events import PeerCutOff

# Estimated CPU seconds to read and report a message, to read each of its frames, and to decrypt each byte.
MESSAGE_S, PART_S, BYTE_S = 100e-6, 2e-6, 3e-9
LINK_S = 2e-3  # CPU seconds to accept a connection and answer its first message
# A key's budget in CPU seconds: the burst, and the refill per second. In simulated healthy swarms of up to 40 nodes, no
# key used more than 0.011 s. After we hang up, up to 32 exchanges of 1 MiB may still arrive, which cost 0.1 s.
KEY_S_MAX, KEY_SHARE = 0.25, 0.01
# Charged to a key for each new link. Allows 50 at once, then two a second; healthy peers open two a minute.
KEY_LINK_S = 5e-3
# An address's budget, which allows 250 links at once, then five a second. A hundred nodes that start together behind
# one address open about a hundred links to the node that they join, within the first minute. Blocks of addresses do not
# grow with repetition: when they did, 500 nodes took seven minutes to join.
ADDRESS_S_MAX, ADDRESS_SHARE = 0.5, 0.01
REFUSED_S = 5e-3  # charged to an address for each connection with a blocked key
CLOSED_S = 10.0  # how long an address that exceeds its budget cannot open links
REFUSED_FIRST_S, REFUSED_MAX_S = 60.0, 3600.0  # how long a key is refused: doubles each time, up to the maximum
REMEMBERED_MAX = 4_096  # most entries in each table of keys or addresses


class _Debts:
    """Tracks the CPU seconds charged to each sender. Each bucket drains by `share` seconds per second."""

    def __init__(self, seconds_max: float, share: float) -> None:
        self._seconds_max, self._share = seconds_max, share
        self._owed: dict[Hashable, tuple[float, float]] = {}  # (seconds, when)

    def add(self, debtor: Hashable, seconds: float, now: float) -> None:
        """Charge a sender. The level is capped at twice the limit, which bounds the time to recover."""
        owed = min(2 * self._seconds_max, self._owes(debtor, now) + seconds)
        self._owed.pop(debtor, None)
        self._owed[debtor] = owed, now
        _forget_oldest(self._owed)

    def is_over(self, debtor: Hashable, now: float) -> bool:
        return self._owes(debtor, now) > self._seconds_max

    def _owes(self, debtor: Hashable, now: float) -> float:
        seconds, since = self._owed.get(debtor, (0.0, now))
        return max(0.0, seconds - (now - since) * self._share)


@dataclass(slots=True)
class _Bill:
    """The CPU time and links charged to a peer since the last check, and the most expensive cause."""

    seconds: float = 0.0
    links: int = 0
    what: str = "one new link after the other"
    _largest_s: float = 0.0

    def add(self, seconds: float, what: str) -> None:
        self.seconds += seconds
        if seconds > self._largest_s:
            self._largest_s, self.what = seconds, what


@dataclass(slots=True)
class _Refused:
    until: float
    seconds: float  # how long it was refused the last time


class FloodGuard:
    """Tracks the CPU time that each key and address wastes, and blocks those that exceed their budget."""

    def __init__(self) -> None:
        self._keys = _Debts(KEY_S_MAX, KEY_SHARE)
        self._addresses = _Debts(ADDRESS_S_MAX, ADDRESS_SHARE)
        self._bills: defaultdict[bytes, _Bill] = defaultdict(_Bill)  # by key, since the last `judge`
        self._network_of: dict[bytes, str] = {}  # by key: where its last link came from
        self._refused: dict[bytes, _Refused] = {}
        self._closed: dict[str, float] = {}  # until when each address gets no new links

    def allows_link(self, host: str, now: float) -> bool:
        """Charge the IP address `host` for a new connection. Return False if the connection must be closed at once."""
        network = network_of(host)
        if self._addresses.is_over(network, now):
            self._closed[network] = now + CLOSED_S
            _forget_oldest(self._closed)
            return False
        self._addresses.add(network, LINK_S, now)
        return True

    def closed(self, now: float) -> list[str]:
        """Return the addresses that may not open new links now, in the format of `network_of`."""
        self._closed = {network: until for network, until in self._closed.items() if now < until}
        return list(self._closed)

    def on_useless(self, peer: bytes, code: str, wire_bytes: int, parts: int = 1) -> None:
        """Charge `peer` for a message that was discarded for the reason `code`."""
        self._bills[peer].add(MESSAGE_S + parts * PART_S + wire_bytes * BYTE_S, f"useless messages ({code})")

    def on_endless(self, peer: bytes) -> None:
        """Charge `peer` for filling memory with an unfinished message or unread data. One offence blocks it."""
        self._bills[peer].add(2 * KEY_S_MAX, "a message without an end")

    def judge(self, now: float) -> list[PeerCutOff]:
        """Apply the charges since the last call, and return the peers to disconnect."""
        verdicts = []
        for peer, bill in self._bills.items():
            if peer in self._network_of:
                self._addresses.add(self._network_of[peer], bill.seconds, now)
            self._keys.add(peer, bill.seconds + bill.links * KEY_LINK_S, now)
            if self._keys.is_over(peer, now) and not self.refused_for(peer, now):
                verdicts.append(PeerCutOff(peer, f"it floods this node: {bill.what}", self._refuse(peer, now)))
        self._bills.clear()
        return verdicts

    def may_enter(self, peer: bytes, host: str, now: float) -> bool:
        """Record a connection from the IP address `host`, authenticated as `peer`.

        Return False if the key is blocked.
        """
        network = network_of(host)
        if self.refused_for(peer, now):
            self._addresses.add(network, REFUSED_S, now)
            return False
        self._network_of.pop(peer, None)
        self._network_of[peer] = network
        _forget_oldest(self._network_of)
        self._bills[peer].links += 1
        return True

    def refused_for(self, peer: bytes, now: float) -> float:
        """Return the seconds for which this key remains blocked; 0 if it is not blocked."""
        refused = self._refused.get(peer)
        return max(0.0, refused.until - now) if refused is not None else 0.0

    def _refuse(self, peer: bytes, now: float) -> float:
        before = self._refused.pop(peer, None)
        is_repeated = before is not None and now < before.until + REFUSED_MAX_S
        seconds = min(REFUSED_MAX_S, 2 * before.seconds) if before and is_repeated else REFUSED_FIRST_S
        self._refused[peer] = _Refused(now + seconds, seconds)
        _forget_oldest(self._refused)
        return seconds


def network_of(host: str) -> str:
    """Return the unit of rate limiting for `host`: its IPv4 address, or its IPv6 /64, which one machine may own."""
    try:
        address = parse_ip(host)
    except ValueError:
        return host
    return str(address if address.version == 4 else ipaddress.ip_network((address, 64), strict=False))


def _forget_oldest(table: dict) -> None:
    if len(table) > REMEMBERED_MAX:
        del table[next(iter(table))]
