"""Validates addresses, and identifies, measures and closes the individual TCP connections of ZeroMQ sockets.

A ZeroMQ ROUTER socket can neither disconnect a single peer nor report that a peer has left. This module works on the
underlying file descriptors instead: each message carries the descriptor that it arrived on, and the socket's monitor
reports which descriptor has closed.
"""

import contextlib
import ipaddress
import socket
import sys
from collections.abc import Iterator
from typing import NamedTuple

from gossip.errors import NetworkError
from gossip.platforms.forks import close_in_forks
from gossip.platforms.network import bytes_received, end_zmq_connection
from gossip.swarm.net.addresses import ADDRESS_EXPECTED, ADVERTISE_EXPECTED, are_addresses, is_address
from gossip.swarm.net.ledger import HEARTBEAT_BYTES
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, CONTROL_BYTES_MAX, SEND_QUEUE_MESSAGES_MAX

# Max. bytes that one connection may have received but not yet delivered to us. It equals the capacity of the sender's
# queue. For comparison, our largest message is 1 MiB, and the kernel's buffer is 6 MiB by default.
BACKLOG_BYTES_MAX = SEND_QUEUE_MESSAGES_MAX * BODY_BYTES_MAX
CHECK_EVERY_S = 0.25  # interval between two backlog checks of a connection

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


def checked_address(text: str) -> str:
    """Return `text` if it has the form HOST:PORT, with an IPv6 host in brackets. Raises NetworkError."""
    if not is_address(text):
        raise NetworkError(f"address {_quote_truncated(text)}: expected {ADDRESS_EXPECTED}")
    return text


def checked_addresses(text: str) -> str:
    """Return `text` if it is one address or several with commas between. Raises NetworkError."""
    if not are_addresses(text):
        raise NetworkError(f"address {_quote_truncated(text)}: expected {ADVERTISE_EXPECTED}")
    return text


def _quote_truncated(text: str) -> str:
    return f"{text!r}" if len(text) <= 80 else f"{text[:80]!r}... ({len(text)} characters)"


def parse_host(address: str) -> str:
    """Return the host in HOST:PORT, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def parse_ip(host: str) -> IPAddress:
    """Parse an IP address, ignoring brackets and an interface suffix. Raises ValueError if it is invalid.

    libzmq writes IPv4 addresses as ::ffff:IP. These are converted back to IPv4.
    """
    ip = ipaddress.ip_address(host.strip("[]").partition("%")[0])
    return getattr(ip, "ipv4_mapped", None) or ip


def host_text(ip: IPAddress) -> str:
    """Format an IP address for use in HOST:PORT, with IPv6 in brackets."""
    return f"[{ip}]" if ip.version == 6 else str(ip)


def format_sockaddr(sockaddr: tuple) -> str:
    """Format a socket address as IP:PORT, without its interface, whose name is valid on this machine only."""
    return f"{host_text(parse_ip(sockaddr[0]))}:{sockaddr[1]}"


def is_numeric_address(text: str) -> bool:
    """Return whether `text` is IP:PORT with a literal IP address instead of a host name."""
    try:
        ipaddress.ip_address(parse_host(text))
    except ValueError:
        return False
    return is_address(text)


def source_address(family: int, target: str) -> str:
    """Return the local address of packets to the IP address `target`, or "" if there is no route. Sends nothing."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, 9))
            return probe.getsockname()[0]
    except OSError:
        return ""


class Connection(NamedTuple):
    """A TCP connection, identified by its two endpoints, since descriptor numbers are reused."""

    fd: int
    local: tuple
    remote: tuple


@contextlib.contextmanager
def borrow_socket(fd: int) -> Iterator[socket.socket]:
    """Yield a socket for a duplicate of a descriptor that libzmq owns.

    Raises:
        OSError: If it is closed or not a socket.
    """
    duplicate = socket.dup(fd)
    try:
        sock = socket.socket(fileno=duplicate)
    except OSError:
        socket.close(duplicate)
        raise
    with sock:
        yield sock


