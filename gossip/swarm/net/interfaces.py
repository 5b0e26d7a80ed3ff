"""Finds the addresses at which peers may reach this machine. A node advertises them unless --advertise is set.

Whether they can be reached from outside is not known here; protocol/connections/reachability.py tests it.
"""

import ipaddress
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import psutil

from gossip.platforms.network import HOST_ONLY_INTERFACES, TUNNEL_INTERFACES, ipv6_flags
from gossip.swarm.net.tcp import IPAddress, host_text, parse_ip, source_address

# IP addresses from the ranges reserved for documentation, used to look up the default route. Nothing is sent to them.
_ROUTE_PROBES = {4: (socket.AF_INET, "192.0.2.1"), 6: (socket.AF_INET6, "2001:db8::1")}
# Name prefixes of point-to-point interfaces that are not VPNs: mobile networks, 464XLAT and OpenVZ.
_PROVIDER_INTERFACES = ("ww", "rmnet", "clat", "v4-", "venet")
_WSL_NAME_SERVER = "10.255.255.254"  # WSL assigns this address to the loopback interface; peers cannot reach it
# Linux's IPv6 address flags (IFA_F_*).
_TEMPORARY = 0x01
_DUPLICATE = 0x08
_DEPRECATED = 0x20


def reachable_hosts(host: str) -> list[str]:
    """Return `[host]`, or this machine's addresses if `host` is a wildcard. IPv6 addresses are in brackets.

    Global addresses come first, because any peer can use them, whereas a private address costs each peer outside the
    local network a failed attempt. The wildcard "::" includes IPv4. Loopback is returned only if there is no other
    address. If a VPN is in use, global addresses outside it are left out.
    """
    bind_ip = parse_ip(host)
    if not bind_ip.is_unspecified:
        return [host_text(bind_ip)]
    versions = (4,) if bind_ip.version == 4 else (4, 6)
    sources = [source_address(*_ROUTE_PROBES[version]) for version in versions]
    hidden_addresses = hidden_by_vpn()
    candidates = [
        (name, address)
        for name, address in _addresses()
        if address.version in versions and address not in hidden_addresses
    ]
    return [host_text(address) for address in rank_addresses(candidates, sources, ipv6_flags())] or ["127.0.0.1"]


def outgoing_address() -> str:
    """Return this machine's source address for internet traffic, preferably IPv4; "" if it is offline."""
    return source_address(*_ROUTE_PROBES[4]) or source_address(*_ROUTE_PROBES[6])


def vpn_interface() -> str:
    """Return the VPN through which this machine reaches the internet, or "".

    This asks the kernel which route a packet would take. Reading the default route is not enough, since OpenVPN and
    WireGuard override it without removing it.
    """
    candidates = _addresses()
    source = outgoing_address()
    name = next((name for name, address in candidates if str(address) == source), "")
    # A VPN needs a second interface to run over, so a machine's only interface is not a VPN.
    if not name or all(other == name for other, _ in candidates):
        return ""
    if name.startswith(_PROVIDER_INTERFACES) or (name.startswith("ppp") and parse_ip(source).is_global):
        return ""
    state = psutil.net_if_stats().get(name)
    return name if TUNNEL_INTERFACES.search(name) or (state and "pointopoint" in state.flags) else ""


def hidden_by_vpn() -> list[IPAddress]:
    """Return the global addresses outside the VPN, if one is in use. They would reveal this machine's location."""
    vpn = vpn_interface()
    return [address for name, address in _addresses() if name != vpn and address.is_global] if vpn else []


def rank_addresses(
    candidates: Iterable[tuple[str, IPAddress]], sources: Sequence[str], flags: Mapping[IPAddress, int] | None = None
) -> list[IPAddress]:
    """Select the addresses to advertise, best first: one per interface, IP version and scope.

    A stable address comes before a temporary one, which lasts for days at most (RFC 8981).

    Args:
        candidates: (interface, address) pairs.
        sources: The source addresses of outgoing packets. Candidates with the same address or /64 are preferred.
        flags: The kernel's flags of each IPv6 address.
    """
    prefixes = [parse_ip(source).packed[:8] for source in sources if source]  # an IPv6 /64, or a whole IPv4 address

    def rank(candidate: tuple[str, IPAddress]) -> tuple[object, ...]:
        name, ip = candidate
        penalty_flags = (flags or {}).get(ip, 0) & (_TEMPORARY | _DUPLICATE | _DEPRECATED)
        return not ip.is_global, ip.packed[:8] not in prefixes, penalty_flags, str(ip) not in sources, ip.version, name

    ranked = sorted(candidates, key=rank)
    best: dict[tuple[str, int, bool], IPAddress] = {}
    for name, address in ranked:
        best.setdefault((name, address.version, address.is_global), address)
    return list(best.values())


def link_local_interfaces() -> list[int]:
    """Return the index numbers of the interfaces through which other machines may have link-local addresses."""
    names = [name for name, entries in psutil.net_if_addrs().items() if any(map(_is_link_local, entries))]
    names = [name for name in names if not name.startswith(HOST_ONLY_INTERFACES)] or names
    return [index for index, name in socket.if_nameindex() if name in names]


def _is_link_local(entry: Any) -> bool:
    return entry.family == socket.AF_INET6 and ipaddress.ip_address(entry.address).is_link_local


def _addresses() -> list[tuple[str, IPAddress]]:
    """Return (interface, address) of each address that other machines may be able to reach."""
    is_up = {name: state.isup for name, state in psutil.net_if_stats().items()}
    candidates = []
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family not in (socket.AF_INET, socket.AF_INET6) or not is_up.get(name, True):
                continue
            address = parse_ip(entry.address)
            if not (address.is_loopback or address.is_link_local or address.is_unspecified or address.is_multicast):
                candidates.append((name, address))
    return [
        candidate
        for candidate in candidates
        if not candidate[0].startswith(HOST_ONLY_INTERFACES) and candidate != ("lo", parse_ip(_WSL_NAME_SERVER))
    ] or candidates
