"""The listening socket: binds it, and closes the new connections of addresses that flood it."""

import contextlib
import errno
from collections.abc import Iterator

import zmq

from gossip.errors import NetworkError
from gossip.platforms.forks import close_in_forks
from gossip.swarm.net import packet_filter, tcp
from gossip.swarm.net.accepting import Acceptor
from gossip.swarm.net.addresses import ENDPOINT_EXPECTED, is_endpoint
from gossip.swarm.net.admission import LISTENER_DOMAIN, Admission
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.protocol.interface.wire_events import FramesDropped, WireEvent

_BIND_ADVICE: dict[int | None, str] = {
    zmq.EADDRINUSE: "the port is in use; stop the other program or choose another port (0 picks one)",
    zmq.EADDRNOTAVAIL: "this machine has no such address; 0.0.0.0 listens on all of its addresses",
    errno.ENODEV: "there is no such host or interface here; 0.0.0.0 listens on all of this machine's addresses",
    errno.EINVAL: "a link-local address needs its interface, like [fe80::1%eth0]",
    errno.EACCES: "ports below 1024 need privileges; choose a higher one",
}


class Listener(Acceptor):
    """One listening socket and its connections. Raises NetworkError if it cannot listen."""

    def __init__(self, context: LinkContext, admission: Admission, endpoint: str) -> None:
        if not is_endpoint(endpoint):
            raise NetworkError(f"cannot listen at {endpoint!r}: expected {ENDPOINT_EXPECTED}")
        events = zmq.EVENT_ALL & ~zmq.EVENT_BIND_FAILED  # sending that event can overwrite the errno of `bind`
        super().__init__(context, admission, LISTENER_DOMAIN, *context.open(zmq.ROUTER, events))
        self._listening_fd = -1
        self._ignored_networks: list[str] = []  # addresses whose new connections the kernel ignores
        try:
            self.host, self.port = self._bind(endpoint)
        except BaseException:  # a socket left open would keep the context from terminating
            self.close(0)
            raise
        close_in_forks(self)

    def descriptor(self) -> int:
        """Return the listening socket's file descriptor, or -1 once libzmq has closed it."""
        with contextlib.suppress(OSError), tcp.borrow_socket(self._listening_fd) as sock:
            if sock.getsockname()[1:2] == (self.port,):
                return self._listening_fd
        return -1

    def check_timers(self, now: float) -> Iterator[WireEvent]:
        blocked_networks = self._context.guard.blocked_networks(now)
        if blocked_networks != self._ignored_networks:
            self._set_packet_filter(blocked_networks)
        yield from super().check_timers(now)

    def _bind(self, endpoint: str) -> tuple[str, int]:
        """Bind the socket, and return the actual host and port. Raises NetworkError on failure."""
        try:
            self.socket.bind(endpoint)
        except zmq.ZMQError as error:
            advice = _BIND_ADVICE.get(error.errno, f"{error.strerror}; expected {ENDPOINT_EXPECTED}")
            raise NetworkError(f"cannot listen at {endpoint}: {advice}") from error
        host, _, port = self.socket.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://").rpartition(":")
        return host, int(port)

    def _set_packet_filter(self, networks: list[str]) -> None:
        self._ignored_networks = networks
        # if the filter cannot be set, `_on_accepted` closes each connection instead
        with contextlib.suppress(OSError), tcp.borrow_socket(self._listening_fd) as sock:
            packet_filter.ignore(sock, networks)

    def _on_event(self, event: int, fd: int, now: float) -> Iterator[WireEvent]:
        if event == zmq.EVENT_ACCEPTED:
            yield from self._on_accepted(fd, now)
        elif event == zmq.EVENT_LISTENING:
            self._listening_fd = fd
        else:
            yield from super()._on_event(event, fd, now)

    def _on_accepted(self, fd: int, now: float) -> Iterator[WireEvent]:
        if fd in self._by_fd:
            yield from self._remove(self._by_fd[fd], now)
        connection = tcp.connection_from_fd(fd)
        # `local` and `remote` are (host, port) pairs.
        if connection is not None and connection.local[1] != self.port:
            connection = None  # the connection has already closed, and another socket has reused its descriptor
        if connection is not None and not self._context.guard.allows_link(connection.remote[0], now):
            tcp.close_connection(connection)
            yield FramesDropped(None, "TOO_MANY_LINKS", 1)
        else:
            self._add(fd, connection, now)
