"""Incoming links: one listening ROUTER socket, its authentication (ZAP), and a record of each connection.

    accepted -> valid hello within 3 s -> up -> gone
             -> invalid hello -> told why, closed
             -> no hello -> closed

A ROUTER names its peers by routing ids, which they may choose. So the id only finds the connection; the peer's key is
the message's `User-Id`, which our ZAP handler sets to the key that CURVE has proved. A ROUTER can neither close one
connection nor report that one has closed. File descriptors fill both gaps (tcp.py): each message names the one it came
through, and the socket's monitor names those accepted and closed.
"""

from __future__ import annotations

import contextlib
import errno
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import zmq
from zmq.utils import z85

from gossip.errors import NetworkError
from gossip.net import packet_filter, tcp
from gossip.net.ledger import LinkMeter, message_bytes
from gossip.net.security import (
    Admitted,
    HelloRefusal,
    HelloVerifier,
    KeyPair,
    encode_refusal,
    encode_welcome,
    greeting_in,
)
from gossip.net.sockets import (
    HANDSHAKE_FAILURES,
    Intake,
    Message,
    close_monitored,
    messages,
    monitor_events,
    open_monitored,
    queue,
)
from gossip.protocol.interface.messages import NO_GREETING, Greeting
from gossip.protocol.interface.wire_events import REPLACED, FramesDropped, LinkDown, LinkRefused, LinkUp, WireEvent
from gossip.spec.addresses import ENDPOINT_EXPECTED, is_endpoint

HELLO_TIMEOUT_S = 3.0
LINGER_S = 0.5  # for queued messages to be sent before a connection is closed

_ZAP_ENDPOINT = "inproc://zeromq.zap.01"
_BIND_ADVICE: dict[int | None, str] = {
    errno.EADDRINUSE: "the port is in use; stop the other program or choose another port (0 picks one)",
    errno.EADDRNOTAVAIL: "this machine has no such address; 0.0.0.0 listens on all it has",
    errno.ENODEV: "this machine has no such address; 0.0.0.0 listens on all it has",
    errno.EAGAIN: "there is no such host or interface here; 0.0.0.0 listens on all this machine has",
    errno.EINVAL: "a link-local address needs its interface, like [fe80::1%eth0]",
    errno.EACCES: "ports below 1024 need privileges; choose a higher one",
}


@dataclass(slots=True)
class _Accepted:
    """One connection. `peer` and `routing_id` are empty until its first message."""

    fd: int
    connection: tcp.Connection | None
    inflow: tcp.Inflow
    cut_at: float | None  # when it is to be closed; None: not at all
    peer: bytes = b""
    routing_id: bytes = b""
    is_up: bool = False
    meter: LinkMeter | None = None


