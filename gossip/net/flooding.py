"""Limits the time that others can waste on this machine, by messages that lead to nothing and by new links.

Whatever is dropped, refused or unreadable is charged with the CPU time that it costs, to the sender's key and to its
address. A key that has wasted more than healthy peers ever do is cut off, and refused for a time that doubles with each
repetition. An address that has wasted too much gets no new links for some seconds. Those that are open stay, since
other keys may share the address.

Knows keys, addresses and seconds, no sockets.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass

from gossip.net.tcp import parse_ip
from gossip.protocol.interface.wire_events import PeerCutOff

# CPU time that useless data cost: reading and reporting a message, each of its parts, and decryption by the byte.
MESSAGE_S, PART_S, BYTE_S = 100e-6, 2e-6, 3e-9
LINK_S = 2e-3  # and a new connection, with the answer to its first message
# What a key may waste at once, and then per second. In simulated healthy swarms of up to 40 nodes, none owed more than
# 0.011 s. After we hang up, up to 32 exchanges of 1 MiB may still arrive: 0.1 s.
KEY_S_MAX, KEY_SHARE = 0.25, 0.01
KEY_LINK_S = 5e-3  # a new link, to its key: 50 at once, then two a second. Healthy peers open two a minute.
# The same for an address: 250 links at once, then five a second. A hundred nodes that start together behind one address
# open about a hundred links to the node that they join, within the first minute. To close an
# address for longer each time was tried: a crowd of 500 then took seven minutes to get in.
ADDRESS_S_MAX, ADDRESS_SHARE = 0.5, 0.01
REFUSED_S = 5e-3  # a connection with a refused key, to its address
CLOSED_S = 10.0  # how long an address gets no new links once it owes too much
REFUSED_FIRST_S, REFUSED_MAX_S = 60.0, 3600.0  # how long a key is refused: doubles each time, up to the maximum
REMEMBERED_MAX = 4_096  # keys, and addresses


class _Debts:
    """Seconds wasted by each debtor. `share` seconds are forgiven per second."""

    def __init__(self, seconds_max: float, share: float) -> None:
        self._seconds_max, self._share = seconds_max, share
        self._owed: dict[Hashable, tuple[float, float]] = {}  # (seconds, when)

    def add(self, debtor: Hashable, seconds: float, now: float) -> None:
        """Charge a debtor. It never owes more than twice what is allowed, so that an end is in sight."""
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
    """What a peer has wasted, and by what in the first place."""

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
    """What every key and address has wasted, and whom to refuse because of it."""

    def __init__(self) -> None:
        self._keys = _Debts(KEY_S_MAX, KEY_SHARE)
        self._addresses = _Debts(ADDRESS_S_MAX, ADDRESS_SHARE)
        self._bills: defaultdict[bytes, _Bill] = defaultdict(_Bill)  # by key, since the last `judge`
        self._network_of: dict[bytes, str] = {}  # by key: where its last link came from
        self._refused: dict[bytes, _Refused] = {}
        self._closed: dict[str, float] = {}  # until when each address gets no new links

    def allows_link(self, host: str, now: float) -> bool:
        """Charge an address, an IP, for a new connection. False: it is to be closed at once."""
        network = network_of(host)
        if self._addresses.is_over(network, now):
            self._closed[network] = now + CLOSED_S
            _forget_oldest(self._closed)
            return False
        self._addresses.add(network, LINK_S, now)
        return True

    def closed(self, now: float) -> list[str]:
        """The addresses, as `network_of` writes them, that get no new links now."""
        self._closed = {network: until for network, until in self._closed.items() if now < until}
        return list(self._closed)

    def on_useless(self, peer: bytes, code: str, wire_bytes: int, parts: int = 1) -> None:
        """A message of `peer` led to nothing. code: why."""
        self._bills[peer].add(MESSAGE_S + parts * PART_S + wire_bytes * BYTE_S, f"useless messages ({code})")

    def on_endless(self, peer: bytes) -> None:
        """`peer` sent a message without an end, or far more than was read, which took much memory: once is enough."""
        self._bills[peer].add(2 * KEY_S_MAX, "a message without an end")

    def judge(self, now: float) -> list[PeerCutOff]:
        """Whom to cut off because of what came since the last call."""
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
        """Count a connection from `host`, an IP address, that has proved the key `peer`. False: that key is refused."""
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
        """For how many more seconds no link with this key is allowed."""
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
    """What counts as one address: an IPv4 address, or the /64 network of an IPv6 address, as one machine may have."""
    try:
        address = parse_ip(host)
    except ValueError:
        return host
    return str(address if address.version == 4 else ipaddress.ip_network((address, 64), strict=False))


def _forget_oldest(table: dict) -> None:
    if len(table) > REMEMBERED_MAX:
        del table[next(iter(table))]