def connection_from_fd(fd: int) -> Connection | None:
    """Return the connection that has the descriptor `fd` now; None if `fd` is closed or not connected."""
    try:
        with borrow_socket(fd) as sock:
            return Connection(fd, sock.getsockname(), sock.getpeername())
    except OSError:
        return None


def remote_address(connection: Connection | None) -> str:
    """Return the IP:PORT of a connection's remote end, or "" for None."""
    return format_sockaddr(connection.remote) if connection is not None else ""


def write(connection: Connection, data: bytes) -> None:
    """Send a few bytes over a new connection that libzmq owns, unless it is closed already."""
    with contextlib.suppress(OSError), borrow_socket(connection.fd) as sock:
        if (sock.getsockname(), sock.getpeername()) == (connection.local, connection.remote):
            sock.send(data)


def close_connection(connection: Connection) -> None:
    """Close a connection that libzmq owns. libzmq treats this as an ordinary disconnect.

    The endpoints are checked on a duplicate of the descriptor, and that same duplicate is shut down. So if libzmq
    reuses the descriptor's number meanwhile, the wrong connection cannot be closed.
    """
    with contextlib.suppress(OSError), borrow_socket(connection.fd) as sock:  # OSError: already gone
        if (sock.getsockname(), sock.getpeername()) == (connection.local, connection.remote):
            end_zmq_connection(sock)


def received_bytes(connection: Connection) -> int:
    """Return the bytes received over a connection; 0 if it is closed, or the system does not report it (Linux does)."""
    with contextlib.suppress(OSError), borrow_socket(connection.fd) as sock:
        if (sock.getsockname(), sock.getpeername()) == (connection.local, connection.remote):
            return bytes_received(sock)
    return 0


def flood_protection_warning() -> str:
    """Return a one-line warning about the flood protections that this system lacks; "" on Linux."""
    if sys.platform == "linux":
        return ""
    return "the guards against endless messages and floods of connections need Linux, and are off on this system"


class BacklogGuard:
    """Closes a connection whose unread bytes pile up, because a message never ends or too many arrive.

    libzmq buffers a message's frames until the last frame arrives. It limits the size of each frame but not their
    number, so one peer could fill our memory. The bytes that the kernel has received, minus the bytes that we have
    read, are an upper bound on what libzmq has buffered.
    """

    def __init__(self, connection: Connection | None, now: float) -> None:
        self.connection = connection
        self._unread = 0.0  # the unread bytes at the last check, minus the bytes read since then
        self._last_check_at = now
        self._received_bytes_at_last_check = 0
        self._next_check_at = now
        close_in_forks(self)

    def descriptor(self) -> int:
        """Return the connection's file descriptor, or -1 once libzmq has closed it."""
        connection = self.connection
        return connection.fd if connection is not None and connection_from_fd(connection.fd) == connection else -1

    def on_message(self, wire_bytes: int) -> None:
        self._unread -= wire_bytes

    def close_if_overflowing(self, now: float, *, has_hello: bool) -> bool:
        """Close the connection if too many bytes are unread, and return whether it was closed.

        Args:
            now: Monotonic time in seconds. The check runs at most every CHECK_EVERY_S.
            has_hello: Whether the peer has sent its hello. Until then the limit is lower, since a hello is short.
        """
        if now < self._next_check_at or self.connection is None:
            return False
        self._next_check_at = now + CHECK_EVERY_S
        received = received_bytes(self.connection)
        # libzmq consumes heartbeats itself, so they never reach `on_message`. Subtract twice their expected size.
        heartbeat_bytes = 2 * HEARTBEAT_BYTES * (now - self._last_check_at)
        self._unread = max(0.0, self._unread + received - self._received_bytes_at_last_check - heartbeat_bytes)
        self._last_check_at = now
        self._received_bytes_at_last_check = received
        if self._unread <= (BACKLOG_BYTES_MAX if has_hello else CONTROL_BYTES_MAX):
            return False
        close_connection(self.connection)
        return True
