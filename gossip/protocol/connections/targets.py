"""What can be told from an address alone: whether we may connect to it at a peer's word, and who else can reach it."""

from __future__ import annotations

import ipaddress
from functools import lru_cache

Ip = ipaddress.IPv4Address | ipaddress.IPv6Address
Scope = tuple[bool, bool, str]
_LANS = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))
# Not routed on the internet either, but no home's network: carrier-grade NAT and Tailscale (RFC 6598), 464XLAT
# (RFC 7335), proxies' tunnels (RFC 2544), and the reserved and site-local ranges, which some sites use.
_OTHER_PRIVATE = tuple(
    map(ipaddress.ip_network, ("100.64.0.0/10", "192.0.0.0/24", "198.18.0.0/15", "240.0.0.0/4", "fec0::/10"))
)
_BROADCAST = ipaddress.ip_address("255.255.255.255")


@lru_cache(maxsize=4_096)
def ip_of(address: str) -> Ip | None:
    """The IP address in HOST:PORT; None for a host name."""
    try:
        ip = ipaddress.ip_address(_host(address))
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip


def is_numeric(address: str) -> bool:
    """Is it exactly IP:PORT, with an IPv6 address in brackets and without an interface?"""
    host, _, port = address.rpartition(":")
    if ip_of(address) is None or not (port.isascii() and port.isdigit() and 0 < int(port) < 2**16):
        return False
    return host.lower() == (f"[{_host(address)}]" if ":" in host else _host(address))


def is_local(address: str) -> bool:
    """Is HOST:PORT loopback, link-local or unspecified? Names other than localhost are looked up elsewhere."""
    ip = ip_of(address)
    if ip is None:
        return _host(address) == "localhost" or _host(address).endswith(".localhost")
    return ip.is_loopback or ip.is_link_local or ip.is_unspecified


def is_forbidden(address: str, own: str) -> bool:
    """Must we refuse to connect to `address` when a peer asks? own: our addresses, with commas between.

    A local address leads back to this machine or its network. It is allowed only if we have such an address ourselves.
    """
    ip = ip_of(address)
    if ip is not None and (ip.is_multicast or ip == _BROADCAST):
        return True
    return is_local(address) and not any(map(is_local, own.split(",")))


def is_private(address: str) -> bool:
    """Is HOST:PORT valid only within one home, site, provider or VPN?"""
    return bool(_private_range(address))


def scope_of(address: str) -> Scope:
    """Equal for two numeric addresses that may reach each other: of one IP version, and local or private alike."""
    return isinstance(ip_of(address), ipaddress.IPv6Address), is_local(address), _private_range(address)


@lru_cache(maxsize=4_096)
def _private_range(address: str) -> str:
    if (ip := ip_of(address)) is None:
        return ""
    return "LAN" if any(ip in lan for lan in _LANS) else next((str(each) for each in _OTHER_PRIVATE if ip in each), "")


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]").partition("%")[0].rstrip(".").lower()
