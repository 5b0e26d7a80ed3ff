"""Rate-limits peers that waste this machine's CPU time with useless messages or new connections.

The estimated CPU cost of each dropped, refused or unreadable message is charged to the sender's public key and to its
IP address. A key that exceeds its budget is disconnected and blocked, for a time that doubles with each offence. An
address that exceeds its budget cannot open new connections (links) for some seconds. Its existing links stay open,
since other peers may share the address.

This module does no I/O.
"""

import ipaddress
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass

from gossip.swarm.net.tcp import parse_ip
from gossip.swarm.protocol.interface.wire_events import PeerCutOff

# Estimated CPU seconds to read and report a message, to read each of its frames, and to decrypt each byte.
MESSAGE_COST_S = 100e-6
FRAME_COST_S = 2e-6
BYTE_COST_S = 3e-9
LINK_COST_S = 2e-3  # CPU seconds to accept a connection and answer its first message
# A key's budget in CPU seconds: the burst size, and the refill per second. In a healthy swarm of up to 40 nodes, a key
# uses about 0.01 s at most. The burst must also cover honest messages that are still in flight when we close a link: up
# to 32 messages of 1 MiB, which cost 0.1 s.
KEY_BURST_S = 0.25
KEY_REFILL_RATE = 0.01
# Charged to a key for each new link. This allows a burst of 50 links, then two per second. Healthy peers open two links
# per minute.
KEY_LINK_COST_S = 5e-3
# An address's budget, which allows a burst of 250 links, then five per second. A hundred nodes that start together
# behind one address open about a hundred links to the node that they join, within the first minute. Unlike a key, an
# address is not blocked for longer after each offence. Otherwise hundreds of nodes behind one address would take
# minutes to join.
ADDRESS_BURST_S = 0.5
ADDRESS_REFILL_RATE = 0.01
BLOCKED_KEY_COST_S = 5e-3  # charged to an address for each connection with a blocked key
ADDRESS_BLOCK_S = 10.0  # how long an address that exceeds its budget cannot open links
# How long a key is blocked. The duration doubles with each offence, up to the maximum.
KEY_BLOCK_FIRST_S = 60.0
KEY_BLOCK_MAX_S = 3600.0
TABLE_ENTRIES_MAX = 4_096  # max. entries in each table of keys or addresses


class _LeakyBuckets:
    """Tracks the CPU seconds charged to each sender. Each bucket drains by `drain_rate` seconds per second."""

    def __init__(self, seconds_max: float, drain_rate: float) -> None:
        self._seconds_max = seconds_max
        self._drain_rate = drain_rate
        self._levels: dict[Hashable, tuple[float, float]] = {}  # (level in CPU seconds, time of the last update)

    def add(self, sender: Hashable, seconds: float, now: float) -> None:
        """Charge a sender. The level is capped at twice the limit, which bounds the time to recover."""
        level = min(2 * self._seconds_max, self._level(sender, now) + seconds)
        self._levels.pop(sender, None)
        self._levels[sender] = level, now
        _forget_oldest(self._levels)

    def is_over_limit(self, sender: Hashable, now: float) -> bool:
        return self._level(sender, now) > self._seconds_max

    def _level(self, sender: Hashable, now: float) -> float:
        seconds, updated_at = self._levels.get(sender, (0.0, now))
        return max(0.0, seconds - (now - updated_at) * self._drain_rate)


@dataclass(slots=True)
class _Charges:
    """The CPU time and links charged to a peer since the last check, and the most expensive cause."""

    seconds: float = 0.0
    links: int = 0
    cause: str = "too many new links"
    _largest_charge_s: float = 0.0

    def add(self, seconds: float, cause: str) -> None:
        self.seconds += seconds
        if seconds > self._largest_charge_s:
            self._largest_charge_s = seconds
            self.cause = cause


@dataclass(slots=True)
class _KeyBlock:
    until: float
    seconds: float  # the duration of the key's latest block