class Listener:
    """One listening socket and its connections. Raises NetworkError if it cannot listen."""

    def __init__(self, context: zmq.Context, keys: KeyPair, endpoint: str, intake: Intake, greeting: Greeting) -> None:
        if not is_endpoint(endpoint):
            raise NetworkError(f"cannot listen at {endpoint!r}: expected {ENDPOINT_EXPECTED}")
        self._intake, self._greeting = intake, greeting
        self._verifier: HelloVerifier | None = None
        self._spec = b""
        self._banned: dict[bytes, None] = {}
        self._by_fd: dict[int, _Accepted] = {}
        self._by_routing_id: dict[bytes, _Accepted] = {}
        self._up: dict[bytes, _Accepted] = {}  # by peer; its newest link only
        self._events: deque[tuple[int, int]] = deque()  # (event, descriptor), not yet acted on
        self._listening_fd = -1
        self._ignored: list[str] = []  # addresses whose new connections the kernel ignores
        self._found_gone: list[bytes] = []  # peers whose connection a send has found gone

        self.socket, self.monitor = open_monitored(context, zmq.ROUTER, keys)
        self.zap = context.socket(zmq.REP)
        try:
            self.host, self.port = self._bind(endpoint)
        except BaseException:  # a socket left open would keep the context from terminating
            self.close(0)
            raise

    def _bind(self, endpoint: str) -> tuple[str, int]:
        """Start to listen. Returns the actual host and port. Raises NetworkError."""
        self.zap.bind(_ZAP_ENDPOINT)
        self.socket.curve_server = True
        self.socket.zap_domain = b"gossip"
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # a send to an unknown peer fails instead of being dropped
        try:
            self.socket.bind(endpoint)
        except zmq.ZMQError as error:
            advice = _BIND_ADVICE.get(error.errno, f"{error.strerror}; expected {ENDPOINT_EXPECTED}")
            raise NetworkError(f"cannot listen at {endpoint}: {advice}") from error
        host, _, port = self.socket.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://").rpartition(":")
        return host, int(port)

    def admit(self, verifier: HelloVerifier, spec: bytes) -> None:
        """Let peers in from now on. The welcome holds the swarm's key and, if the hello asks for it, this spec."""
        self._verifier, self._spec = verifier, spec

    def ban(self, peer: bytes) -> None:
        self._banned[peer] = None

    def is_up(self, peer: bytes) -> bool:
        return peer in self._up

    def send(self, peer: bytes, frames: Sequence[bytes]) -> bool:
        link = self._up[peer]
        try:
            return queue(self.socket, [link.routing_id, *frames])
        except zmq.ZMQError as error:
            if error.errno != errno.EHOSTUNREACH:
                raise
            self._found_gone.append(peer)
            return False

    def hang_up(self, peer: bytes, now: float, linger_s: float = LINGER_S) -> None:
        """Read nothing more from `peer`, and close its connections after `linger_s`."""
        for link in self._by_routing_id.values():
            if link.peer == peer:
                self._close_soon(link, now, linger_s)

    def read(self, now: float) -> Iterator[WireEvent]:
        """Take events before messages, and act on them after: what came before a link broke is still read."""
        self._events.extend(monitor_events(self.monitor))
        for message in messages(self.socket, is_routed=True):
            yield from self._on_message(message, now)
        while self._events:
            yield from self._on_event(*self._events.popleft(), now)

    def on_time(self, now: float) -> Iterator[WireEvent]:
        for peer in self._found_gone:
            if peer in self._up:
                yield from self._forget(self._up[peer], now)
        self._found_gone.clear()
        if (closed := self._intake.guard.closed(now)) != self._ignored:
            self._ignore(closed)
        for link in self._by_fd.values():
            if link.meter is not None:
                link.meter.settle(now)
            if link.cut_at is not None and now >= link.cut_at:
                link.cut_at = None
                if link.connection is not None:
                    tcp.cut(link.connection)
            if link.inflow.is_endless(now, is_known=bool(link.routing_id)):
                if link.peer:
                    self._intake.guard.on_endless(link.peer)
                yield FramesDropped(link.peer or None, "ENDLESS", 1)

    def _ignore(self, networks: list[str]) -> None:
        self._ignored = networks
        with contextlib.suppress(OSError), tcp.shared(self._listening_fd) as ours:  # else they are closed one by one
            packet_filter.ignore(ours, networks)

    def next_deadline(self) -> float:
        return min((link.cut_at for link in self._by_fd.values() if link.cut_at is not None), default=float("inf"))

    def answer_zap(self, now: float) -> None:
        """Accept every key that is not banned and has not flooded us; the hello decides later.

        The key becomes the connection's `User-Id`.
        """
        while True:
            try:
                request = self.zap.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            host, mechanism, credentials = request[3].decode(), request[5], request[6:]
            is_welcome = mechanism == b"CURVE" and len(credentials) == 1 and self._may_enter(credentials[0], host, now)
            status, user_id = (b"200", z85.encode(credentials[0])) if is_welcome else (b"400", b"")
            self.zap.send_multipart([b"1.0", request[1], status, b"", user_id, b""])

    def _may_enter(self, key: bytes, host: str, now: float) -> bool:
        return key not in self._banned and self._intake.guard.may_enter(key, host, now)

    def close(self, linger_s: float) -> None:
        close_monitored(self.socket, self.monitor, linger_s)
        with contextlib.suppress(zmq.ZMQError):  # it never was bound
            self.zap.unbind(_ZAP_ENDPOINT)  # `close` does so some time later, and the next Listener binds it again
        self.zap.close(linger=0)

    def _on_message(self, message: Message, now: float) -> Iterator[WireEvent]:
        link = self._by_routing_id.get(message.routing_id)
        if link is None:
            yield from self._on_first_message(message, now)
            return
        link.inflow.on_message(message.wire_bytes)
        if link.is_up:
            yield self._intake.receive(link.peer, message)
        else:
            yield self._intake.drop(link.peer, message, "NOT_ADMITTED")

    def _on_first_message(self, message: Message, now: float) -> Iterator[WireEvent]:
        frame = message.frames[0]
        peer, fd = z85.decode(str(frame.get("User-Id"))), int(frame.get("__fd"))
        yield from self._catch_up(fd, now)
        link = self._by_fd.get(fd)
        if link is None or link.routing_id:  # from a connection that is gone already
            yield self._intake.drop(peer, message, "NOT_ADMITTED")
            return
        link.peer, link.routing_id = peer, message.routing_id
        link.inflow.on_message(message.wire_bytes)
        link.meter = LinkMeter(self._intake.ledger, dialed=False, now=now)
        self._by_routing_id[message.routing_id] = link
        sent_id = b"" if message.routing_id.startswith(b"\0") else message.routing_id  # else libzmq has made it up
        self._intake.ledger.record("received", "handshake", len(sent_id) + message.wire_bytes)
        verdict = self._verify(message, peer)
        if isinstance(verdict, Admitted):
            yield from self._welcome(link, verdict, now)
        else:
            self._reply(link, encode_refusal(verdict))
            self._close_soon(link, now)
            yield LinkRefused(peer, "", verdict.code, verdict.reason, dialed=False)

    def _catch_up(self, fd: int, now: float) -> Iterator[WireEvent]:
        """Act on events up to the last accept of `fd`, which may have belonged to another connection before.

        libzmq's only I/O thread reports an accept before it delivers a frame, so that event is there by now.
        """
        self._events.extend(monitor_events(self.monitor))
        accepts = [n for n, event in enumerate(self._events, 1) if event == (zmq.EVENT_ACCEPTED, fd)]
        for _ in range(max(accepts, default=0)):
            yield from self._on_event(*self._events.popleft(), now)

    def _verify(self, message: Message, peer: bytes) -> Admitted | HelloRefusal:
        if self._verifier is None:
            return HelloRefusal("NOT_READY", "this node is itself still joining; try again in a moment")
        if message.frame_count != 1:
            return HelloRefusal("BAD_HELLO", "the first message on a link must be a hello of one frame")
        return self._verifier.verify(message.frames[0].bytes, peer)

    def _welcome(self, link: _Accepted, verdict: Admitted, now: float) -> Iterator[WireEvent]:
        """Send the welcome. The link replaces an older one of the same key: that node or its network has restarted."""
        theirs = greeting_in(link.routing_id)
        ours = None if theirs is NO_GREETING else self._greeting
        if not self._reply(link, encode_welcome(verdict.swarm_key, self._spec if verdict.wants_spec else b"", ours)):
            return
        older = self._up.get(link.peer)
        if older is not None:
            self._close_soon(older, now)
            yield LinkDown(link.peer, REPLACED)
        link.is_up, link.cut_at = True, None
        self._up[link.peer] = link
        yield LinkUp(link.peer, dialed=False, address=verdict.address, greeting=theirs)

    def _reply(self, link: _Accepted, frame: bytes) -> bool:
        try:
            is_queued = queue(self.socket, [link.routing_id, frame])
        except zmq.ZMQError as error:
            if error.errno != errno.EHOSTUNREACH:
                raise
            return False  # the peer did not wait for the answer
        self._intake.ledger.record("sent", "handshake", message_bytes([frame]))
        return is_queued

    def _close_soon(self, link: _Accepted, now: float, linger_s: float = LINGER_S) -> None:
        if link.is_up:
            del self._up[link.peer]
        link.is_up, link.cut_at = False, now + linger_s

    def _on_event(self, event: int, fd: int, now: float) -> Iterator[WireEvent]:
        if event == zmq.EVENT_ACCEPTED:
            if fd in self._by_fd:
                yield from self._forget(self._by_fd[fd], now)
            connection = tcp.connection_of(fd)
            if connection is not None and connection.local[1] != self.port:
                connection = None  # closed already, and its descriptor reused
            if connection is not None and not self._intake.guard.allows_link(connection.remote[0], now):
                tcp.cut(connection)
                yield FramesDropped(None, "TOO_MANY_LINKS", 1)
                return
            self._by_fd[fd] = _Accepted(fd, connection, tcp.Inflow(connection, now), now + HELLO_TIMEOUT_S)
        elif event == zmq.EVENT_LISTENING:
            self._listening_fd = fd
        elif event in HANDSHAKE_FAILURES:
            yield FramesDropped(None, "HANDSHAKE_FAILED", 1)
        elif event == zmq.EVENT_DISCONNECTED and fd in self._by_fd:
            yield from self._forget(self._by_fd[fd], now)

    def _forget(self, link: _Accepted, now: float) -> Iterator[WireEvent]:
        del self._by_fd[link.fd]
        self._by_routing_id.pop(link.routing_id, None)
        if link.meter is not None:
            link.meter.settle(now)
        if not link.routing_id:  # noise, a failed handshake, or silence
            yield FramesDropped(None, "NO_HELLO", 1)
        if link.is_up:
            del self._up[link.peer]
            yield LinkDown(link.peer, "the connection was lost")
