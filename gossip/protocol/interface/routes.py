"""Kinds of links, and the address format for nodes that are reached through a meeting point (a rendezvous server).

A node that waits at a meeting point advertises that as one of its addresses: the point's HOST:PORT, with SUFFIX after
the host. So it travels wherever addresses do, in tickets, member lists and run folders, and `Dial` takes it like any
other. A version that knows no meeting points finds no such host (RFC 6761, section 6.4), and tries the next address.
"""

from __future__ import annotations

import enum

SUFFIX = ".meet.invalid"
_IPV6 = ".ipv6"  # marks an IPv6 host; its colons are written as hyphens, since host names cannot contain colons


class Route(enum.StrEnum):
    """How a link was opened."""

    DIALED = "dialed"  # one end has connected to a port at which the other listens
    PUNCHED = "punched"  # directly, by TCP simultaneous open
    RELAYED = "relayed"  # a meeting point copies its bytes


def meeting_point_address(point: str) -> str:
    """Return the address of a node that waits at the meeting point HOST:PORT."""
    host, _, port = point.rpartition(":")
    if host.startswith("["):
        host = f"x{host.strip('[]').replace(':', '-')}x{_IPV6}"  # a label neither begins nor ends with a hyphen
    return f"{host}{SUFFIX}:{port}"


def parse_meeting_point(address: str) -> str:
    """Return HOST:PORT of the meeting point in `address`, or "" for an ordinary address."""
    name, _, port = address.rpartition(":")
    if not name.endswith(SUFFIX):
        return ""
    host = name.removesuffix(SUFFIX)
    if host.endswith(f"x{_IPV6}") and host.startswith("x"):
        host = f"[{host.removesuffix(_IPV6)[1:-1].replace('-', ':')}]"
    return f"{host}:{port}"


def meeting_points_in(addresses: str) -> list[str]:
    """Return the distinct meeting points in a comma-separated list of addresses."""
    return list(dict.fromkeys(filter(None, map(parse_meeting_point, addresses.split(",")))))


def direct_addresses_in(addresses: str) -> list[str]:
    """Return the addresses in a comma-separated list that do not use a meeting point."""
    return [address for address in addresses.split(",") if address and not parse_meeting_point(address)]


def describe_addresses(addresses: str) -> str:
    """Format comma-separated addresses for display, with meeting points shown as the user typed them."""
    labels = []
    for address in addresses.split(","):
        point = parse_meeting_point(address)
        labels.append(f"meeting point {point}" if point else address)
    return ",".join(labels)
