"""Classifies addresses (local, private or public), and decides which ones a peer may ask us to connect to."""

import ipaddress
from functools import lru_cache

Ip = ipaddress.IPv4Address | ipaddress.IPv6Address
Scope = tuple[bool, bool, str]  # (is IPv6, is local, name of the private range or "")
_LANS = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))
# Other ranges that are not routed on the internet: carrier-grade NAT and Tailscale (RFC 6598), 464XLAT (RFC 7335),
# proxies' tunnels (RFC 2544), and the reserved and site-local ranges, which some sites use.
_OTHER_PRIVATE = tuple(
    map(ipaddress.ip_network, ("100.64.0.0/10", "192.0.0.0/24", "198.18.0.0/15", "240.0.0.0/4", "fec0::/10"))
)
_BROADCAST = ipaddress.ip_address("255.255.255.255")


@lru_cache(maxsize=4_096)
def parse_ip_address(address: str) -> Ip | None:
    """Return the IP address in HOST:PORT, or None if HOST is a name."""
    try:
        ip = ipaddress.ip_address(_host(address))
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip


def is_ip_and_port(address: str) -> bool:
    """Return whether `address` is exactly IP:PORT. An IPv6 address must be in brackets and name no interface."""
    host, _, port = address.rpartition(":")
    if parse_ip_address(address) is None or not (port.isascii() and port.isdigit() and 0 < int(port) < 2**16):
        return False
    return host.lower() == (f"[{_host(address)}]" if ":" in host else _host(address))


def is_local(address: str) -> bool:
    """Return whether HOST:PORT is loopback, link-local or unspecified. Of host names, only localhost counts."""
    ip = parse_ip_address(address)
    if ip is None:
        return _host(address) == "localhost" or _host(address).endswith(".localhost")
    return ip.is_loopback or ip.is_link_local or ip.is_unspecified


def is_forbidden(address: str, own_addresses: str) -> bool:
    """Return whether we must refuse a peer's request to connect to `address`.

    A local address leads back to this machine or its network. It is allowed only if we have such an address ourselves.

    Args:
        address: The requested HOST:PORT.
        own_addresses: This node's addresses, comma-separated.
    """
    ip = parse_ip_address(address)
    if ip is not None and (ip.is_multicast or ip == _BROADCAST):
        return True
    return is_local(address) and not any(map(is_local, own_addresses.split(",")))


def is_private(address: str) -> bool:
    """Return whether HOST:PORT is valid only within one LAN, site, provider or VPN."""
    return bool(_private_range(address))


def network_scope(address: str) -> Scope:
    """Return the network scope of a numeric address. Two addresses with the same scope may reach each other."""
    return isinstance(parse_ip_address(address), ipaddress.IPv6Address), is_local(address), _private_range(address)


@lru_cache(maxsize=4_096)
def _private_range(address: str) -> str:
    ip = parse_ip_address(address)
    if ip is None:
        return ""
    if any(ip in lan for lan in _LANS):
        return "LAN"
    return next((str(network) for network in _OTHER_PRIVATE if ip in network), "")


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]").partition("%")[0].rstrip(".").lower()
