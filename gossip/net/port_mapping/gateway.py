"""Finds the router: the next hop of this machine's default IPv4 route, on Linux and macOS. Sends nothing."""

from __future__ import annotations

import re
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from gossip.net.interfaces import outgoing_address, vpn_interface
from gossip.net.port_mapping.interface import MappingError, WrongRouterError
from gossip.net.tcp import source_address
from gossip.net.virtual_networks import virtual_network

_UP_WITH_GATEWAY = 0x3  # RTF_UP | RTF_GATEWAY


class Gateway(NamedTuple):
    """A router's IPv4 address, and where it takes requests."""

    host: str
    pcp_port: int = 5351  # NAT-PMP's too
    ssdp_port: int = 1900
    ssdp_group: str | None = "239.255.255.250"  # None: search by unicast alone


def default_gateway() -> Gateway:
    """Raises MappingError if there is none that may be asked, or if the routing table cannot be read."""
    if obstacle := virtual_network():
        raise WrongRouterError(obstacle)
    try:
        if sys.platform == "linux":
            host = gateway_in_linux_table(Path("/proc/net/route").read_text())
        else:
            command = ["/sbin/route", "-n", "get", "-inet", "default"]
            host = gateway_in_bsd_route(subprocess.run(command, capture_output=True, text=True, timeout=2).stdout)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MappingError(f"this machine's routing table cannot be read ({error})") from error
    if (vpn := vpn_interface()) and not (host and source_address(socket.AF_INET, host) == outgoing_address()):
        raise WrongRouterError(f"this machine uses a VPN ({vpn}), and a port at the router would reveal its address")
    if not host:
        raise MappingError("this machine has no IPv4 route through a router (it is offline, or IPv6 only)")
    return Gateway(host)


def gateway_in_linux_table(table: str) -> str:
    """The default route's gateway in /proc/net/route, or "". Of several, the one with the lowest metric."""
    routes = [
        (int(metric), gateway)
        for _, destination, gateway, flags, _, _, metric, mask, *_ in map(str.split, table.splitlines()[1:])
        if destination == mask == "00000000" and int(flags, 16) & _UP_WITH_GATEWAY == _UP_WITH_GATEWAY
    ]
    if not routes:
        return ""
    _, gateway = min(routes, key=lambda route: route[0])
    return socket.inet_ntoa(struct.pack("=I", int(gateway, 16)))  # printed in the machine's byte order


def gateway_in_bsd_route(output: str) -> str:
    """The gateway in the output of `route -n get default`, or ""."""
    found = re.search(r"^\s*gateway: (\d+(?:\.\d+){3})$", output, re.MULTILINE)
    return found[1] if found else ""
