"""Reserves the local port from which a node opens all its connections, which makes hole punching possible.

Most home routers map all connections from one internal port to the same external port (RFC 5382, section 4.1). So the
external address that peer A sees for this node also works for peer B, as soon as this node opens the router's NAT by
connecting to B.
"""

import contextlib
import socket

from gossip.platforms.forks import close_in_forks
from gossip.swarm.net import tcp


class SourcePort:
    """Reserves a free port for IPv4 and IPv6 until `close`. `port` is 0 if none could be reserved."""

    def __init__(self) -> None:
        self._socket = _reserve_port(socket.AF_INET6) or _reserve_port(socket.AF_INET)
        self.port: int = self._socket.getsockname()[1] if self._socket else 0
        close_in_forks(self)

    def descriptor(self) -> int:
        """Return the file descriptor of the socket that reserves the port, or -1 after `close`."""
        return -1 if self._socket is None else self._socket.fileno()

    def for_dial(self, address: str) -> int:
        """Return the local port to dial IP:PORT from; 0 (any port) if no router can be on the path."""
        host = tcp.parse_ip(tcp.parse_host(address))
        return 0 if host.is_loopback or host.is_link_local else self.port

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()


def _reserve_port(family: int) -> socket.socket | None:
    """Return a bound socket that never listens, or None.

    Sockets with SO_REUSEADDR, like libzmq's, can share its port.
    """
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        sock = on_failure.enter_context(socket.socket(family, socket.SOCK_STREAM))
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(("", 0))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        on_failure.pop_all()
        return sock
    return None
