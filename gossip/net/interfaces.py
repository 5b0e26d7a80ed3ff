"""The addresses at which others may reach this machine: what a node advertises without --advertise.

Whether they can be reached from outside is not known here; protocol/connections/reachability.py tests it.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence
from typing import Any

import psutil

from gossip.net.tcp import source_address

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

# Interfaces to containers and virtual machines on this machine. Every such machine has the same addresses there.
_INWARD = ("docker", "br-", "virbr", "lxc", "cni", "veth")
# Reserved for documentation. Only the route to them is looked up; nothing is sent.
_FAR_AWAY = {4: (socket.AF_INET, "192.0.2.1"), 6: (socket.AF_INET6, "2001:db8::1")}


def reachable_hosts(host: str) -> list[str]:
    """`host`, or for a wildcard this machine's own addresses, best first. IPv6 in brackets.

    Global addresses come first, as everybody can use them. A private one costs each peer outside the local network a
    failed attempt. "::" listens on IPv4 too. Loopback is returned only where there is nothing else.
    """
    listened = _ip(host.strip("[]"))
    if not listened.is_unspecified:
        return [_text(listened)]
    versions = (4,) if listened.version == 4 else (4, 6)
    sources = [source_address(*_FAR_AWAY[version]) for version in versions]
    found = [(name, address) for name, address in _addresses() if address.version in versions]
    return [_text(address) for address in best_first(found, sources)] or ["127.0.0.1"]


def best_first(found: Iterable[tuple[str, IPAddress]], sources: Sequence[str]) -> list[IPAddress]:
    """The addresses worth advertising, of (interface, address) pairs. sources: those in outgoing packets, preferred.

    One per interface, IP version and scope, since a machine may have many temporary IPv6 addresses.
    """
    ranked = sorted(found, key=lambda one: (not one[1].is_global, str(one[1]) not in sources, one[1].version, one[0]))
    best: dict[tuple[str, int, bool], IPAddress] = {}
    for name, address in ranked:
        best.setdefault((name, address.version, address.is_global), address)
    return list(best.values())


def link_local_interfaces() -> list[int]:
    """The index numbers of the interfaces through which other machines may have link-local addresses."""
    names = [name for name, entries in psutil.net_if_addrs().items() if any(map(_is_link_local, entries))]
    names = [name for name in names if not name.startswith(_INWARD)] or names
    return [index for index, name in socket.if_nameindex() if name in names]


def _is_link_local(entry: Any) -> bool:
    return entry.family == socket.AF_INET6 and ipaddress.ip_address(entry.address).is_link_local


def _addresses() -> list[tuple[str, IPAddress]]:
    """(interface, address) of each address that other machines may be able to reach."""
    is_up = {name: state.isup for name, state in psutil.net_if_stats().items()}
    found = []
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family not in (socket.AF_INET, socket.AF_INET6) or not is_up.get(name, True):
                continue
            address = _ip(entry.address.partition("%")[0])
            if not (address.is_loopback or address.is_link_local or address.is_unspecified or address.is_multicast):
                found.append((name, address))
    return [one for one in found if not one[0].startswith(_INWARD)] or found


def _ip(text: str) -> IPAddress:
    """IPv4 addresses written as IPv6 become IPv4 again: libzmq reports 127.0.0.1 as ::ffff:127.0.0.1."""
    address = ipaddress.ip_address(text)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


def _text(address: IPAddress) -> str:
    """IPv6 in brackets, without the interface of a link-local one: its name is valid on this machine only."""
    return str(address) if address.version == 4 else f"[{str(address).partition('%')[0]}]"
