"""Resolves host names to IP addresses, each in a thread of its own, instead of inside libzmq.

libzmq resolves names on the same thread that sends the heartbeats of all connections. While it waits for a slow DNS
server, no heartbeats go out and peers disconnect. So one member whose host name resolves slowly could partition the
swarm.
"""

import ipaddress
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future

from gossip.errors import NetworkError
from gossip.swarm.net import tcp
from gossip.swarm.net.interfaces import link_local_interfaces

# Max. concurrent lookups. A limit is needed because a lookup cannot be interrupted, and untrusted peers choose the host
# names.
LOOKUPS_MAX = 32
RESOLVED_ADDRESSES_MAX = 4  # max. IP addresses to return for one name; a dial tries them in turn


class NameLookup:
    """Resolves host names in the background. `wake` is called from another thread when a lookup finishes."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._running: dict[str, Future[list[str]]] = {}

    def look_up(self, address: str) -> Future[list[str]]:
        """Start resolving HOST:PORT.

        Returns:
            A future with up to RESOLVED_ADDRESSES_MAX IP:PORT strings, best first, or with a NetworkError if the name
            cannot be resolved. It may take very long to complete.

        Raises:
            NetworkError: If too many lookups are running.
        """
        future: Future[list[str]] = Future()
        if tcp.is_numeric_address(address):
            future.set_result(_expand_link_local(address))
            return future
        self._running = {name: future for name, future in self._running.items() if not future.done()}
        if address not in self._running:  # concurrent dials of one address share a lookup
            if len(self._running) >= LOOKUPS_MAX:
                raise NetworkError(f"{LOOKUPS_MAX} other names are being looked up already")
            self._running[address] = future
            # A daemon thread is used because a thread pool would block the interpreter's exit.
            threading.Thread(target=self._run, args=(address, future), name="lookup", daemon=True).start()
        return self._running[address]

    def _run(self, address: str, future: Future[list[str]]) -> None:
        try:
            future.set_result(_resolve(address))
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid name, like "a..b"
            reason = getattr(error, "strerror", None) or str(error)
            future.set_exception(NetworkError(f"the name {tcp.parse_host(address)} cannot be looked up: {reason}"))
        self._wake()


def _resolve(address: str) -> list[str]:
    """Resolve HOST:PORT to a list of IP:PORT.

    Routable addresses come first, and among those IPv4, as some nodes listen only on IPv4.
    """
    host, _, port = address.rpartition(":")
    address_infos = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    choices = dict.fromkeys((family, _with_scope(sockaddr)) for family, _, _, _, sockaddr in address_infos)
    # Each choice is (address family, IP address). `source_address` returns "" if there is no route to it.
    ranked = sorted(choices, key=lambda choice: (not tcp.source_address(*choice), choice[0]))
    addresses = [f"[{ip}]:{port}" if family == socket.AF_INET6 else f"{ip}:{port}" for family, ip in ranked]
    return addresses[:RESOLVED_ADDRESSES_MAX]


def _with_scope(sockaddr: tuple) -> str:
    """Return the IP address in a socket address, with "%interface" appended if it is link-local."""
    scope = sockaddr[3] if len(sockaddr) == 4 else 0
    return f"{sockaddr[0].partition('%')[0]}%{scope}" if scope else str(sockaddr[0])


def _expand_link_local(address: str) -> list[str]:
    """Return `[address]`, or for a link-local IPv6 address one copy scoped to each local interface."""
    host, _, port = address.rpartition(":")
    ip = host.strip("[]")
    if ":" not in ip or not ipaddress.ip_address(ip).is_link_local:
        return [address]
    return [f"[{ip}%{index}]:{port}" for index in link_local_interfaces()[:RESOLVED_ADDRESSES_MAX]] or [address]
