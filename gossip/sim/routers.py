"""Models home routers (NAT): which hosts can be dialed, and which addresses and ports their peers see."""

import enum
import ipaddress
from collections.abc import Hashable

# The first simulated public address. Nothing really connects to it. The address ranges that are reserved for
# documentation are too small for a large simulation.
_FIRST_PUBLIC_IP = ipaddress.ip_address("198.20.0.1")
_FIRST_PRIVATE_IP = ipaddress.ip_address("10.0.0.1")
LISTENING_PORT = 7700
SOURCE_PORT = 7800
_RANDOM_PORTS = range(20_000, 60_000)


class Router(enum.StrEnum):
    """The kind of NAT in front of a host. A host behind a router cannot be dialed from outside."""

    NONE = "none"
    KEEPS_PORTS = "keeps ports"  # a source port always maps to the same external port, so hole punching works
    RANDOM_PORTS = "random ports"  # each connection gets a different external port, so hole punching fails


class Routers:
    """Tracks the router of each host. A host has no router until `put` assigns one."""

    def __init__(self) -> None:
        self._routers: dict[bytes, Router] = {}
        self._homes: dict[bytes, str] = {}
        self._indices: dict[Hashable, int] = {}  # an index for each host and home network, which sets its IP address
        self._connections = 0  # connections so far through routers with random ports; selects the next port

    def put(self, key: bytes, router: Router, home: str = "") -> None:
        """Put a host behind a router. Hosts with the same `home` share one router; by default each has its own.

        Router.NONE in a shared home stands for a host to which the router forwards a port.
        """
        self._routers[key] = router
        self._homes[key] = home

    def router_type(self, key: bytes) -> Router:
        return self._routers.get(key, Router.NONE)

    def accepts_connection(self, dialer: bytes, listener: bytes) -> bool:
        return self.router_type(listener) == Router.NONE or self._share_a_home(dialer, listener)

    def listening_address(self, key: bytes, viewer: bytes) -> str:
        """Return the remote address that `viewer` sees after it has dialed `key`."""
        return f"{self._ip(key, viewer)}:{LISTENING_PORT}"

    def source_address(self, key: bytes, viewer: bytes) -> str:
        """Return the source address that `viewer` sees on a new connection from `key`."""
        port = SOURCE_PORT + self._number(key)
        if self.router_type(key) == Router.RANDOM_PORTS and not self._share_a_home(key, viewer):
            self._connections += 1
            port = _RANDOM_PORTS[self._connections % len(_RANDOM_PORTS)]
        return f"{self._ip(key, viewer)}:{port}"

    def _ip(self, key: bytes, viewer: bytes) -> str:
        if self._share_a_home(key, viewer):
            return str(_FIRST_PRIVATE_IP + self._number(key))
        return str(_FIRST_PUBLIC_IP + self._number(self._home(key)))

    def _share_a_home(self, key: bytes, other_key: bytes) -> bool:
        return self._home(key) == self._home(other_key)

    def _home(self, key: bytes) -> Hashable:
        return self._homes.get(key) or key

    def _number(self, name: Hashable) -> int:
        """Return the index of a host or home network, and assign the next free index on first use."""
        return self._indices.setdefault(name, len(self._indices))
