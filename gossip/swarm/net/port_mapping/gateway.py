"""Finds the router: the next hop of this machine's default IPv4 route. Sends nothing."""

import socket
import subprocess

from gossip.platforms.network import gateway_address
from gossip.swarm.net.interfaces import outgoing_address, vpn_interface
from gossip.swarm.net.port_mapping.interface import Gateway, MappingError, WrongRouterError
from gossip.swarm.net.tcp import source_address
from gossip.swarm.net.virtual_networks import virtual_network


def default_gateway() -> Gateway:
    """Return the router to ask for a port mapping.

    Raises:
        MappingError: If there is no router, a VPN or virtual network rules it out, or the routing table cannot be read.
    """
    if obstacle := virtual_network():
        raise WrongRouterError(obstacle)
    try:
        host = gateway_address()
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MappingError(f"this machine's routing table cannot be read ({error})") from error
    vpn = vpn_interface()
    # With a VPN, the gateway may be asked only if it is reached through the VPN too.
    if vpn and not (host and source_address(socket.AF_INET, host) == outgoing_address()):
        raise WrongRouterError(f"this machine uses a VPN ({vpn}), and a port at the router would reveal its address")
    if not host:
        raise MappingError("this machine has no IPv4 route through a router (it is offline, or IPv6 only)")
    return Gateway(host)