class FloodGuard:
    """Tracks the CPU time that each key and address wastes, and blocks those that exceed their budget."""

    def __init__(self) -> None:
        self._key_buckets = _LeakyBuckets(KEY_BURST_S, KEY_REFILL_RATE)
        self._address_buckets = _LeakyBuckets(ADDRESS_BURST_S, ADDRESS_REFILL_RATE)
        self._charges: defaultdict[bytes, _Charges] = defaultdict(_Charges)  # by key, since the last `peers_to_cut_off`
        self._network_by_key: dict[bytes, str] = {}  # the source address of each key's latest link
        self._key_blocks: dict[bytes, _KeyBlock] = {}
        self._blocked_until: dict[str, float] = {}  # the time at which each address is unblocked

    def allows_link(self, host: str, now: float) -> bool:
        """Charge the IP address `host` for a new connection. Return False if the connection must be closed at once."""
        network = rate_limit_network(host)
        if self._address_buckets.is_over_limit(network, now):
            self._blocked_until[network] = now + ADDRESS_BLOCK_S
            _forget_oldest(self._blocked_until)
            return False
        self._address_buckets.add(network, LINK_COST_S, now)
        return True

    def blocked_networks(self, now: float) -> list[str]:
        """Return the addresses that may not open new links now, in the format of `rate_limit_network`."""
        self._blocked_until = {network: until for network, until in self._blocked_until.items() if now < until}
        return list(self._blocked_until)

    def on_discarded_message(self, peer: bytes, code: str, wire_bytes: int, frame_count: int = 1) -> None:
        """Charge `peer` for a message that was discarded for the reason `code`."""
        self._charges[peer].add(
            MESSAGE_COST_S + frame_count * FRAME_COST_S + wire_bytes * BYTE_COST_S, f"useless messages ({code})"
        )

    def on_backlog_overflow(self, peer: bytes) -> None:
        """Charge `peer` for filling memory with an unfinished message or unread data. One offence blocks it."""
        self._charges[peer].add(2 * KEY_BURST_S, "a message without an end")

    def peers_to_cut_off(self, now: float) -> list[PeerCutOff]:
        """Apply the charges since the last call, and return the peers to disconnect."""
        cut_off_events = []
        for peer, charges in self._charges.items():
            if peer in self._network_by_key:
                self._address_buckets.add(self._network_by_key[peer], charges.seconds, now)
            self._key_buckets.add(peer, charges.seconds + charges.links * KEY_LINK_COST_S, now)
            if self._key_buckets.is_over_limit(peer, now) and not self.blocked_seconds_left(peer, now):
                cut_off_events.append(
                    PeerCutOff(peer, f"it floods this node: {charges.cause}", self._block_key(peer, now))
                )
        self._charges.clear()
        return cut_off_events

    def allows_key(self, peer: bytes, host: str, now: float) -> bool:
        """Record a connection from the IP address `host`, authenticated as `peer`.

        Return False if the key is blocked.
        """
        network = rate_limit_network(host)
        if self.blocked_seconds_left(peer, now):
            self._address_buckets.add(network, BLOCKED_KEY_COST_S, now)
            return False
        self._network_by_key.pop(peer, None)
        self._network_by_key[peer] = network
        _forget_oldest(self._network_by_key)
        self._charges[peer].links += 1
        return True

    def blocked_seconds_left(self, peer: bytes, now: float) -> float:
        """Return the seconds for which this key remains blocked; 0 if it is not blocked."""
        block = self._key_blocks.get(peer)
        return max(0.0, block.until - now) if block is not None else 0.0

    def _block_key(self, peer: bytes, now: float) -> float:
        previous = self._key_blocks.pop(peer, None)
        is_repeat_offence = previous is not None and now < previous.until + KEY_BLOCK_MAX_S
        seconds = min(KEY_BLOCK_MAX_S, 2 * previous.seconds) if previous and is_repeat_offence else KEY_BLOCK_FIRST_S
        self._key_blocks[peer] = _KeyBlock(now + seconds, seconds)
        _forget_oldest(self._key_blocks)
        return seconds


def rate_limit_network(host: str) -> str:
    """Return the unit of rate limiting for `host`: its IPv4 address, or its IPv6 /64, which one machine may own."""
    try:
        address = parse_ip(host)
    except ValueError:
        return host
    return str(address if address.version == 4 else ipaddress.ip_network((address, 64), strict=False))


def _forget_oldest(table: dict) -> None:
    if len(table) > TABLE_ENTRIES_MAX:
        del table[next(iter(table))]
