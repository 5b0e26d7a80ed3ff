"""Resolves host names to IP addresses, each in a thread of its own, instead of inside libzmq.

libzmq resolves names in the one thread that also sends every link's heartbeats. While it waits for a slow name server
all links fall silent: a single member with such a name has split a swarm.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future

from gossip.errors import NetworkError
from gossip.net import tcp
from gossip.net.interfaces import link_local_interfaces

# Most threads that may wait for a name server: a lookup cannot be interrupted, and members choose the names.
LOOKUPS_MAX = 32
NUMBERS_MAX = 4  # most IP addresses to return for one name; a dial tries them in turn


class NameLookup:
    """Resolves host names in the background. `wake` is called from another thread when a lookup finishes."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._running: dict[str, Future[list[str]]] = {}

    def look_up(self, address: str) -> Future[list[str]]:
        """Start resolving HOST:PORT.

        Returns:
            A future with up to NUMBERS_MAX IP:PORT strings, best first, or with a NetworkError if the name cannot be
            resolved. It may take very long to complete.

        Raises:
            NetworkError: If too many lookups are running.
        """
        answer: Future[list[str]] = Future()
        if tcp.is_number(address):
            answer.set_result(_scoped(address))
            return answer
        self._running = {name: answer for name, answer in self._running.items() if not answer.done()}
        if address not in self._running:  # concurrent dials of one address share a lookup
            if len(self._running) >= LOOKUPS_MAX:
                raise NetworkError(f"{LOOKUPS_MAX} other names are being looked up already")
            self._running[address] = answer
            # Not a pool: the interpreter waits for a pool's threads before it exits.
            threading.Thread(target=self._run, args=(address, answer), name="lookup", daemon=True).start()
        return self._running[address]

    def _run(self, address: str, answer: Future[list[str]]) -> None:
        try:
            answer.set_result(_numbers(address))
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid name, like "a..b"
            why = getattr(error, "strerror", None) or str(error)
            answer.set_exception(NetworkError(f"the name {tcp.host_of(address)} cannot be looked up: {why}"))
        self._wake()


def _numbers(address: str) -> list[str]:
    """Resolve HOST:PORT to a list of IP:PORT.

    Routable addresses come first, and among those IPv4, as some nodes listen only on IPv4.
    """
    host, _, port = address.rpartition(":")
    found = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    choices = dict.fromkeys((family, _with_scope(place)) for family, _, _, _, place in found)
    ranked = sorted(choices, key=lambda choice: (not tcp.source_address(*choice), choice[0]))
    numbers = [f"[{number}]:{port}" if family == socket.AF_INET6 else f"{number}:{port}" for family, number in ranked]
    return numbers[:NUMBERS_MAX]


def _with_scope(place: tuple) -> str:
    """Return the IP address in a socket address, with "%interface" appended if it is link-local."""
    scope = place[3] if len(place) == 4 else 0
    return f"{place[0].partition('%')[0]}%{scope}" if scope else str(place[0])


def _scoped(address: str) -> list[str]:
    """Return `[address]`, or for a link-local IPv6 address one copy scoped to each local interface."""
    host, _, port = address.rpartition(":")
    number = host.strip("[]")
    if ":" not in number or not ipaddress.ip_address(number).is_link_local:
        return [address]
    return [f"[{number}%{index}]:{port}" for index in link_local_interfaces()[:NUMBERS_MAX]] or [address]
