"""Accepts a hole-punched or relayed link, with a ROUTER socket that connects to one peer instead of listening.

Each link needs its own socket, since libzmq retries a hole punch until the socket is closed.
"""

import math
from collections.abc import Iterator

import zmq

from gossip.swarm.net import tcp
from gossip.swarm.net.accepting import HELLO_TIMEOUT_S, Acceptor
from gossip.swarm.net.admission import Admission
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, PUNCH_DURATION_S, WireEvent


class ConnectingAcceptor(Acceptor):
    """Opens a TCP connection, and accepts one peer's link on it. Close it once `is_over` returns True.

    Args:
        context: The state that the node's links share.
        admission: Authenticates the peer.
        peer: The only public key to accept.
        plan: How to connect.
        host: The peer's own IP address, for rate limiting. The relay's address is not used, since all of its users
            would then share one limit.
        now: Monotonic time in seconds.

    Raises:
        ZMQError: If the socket cannot be opened or connected.
    """

    def __init__(
        self, context: LinkContext, admission: Admission, peer: bytes, plan: ConnectPlan, host: str, now: float
    ) -> None:
        socket_and_monitor = plan.open(context, zmq.ROUTER)
        self._domain = admission.expect(peer, host)
        super().__init__(context, admission, self._domain, *socket_and_monitor)
        self.peer = peer
        self.route = plan.route
        self.plan = plan
        self.is_connected = False
        self._has_ended = False
        # The deadline for connecting. It is ignored once the link is up.
        self._deadline = now + (PUNCH_DURATION_S if plan.route is Route.PUNCHED else DIAL_TIMEOUT_S)
        try:
            plan.connect(self.socket)
        except zmq.ZMQError:
            self.close(0)
            raise

    @property
    def has_hello(self) -> bool:
        """Whether the peer has sent its hello, the first message, with which it asks to be admitted."""
        return bool(self._by_routing_id)

    def extend_deadline(self, now: float) -> None:
        """Keep hole punching for another PUNCH_DURATION_S seconds."""
        self._deadline = max(self._deadline, now + PUNCH_DURATION_S)

    def is_over(self, now: float) -> bool:
        return self._has_ended or (now >= self._deadline and not self.is_up(self.peer))

    def hang_up(self, peer: bytes, now: float, linger_s: float) -> None:
        if peer == self.peer:
            super().hang_up(peer, now, linger_s)
            self._deadline = now + (linger_s if self.has_hello else 0.0)  # nothing is queued before the hello

    def next_deadline(self) -> float:
        return math.inf if self.is_up(self.peer) else self._deadline

    def close(self, linger_s: float) -> None:
        self._admission.forget(self._domain)
        super().close(linger_s)

    def _on_event(self, event: int, fd: int, now: float) -> Iterator[WireEvent]:
        if event == zmq.EVENT_CONNECTED and not self.is_connected:
            connection = tcp.connection_from_fd(fd)
            self.is_connected = True
            self._deadline = now + HELLO_TIMEOUT_S
            self.plan.on_connected(connection)
            self._add(fd, connection, now)
            return
        self._has_ended = self._has_ended or event in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED)
        yield from super()._on_event(event, fd, now)
