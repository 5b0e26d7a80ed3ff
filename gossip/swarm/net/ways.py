"""Describes how a ZeroMQ socket connects: directly, by hole punching (TCP simultaneous open), or through a relay.

libzmq makes the connection in each case, and then owns it, so Python never copies the connection's traffic.
"""

import socket
from typing import NamedTuple

import zmq

from gossip.swarm.net import tcp
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.protocol.interface.routes import Route

# Delay before a hole punch is retried after a router has answered with a TCP reset. The peer's SYN passes our router
# only while our own SYN is in flight, so the delay must be much shorter than a round trip.
RETRY_MS = 5

# Hole punching retries up to 200 times a second. These events are not monitored, because libzmq stalls all links while
# a monitor's queue is full.
_EVENTS_WITHOUT_RETRIES = zmq.EVENT_ALL & ~(zmq.EVENT_CONNECT_DELAYED | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_CLOSED)


class ConnectPlan(NamedTuple):
    """The route and endpoints of one connection attempt.

    libzmq repeats a hole punch until the socket is closed, even after the connection has ended.
    """

    route: Route
    address: str  # IP:PORT of the peer, or of the relay
    source_port: int = 0  # 0 lets the system choose the port
    opening: bytes = b""  # the token to send first, by which a relay pairs this connection with the peer's
    is_idle: bool = False  # do not connect, because a punch in the opposite direction is using the same ports

    def is_punch_to(self, address: str) -> bool:
        return self.route is Route.PUNCHED and self.address == address

    def open(self, context: LinkContext, kind: int) -> tuple[zmq.Socket, zmq.Socket]:
        """Open a socket for this route, and its monitor.

        Raises:
            ZMQError: If the process has no sockets left.
        """
        if self.route is not Route.PUNCHED:
            return context.open(kind)
        sock, monitor = context.open(kind, _EVENTS_WITHOUT_RETRIES)
        sock.reconnect_ivl = RETRY_MS
        return sock, monitor

    def connect(self, sock: zmq.Socket) -> None:
        """Start connecting the socket.

        Raises:
            ZMQError: If libzmq cannot dial the address.
        """
        if self.is_idle:
            return
        # Bind a specific address, since BSD lets two sockets share a port only if their addresses differ.
        host = tcp.parse_host(self.address)
        local_ip = (
            tcp.source_address(socket.AF_INET6 if ":" in host else socket.AF_INET, host) if self.source_port else ""
        )
        source = f"{tcp.format_sockaddr((local_ip, self.source_port))};" if local_ip else ""
        sock.connect(f"tcp://{source}{self.address}")

    def on_connected(self, connection: tcp.Connection | None) -> None:
        """Send the relay token (`opening`) over a new connection, if there is one.

        libzmq writes its 10-byte protocol signature to the same connection, and then waits for the peer's signature.
        The relay removes the token from the stream, whether it arrives before or after the signature. libzmq's SOCKS
        client could send the token instead, but in version 4.3.5 an untrusted relay could overrun its buffer with a
        fragmented reply.
        """
        if self.opening and connection is not None:
            tcp.write(connection, self.opening)
