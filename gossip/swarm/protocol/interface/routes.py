"""Kinds of links, and the address format for nodes that are reached through a meeting point.

A node that is registered at a meeting point advertises a special address: the meeting point's HOST:PORT, with
MEETING_POINT_SUFFIX appended to the host. This looks like an ordinary address, so it can be stored, gossiped and dialed
like any other address. No name server resolves a host that ends in ".invalid" (RFC 6761, section 6.4), so it cannot be
mistaken for a real one.
"""

import enum

MEETING_POINT_SUFFIX = ".meet.invalid"
_IPV6_SUFFIX = ".ipv6"  # marks an IPv6 host, written with hyphens because host names cannot contain colons


class Route(enum.StrEnum):
    """How a link was opened."""

    DIALED = "dialed"  # one node connected to the other node's listening port
    PUNCHED = "punched"  # a direct connection through NAT, by TCP hole punching
    RELAYED = "relayed"  # a meeting point relays the traffic


def meeting_point_address(point: str) -> str:
    """Return the address of a node that is registered at the meeting point HOST:PORT."""
    host, _, port = point.rpartition(":")
    if host.startswith("["):
        # Pad with "x", because a DNS label must not start or end with a hyphen.
        host = f"x{host.strip('[]').replace(':', '-')}x{_IPV6_SUFFIX}"
    return f"{host}{MEETING_POINT_SUFFIX}:{port}"


def parse_meeting_point(address: str) -> str:
    """Return HOST:PORT of the meeting point in `address`, or "" for an ordinary address."""
    name, _, port = address.rpartition(":")
    if not name.endswith(MEETING_POINT_SUFFIX):
        return ""
    host = name.removesuffix(MEETING_POINT_SUFFIX)
    if host.endswith(f"x{_IPV6_SUFFIX}") and host.startswith("x"):
        host = f"[{host.removesuffix(_IPV6_SUFFIX)[1:-1].replace('-', ':')}]"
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
