"""Tracks the incoming connections of one ZeroMQ ROUTER socket, from the handshake until they close.

    accepted -> valid hello within 3 s -> up -> closed
             -> invalid hello -> refusal sent, closed
             -> no hello -> closed

The hello is a peer's first message, which proves that it may join. A ROUTER identifies peers by routing ids, which the
peers may choose freely. So the id is used only to look up the connection. The peer's identity is the message's
`User-Id`, which our authentication (ZAP) handler sets to the public key verified by the CURVE handshake.

A ROUTER can neither close a single connection nor report that a connection has closed. We do both through file
descriptors (tcp.py): each message carries the descriptor that it arrived on, and the socket's monitor reports which
descriptors were accepted and closed.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import zmq
from zmq.utils import z85

from gossip.errors import PeerError
from gossip.swarm.net import tcp
from gossip.swarm.net.admission import Admission
from gossip.swarm.net.ledger import LinkMeter, message_bytes
from gossip.swarm.net.security import (
    HelloRefusal,
    VerifiedHello,
    encode_refusal,
    encode_welcome,
    parse_routing_id,
    rule_refusal,
)
from gossip.swarm.net.sockets import HANDSHAKE_FAILURES, LinkContext, Message, messages, monitor_events, queue
from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import (
    REPLACED_REASON,
    FramesDropped,
    LinkDown,
    LinkRefused,
    LinkUp,
    WireEvent,
)

HELLO_TIMEOUT_S = 3.0
LINGER_S = 0.5  # time that queued messages get to be sent before a connection is closed


@dataclass(slots=True)
class _AcceptedConnection:
    """One connection. `peer` and `routing_id` are empty until its first message."""

    fd: int
    backlog_guard: tcp.BacklogGuard
    close_at: float | None  # when to close it; None keeps it open
    peer: bytes = b""
    routing_id: bytes = b""
    is_up: bool = False
    meter: LinkMeter | None = None


class Acceptor:
    """Accepts links on a ROUTER socket.

    A subclass makes the socket listen or connect, and reports each new connection to `_add`.
    """

    route = Route.DIALED

    def __init__(
        self, context: LinkContext, admission: Admission, zap_domain: bytes, socket: zmq.Socket, monitor: zmq.Socket
    ) -> None:
        self.socket = socket
        self.monitor = monitor
        self._context = context
        self._admission = admission
        self._by_fd: dict[int, _AcceptedConnection] = {}
        self._by_routing_id: dict[bytes, _AcceptedConnection] = {}
        self._links_by_peer: dict[bytes, _AcceptedConnection] = {}  # each peer's newest open link
        self._events: deque[tuple[int, int]] = deque()  # (event, descriptor), not yet acted on
        self._closed_links: list[_AcceptedConnection] = []  # those on which a send failed because they had closed
        socket.curve_server = True
        socket.zap_domain = zap_domain
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # a send to an unknown peer fails instead of being dropped

    def is_up(self, peer: bytes) -> bool:
        return peer in self._links_by_peer

    def send(self, peer: bytes, frames: Sequence[bytes]) -> bool:
        link = self._links_by_peer[peer]
        try:
            return queue(self.socket, [link.routing_id, *frames])
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self._closed_links.append(link)
            return False

    def hang_up(self, peer: bytes, now: float, linger_s: float) -> None:
        """Read nothing more from `peer`, and close its connections after `linger_s`."""
        for link in self._by_routing_id.values():
            if link.peer == peer:
                self._close_soon(link, now, linger_s)

    def read(self, now: float) -> Iterator[WireEvent]:
        """Yield events for the pending messages and socket events.

        Socket events are collected first but handled last, so that messages which arrived before a disconnect are still
        delivered.
        """
        self._events.extend(monitor_events(self.monitor))
        for message in messages(self.socket, is_routed=True):
            yield from self._on_message(message, now)
        while self._events:
            yield from self._on_event(*self._events.popleft(), now)

    def check_timers(self, now: float) -> Iterator[WireEvent]:
        """Remove dead connections, count heartbeats, and enforce the timeouts and the limit on unread bytes."""
        for link in self._closed_links:
            if link.is_up and self._by_fd.get(link.fd) is link:  # its peer may have a newer link by now
                yield from self._remove(link, now)
        self._closed_links.clear()
        for link in self._by_fd.values():
            if link.meter is not None:
                link.meter.count_heartbeats(now)
            if link.close_at is not None and now >= link.close_at:
                link.close_at = None
                if link.backlog_guard.connection is not None:
                    tcp.close_connection(link.backlog_guard.connection)
            if link.backlog_guard.close_if_overflowing(now, has_hello=bool(link.routing_id)):
                if link.peer:
                    self._context.guard.on_backlog_overflow(link.peer)
                yield FramesDropped(link.peer or None, "ENDLESS", 1)  # too many bytes without a complete message

    def next_deadline(self) -> float:
        return min((link.close_at for link in self._by_fd.values() if link.close_at is not None), default=float("inf"))

    def close(self, linger_s: float) -> None:
        self._context.close(self.socket, self.monitor, linger_s)

    def _on_message(self, message: Message, now: float) -> Iterator[WireEvent]:
        link = self._by_routing_id.get(message.routing_id)
        if link is None:
            yield from self._on_first_message(message, now)
            return
        link.backlog_guard.on_message(message.wire_bytes)
        if link.is_up:
            yield self._context.receive(link.peer, message)
        else:
            yield self._context.drop(link.peer, message, "NOT_ADMITTED")

    def _on_first_message(self, message: Message, now: float) -> Iterator[WireEvent]:
        frame = message.frames[0]
        peer = z85.decode(str(frame.get("User-Id")))
        fd = int(frame.get("__fd"))
        yield from self._process_events_until_accept(fd, now)
        link = self._by_fd.get(fd)
        if link is None or link.routing_id:  # the message's connection has already closed
            yield self._context.drop(peer, message, "NOT_ADMITTED")
            return
        link.peer = peer
        link.routing_id = message.routing_id
        link.backlog_guard.on_message(message.wire_bytes)
        link.meter = LinkMeter(self._context.ledger, dialed=False, now=now)
        self._by_routing_id[message.routing_id] = link
        # A routing id that starts with a zero byte was generated locally by libzmq, so it does not count as traffic.
        sent_id = b"" if message.routing_id.startswith(b"\0") else message.routing_id
        self._context.ledger.record("received", "handshake", len(sent_id) + message.wire_bytes)
        verdict = self._admission.verify(message, peer)
        if isinstance(verdict, HelloRefusal):
            yield self._refuse(link, verdict, now)
            return
        # The greeting is read after the hello, so that a node of another protocol version is told to upgrade.
        try:
            greeting = parse_routing_id(link.routing_id)
        except PeerError:
            yield self._refuse(link, HelloRefusal("BAD_HELLO", "its greeting cannot be read"), now)
            return
        if refusal := rule_refusal(greeting, self._context.greeting):
            yield self._refuse(link, refusal, now)
        else:
            yield from self._send_welcome(link, verdict, greeting, now)

    def _refuse(self, link: _AcceptedConnection, refusal: HelloRefusal, now: float) -> LinkRefused:
        self._reply(link, encode_refusal(refusal))
        self._close_soon(link, now)
        return LinkRefused(link.peer, "", refusal.code, refusal.reason, dialed=False)

    def _process_events_until_accept(self, fd: int, now: float) -> Iterator[WireEvent]:
        """Process the monitor's events up to the latest accept of `fd`, since descriptor numbers are reused.

        libzmq's single I/O thread reports an accept before it delivers a frame, so the accept event is already queued.
        """
        self._events.extend(monitor_events(self.monitor))
        open_events = (zmq.EVENT_ACCEPTED, fd), (zmq.EVENT_CONNECTED, fd)
        accept_positions = [n for n, event in enumerate(self._events, 1) if event in open_events]
        for _ in range(max(accept_positions, default=0)):
            yield from self._on_event(*self._events.popleft(), now)

    def _send_welcome(
        self, link: _AcceptedConnection, verdict: VerifiedHello, peer_greeting: Greeting, now: float
    ) -> Iterator[WireEvent]:
        """Send the welcome message, and mark the link as up.

        The link replaces an older link with the same key, since that node or its network has restarted.
        """
        spec = self._admission.spec if verdict.wants_spec else b""
        if not self._reply(link, encode_welcome(verdict.swarm_key, spec, self._context.greeting)):
            return
        old_link = self._links_by_peer.get(link.peer)
        if old_link is not None:
            self._close_soon(old_link, now)
            yield LinkDown(link.peer, REPLACED_REASON)
        link.is_up = True
        link.close_at = None
        self._links_by_peer[link.peer] = link
        observed_address = tcp.remote_address(link.backlog_guard.connection) if self.route is not Route.RELAYED else ""
        yield LinkUp(
            link.peer,
            dialed=False,
            address=verdict.address,
            greeting=peer_greeting,
            route=self.route,
            observed_address=observed_address,
        )

    def _reply(self, link: _AcceptedConnection, frame: bytes) -> bool:
        try:
            is_queued = queue(self.socket, [link.routing_id, frame])
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            return False  # the peer did not wait for the answer
        self._context.ledger.record("sent", "handshake", message_bytes([frame]))
        return is_queued

    def _close_soon(self, link: _AcceptedConnection, now: float, linger_s: float = LINGER_S) -> None:
        if link.is_up:
            del self._links_by_peer[link.peer]
        link.is_up = False
        link.close_at = now + linger_s

    def _add(self, fd: int, connection: tcp.Connection | None, now: float) -> None:
        self._by_fd[fd] = _AcceptedConnection(fd, tcp.BacklogGuard(connection, now), now + HELLO_TIMEOUT_S)

    def _on_event(self, event: int, fd: int, now: float) -> Iterator[WireEvent]:
        if event in HANDSHAKE_FAILURES:
            yield FramesDropped(None, "HANDSHAKE_FAILED", 1)
        elif event == zmq.EVENT_DISCONNECTED and fd in self._by_fd:
            yield from self._remove(self._by_fd[fd], now)

    def _remove(self, link: _AcceptedConnection, now: float) -> Iterator[WireEvent]:
        del self._by_fd[link.fd]
        self._by_routing_id.pop(link.routing_id, None)
        if link.meter is not None:
            link.meter.count_heartbeats(now)
        if not link.routing_id:  # the peer sent garbage or nothing, or its handshake failed
            yield FramesDropped(None, "NO_HELLO", 1)
        if link.is_up:
            del self._links_by_peer[link.peer]
            yield LinkDown(link.peer, "the connection was lost")
