"""The one port from which a node dials.

Most home routers give all connections from one inside port the same outside port (RFC 5382, section 4.1). So where
one peer sees a node connect from, another can reach it, once the node connects to that one too.
"""

from __future__ import annotations

import contextlib
import socket

from gossip.net import tcp
from gossip.platforms.forks import close_in_forks


class SourcePort:
    """Holds a free port, for IPv4 and IPv6, until `close`. port: 0 where the system gives none."""

    def __init__(self) -> None:
        self._held = _hold(socket.AF_INET6) or _hold(socket.AF_INET)
        self.port: int = self._held.getsockname()[1] if self._held else 0
        close_in_forks(self)

    def descriptor(self) -> int:
        """The one that holds the port; -1 after `close`."""
        return -1 if self._held is None else self._held.fileno()

    def for_dial(self, number: str) -> int:
        """The port to dial IP:PORT from; 0 for any, where no router can lie between."""
        host = tcp.parse_ip(tcp.host_of(number))
        return 0 if host.is_loopback or host.is_link_local else self.port

    def close(self) -> None:
        if self._held is not None:
            self._held.close()


def _hold(family: int) -> socket.socket | None:
    """A bound socket that never listens: sockets with SO_REUSEADDR, as libzmq's, may then bind its port too."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        held = on_failure.enter_context(socket.socket(family, socket.SOCK_STREAM))
        if family == socket.AF_INET6:
            held.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        held.bind(("", 0))
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        on_failure.pop_all()
        return held
    return None
