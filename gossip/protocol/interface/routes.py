"""The ways in which a link can run, and the form of an address that leads through a meeting point.

A node that waits at a meeting point advertises that as one of its addresses: the point's HOST:PORT, with SUFFIX after
the host. So it travels wherever addresses do, in tickets, member lists and run folders, and `Dial` takes it like any
other. A version that knows no meeting points finds no such host (RFC 6761, section 6.4), and tries the next address.
"""

from __future__ import annotations

import enum

SUFFIX = ".meet.invalid"
_IPV6 = ".ipv6"  # after an IPv6 host, whose colons are written as hyphens: a host name has none


class Route(enum.StrEnum):
    """How a link was opened."""

    DIALED = "dialed"  # one end has connected to a port at which the other listens
    PUNCHED = "punched"  # directly, by TCP simultaneous open
    RELAYED = "relayed"  # a meeting point copies its bytes


def through(point: str) -> str:
    """The address of a node that waits at the meeting point HOST:PORT."""
    host, _, port = point.rpartition(":")
    if host.startswith("["):
        host = f"x{host.strip('[]').replace(':', '-')}x{_IPV6}"  # a label neither begins nor ends with a hyphen
    return f"{host}{SUFFIX}:{port}"


def meeting_point_of(address: str) -> str:
    """HOST:PORT of the meeting point that one address leads through; "" for an ordinary address."""
    name, _, port = address.rpartition(":")
    if not name.endswith(SUFFIX):
        return ""
    host = name.removesuffix(SUFFIX)
    if host.endswith(f"x{_IPV6}") and host.startswith("x"):
        host = f"[{host.removesuffix(_IPV6)[1:-1].replace('-', ':')}]"
    return f"{host}:{port}"


def meeting_points_in(addresses: str) -> list[str]:
    """The meeting points that comma-separated addresses lead through, each once."""
    return list(dict.fromkeys(filter(None, map(meeting_point_of, addresses.split(",")))))


def direct_in(addresses: str) -> list[str]:
    """Those of the comma-separated addresses that lead through no meeting point."""
    return [address for address in addresses.split(",") if address and not meeting_point_of(address)]


def described(addresses: str) -> str:
    """Comma-separated addresses for a person, who has typed a meeting point as HOST:PORT."""
    return ",".join(
        f"meeting point {point}" if (point := meeting_point_of(address)) else address
        for address in addresses.split(",")
    )
