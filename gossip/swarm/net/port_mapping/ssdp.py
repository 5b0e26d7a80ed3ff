"""Finds the router's UPnP description, by an SSDP search (UPnP Device Architecture 1.1, section 1.3)."""

import contextlib
import re
import socket

from gossip.swarm.net.port_mapping.datagrams import answers
from gossip.swarm.net.port_mapping.interface import Gateway, NoAnswerError
from gossip.swarm.net.tcp import source_address

_DEVICE = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"  # devices of later versions also answer this search
_LOCATION = re.compile(rb"^location:[ \t]*([!-~]+)[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)


def find_description(gateway: Gateway, timeout_s: float) -> str:
    """Return the URL of the gateway's device description.

    Only replies that come from the gateway and point to the gateway are accepted.

    Raises:
        NoAnswerError: If no such reply arrives within `timeout_s`.
    """
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            local_ip = source_address(socket.AF_INET, gateway.host) or "0.0.0.0"
            udp.bind((local_ip, 0))
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(local_ip))
            for answer, sender in answers(udp, lambda: _search(udp, gateway), timeout_s):
                location = _LOCATION.search(answer)
                if sender == gateway.host and location and is_gateway_url(gateway, location[1].decode()):
                    return location[1].decode()
    except OSError as error:
        raise NoAnswerError(f"the UPnP search for the router at {gateway.host} failed ({error})") from error
    raise NoAnswerError(f"the router at {gateway.host} does not answer")


def is_gateway_url(gateway: Gateway, url: str) -> bool:
    """Return whether a request for `url` goes to the gateway."""
    return re.match(rf"http://{re.escape(gateway.host)}(:[0-9]{{1,5}})?/", url) is not None


def _search(udp: socket.socket, gateway: Gateway) -> None:
    """Send the search by unicast and by multicast.

    Both are needed: UPnP 1.0 routers answer only multicast, and some networks block multicast.
    """
    for host in filter(None, (gateway.host, gateway.ssdp_group)):
        lines = ["M-SEARCH * HTTP/1.1", f"HOST: {host}:{gateway.ssdp_port}", 'MAN: "ssdp:discover"', "MX: 1"]
        with contextlib.suppress(OSError):
            udp.sendto("\r\n".join([*lines, f"ST: {_DEVICE}", "", ""]).encode(), (host, gateway.ssdp_port))
