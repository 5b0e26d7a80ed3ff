"""Opens an outgoing link to one peer: resolves its host name, connects, sends the hello, and waits for the welcome.

The hello is the message that proves our right to join, and the welcome is the peer's reply that admits us. A link is
never reopened: each dial creates a new link. The socket's `curve_serverkey` is the peer's public key, so only the
holder of that key can finish the handshake.
"""

import math
from collections.abc import Iterator, Sequence
from concurrent.futures import Future

import zmq

from gossip.errors import NetworkError, PeerError
from gossip.swarm.net import tcp
from gossip.swarm.net.attempts import ConnectionAttempts, Detour
from gossip.swarm.net.ledger import LinkMeter, message_bytes
from gossip.swarm.net.security import MEMBER_PERMIT_S, HelloRefusal, Welcome, make_routing_id, parse_reply
from gossip.swarm.net.sockets import HANDSHAKE_FAILURES, LinkContext, Message, messages, monitor_events, queue
from gossip.swarm.net.source_port import SourcePort
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import (
    DIAL_TIMEOUT_S,
    PUNCH_DURATION_S,
    AddressTried,
    FramesDropped,
    LinkDown,
    LinkRefused,
    LinkUp,
    WireEvent,
)

# The stages that a dial goes through, in order: TCP connect, CURVE handshake, and waiting for the welcome. Each stage
# is named by the error code of a dial that fails there, and maps to the error message.
_FAILURE_REASON_BY_STAGE = {
    "UNREACHABLE": "nothing answers there; check that the node runs, and that its port is open to us",
    "NO_HANDSHAKE": "the connection ends during the handshake: that node has stopped and something else has its port, "
    "or it has a new key, bans ours, or is still starting",
    "NO_WELCOME": "it did not answer our hello",
}
# A port can be open but silent, because the kernel accepts connections even for a suspended process.
_SILENT_PORT_REASON = (
    "the port is open, but silent: that node is suspended or overloaded, or another program has its port"
)
_FAILURE_REASON_BY_ROUTE_AND_STAGE = {
    (Route.PUNCHED, "UNREACHABLE"): "no direct connection was possible: one of the two routers does not allow it",
    (Route.RELAYED, "UNREACHABLE"): "the meeting point does not accept the relay connection",
    (Route.RELAYED, "NO_HANDSHAKE"): "that member did not connect to the meeting point's relay, or it bans our key",
}

Target = Future[list[str]] | ConnectPlan  # a pending lookup of IP addresses, or one specific way to connect


class AddressProbe(ConnectionAttempts):
    """Tests whether `peer` answers at `address`, by a handshake alone: no hello, no link. Raises ZMQError."""

    def __init__(
        self, context: LinkContext, peer: bytes, address: str, target: Target, now: float, detour: Detour | None
    ) -> None:
        super().__init__(context, peer, detour)
        self.address = address
        self._final_deadline = now + DIAL_TIMEOUT_S
        self.deadline = self._final_deadline  # when the attempt at the current IP address times out
        self._error_code = "UNREACHABLE"  # the error code to report if the probe gets no further
        self._lookup = None if isinstance(target, ConnectPlan) else target
        if isinstance(target, ConnectPlan):
            self.deadline = now + PUNCH_DURATION_S if target.route is Route.PUNCHED else self._final_deadline
            try:
                self.connect_with(target)
            except zmq.ZMQError:
                self.close(0)
                raise

    def outcome(self, now: float) -> AddressTried | None:
        """Advance the probe, and return its result, or None while it is still running."""
        if self._lookup is not None and self._lookup.done():
            lookup = self._lookup
            self._lookup = None
            try:
                self.begin(lookup.result())
            except NetworkError, zmq.ZMQError:
                return AddressTried(self.peer, self.address, self._error_code)
            self.deadline = now + (self._final_deadline - now) * self.timeout_fraction
        has_failed = now >= self.deadline
        for event, fd in monitor_events(self.monitor):
            self.on_monitor_event(event, fd)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                return AddressTried(self.peer, self.address, "")
            if event == zmq.EVENT_CONNECTED:
                self._error_code = "NO_HANDSHAKE"
            has_failed = has_failed or event in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED)
        if not has_failed:
            return None
        if now < self._final_deadline and self.try_next():
            self.deadline = min(self._final_deadline, now + DIAL_TIMEOUT_S * self.timeout_fraction)
            return None
        return AddressTried(self.peer, self.address, self._error_code)


class DialedLink(ConnectionAttempts):
    """One outgoing link, from the dial to its end."""

    def __init__(
        self,
        context: LinkContext,
        peer: bytes,
        address: str,
        target: Target,
        now: float,
        detour: Detour | None,
        source: SourcePort,
        hello: bytes,
        is_member: bool,
        connect_s: float,
    ) -> None:
        """Start dialing.

        Args:
            context: The state that the node's links share.
            peer: The peer's public key.
            address: The peer's advertised address.
            target: The IP addresses to try, or how to connect.
            now: Monotonic time in seconds.
            detour: The fallback route, if there is one.
            source: The local port to dial from.
            hello: The first message to send.
            is_member: Whether this node is a member. If so, it has just created the hello's permit (an expiring
                credential) from the swarm key.
            connect_s: The TCP connect timeout. libzmq's default is the kernel's, two minutes.

        Raises:
            ZMQError: If libzmq cannot dial.
        """
        super().__init__(context, peer, detour, source)
        self.address = address
        self.is_up = False
        self.is_over = False
        self.welcome: Welcome | None = None  # set once the link is up
        self._welcome_deadline = now + DIAL_TIMEOUT_S
        self._connect_s = connect_s
        self._connect_deadline = math.inf  # set once the IP addresses are known
        # The stage reached at the current IP address, and the furthest stage reached at any address.
        self._stage = self._furthest_stage = "UNREACHABLE"
        # The pending DNS lookup; None once the addresses are known.
        self._lookup = None if isinstance(target, ConnectPlan) else target
        self._hello = hello
        self._hello_and_id_bytes = len(make_routing_id(context.greeting)) + message_bytes([hello])
        self._is_member = is_member
        self._meter: LinkMeter | None = None
        self._backlog_guard = tcp.BacklogGuard(None, now)
        try:
            if isinstance(target, ConnectPlan):
                self._dial_with_plan(target, now)
            elif target.done() and not target.exception():
                self._dial_addresses(target.result(), now)
        except zmq.ZMQError:
            self.close(0)
            raise

    @property
    def is_connected(self) -> bool:
        return self.is_up or self._stage != "UNREACHABLE"

    @property
    def is_punching(self) -> bool:
        """Whether this link is still waiting for hole punching to connect."""
        return self.plan.route is Route.PUNCHED and not self.is_connected

    @property
    def deadline(self) -> float:
        """The time at which the current stage of the attempt times out."""
        return (
            min(self._welcome_deadline, self._connect_deadline)
            if self._stage == "UNREACHABLE"
            else self._welcome_deadline
        )

    def send(self, frames: Sequence[bytes]) -> bool:
        return queue(self.socket, frames)

    def read(self, now: float) -> Iterator[WireEvent]:
        """Yield events for the pending messages and socket events.

        Socket events are collected first but handled last, so that messages which arrived before a disconnect are still
        delivered.
        """
        events = list(monitor_events(self.monitor))
        if any(event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event, _ in events):
            self._meter = LinkMeter(self._context.ledger, dialed=True, now=now)
            self._context.ledger.record("sent", "handshake", self._hello_and_id_bytes)
        for event, fd in events:
            if connection := self.on_monitor_event(event, fd):
                self._backlog_guard = tcp.BacklogGuard(connection, now)
        for message in messages(self.socket):
            self._backlog_guard.on_message(message.wire_bytes)
            yield self._context.receive(self.peer, message) if self.is_up else self._on_reply(message)
            if self.is_over:
                return
        monitor = self.monitor
        for event, _ in events:
            if self.monitor is monitor:  # skip events of an attempt that has been replaced
                yield from self._on_event(event, now)

    def check_timers(self, now: float) -> Iterator[WireEvent]:
        if self._meter is not None:
            self._meter.count_heartbeats(now)
        if self._lookup is not None and self._lookup.done():
            yield from self._on_lookup_done(self._lookup, now)
        if not self.is_up and not self.is_over and now >= self.deadline:
            yield from self._try_next_or_fail(now)
        if self._backlog_guard.close_if_overflowing(now, has_hello=True):
            self._context.guard.on_backlog_overflow(self.peer)
            yield FramesDropped(self.peer, "ENDLESS", 1)  # too many bytes without a complete message

    def end(self, linger_s: float, now: float) -> None:
        """Close the link permanently. Queued messages get `linger_s` seconds to be sent."""
        self.is_up = False
        self.is_over = True
        if self._meter is not None:
            self._meter.count_heartbeats(now)
        self.close(linger_s)

    def _open(self, plan: ConnectPlan) -> tuple[zmq.Socket, zmq.Socket]:
        socket, monitor = super()._open(plan)
        socket.setsockopt(zmq.ROUTING_ID, make_routing_id(self._context.greeting))
        return socket, monitor

    def _dial_addresses(self, addresses: Sequence[str], now: float) -> None:
        self._lookup = None
        self.begin(addresses)
        self._queue_hello(now)

    def _dial_with_plan(self, plan: ConnectPlan, now: float) -> None:
        if plan.route is Route.PUNCHED:
            self._connect_s = PUNCH_DURATION_S
            self._welcome_deadline += PUNCH_DURATION_S
        self.connect_with(plan)
        self._queue_hello(now)

    def _queue_hello(self, now: float) -> None:
        """Queue the hello, always the link's first frame: libzmq sends it after the handshake.

        If the connection has failed already there is no queue for it, and the monitor is about to report that.
        """
        self._connect_deadline = now + min(self._connect_s, DIAL_TIMEOUT_S * self.timeout_fraction)
        queue(self.socket, [self._hello])

    def _on_lookup_done(self, lookup: Future[list[str]], now: float) -> Iterator[WireEvent]:
        try:
            self._dial_addresses(lookup.result(), now)
        except (NetworkError, zmq.ZMQError) as error:
            yield self._fail("UNREACHABLE", str(error))

    def _try_next_or_fail(self, now: float) -> Iterator[WireEvent]:
        """Give up the current IP address, and go on to the next if there is one."""
        if now < self._welcome_deadline and (self.try_any_port() or self.try_next()):
            self._stage = "UNREACHABLE"
            self._queue_hello(now)
        else:
            yield self._fail(self._furthest_stage, self._failure_reason(now))

    def _failure_reason(self, now: float) -> str:
        if self._lookup is not None:
            return (
                f"the name {tcp.parse_host(self.address)} is still being looked up; is this machine's name server up?"
            )
        is_silent = self._stage == self._furthest_stage == "NO_HANDSHAKE" and now >= self._welcome_deadline
        default_reason = _SILENT_PORT_REASON if is_silent else _FAILURE_REASON_BY_STAGE[self._furthest_stage]
        return _FAILURE_REASON_BY_ROUTE_AND_STAGE.get((self.plan.route, self._furthest_stage), default_reason)

    def _on_reply(self, message: Message) -> WireEvent:
        """Read the peer's first message, which answers our hello: a welcome or a refusal."""
        self._context.ledger.record("received", "handshake", message.wire_bytes)
        try:
            reply = parse_reply(b"".join(message.bodies()), self.peer)
        except PeerError as error:
            return self._fail(error.code, str(error))
        if isinstance(reply, HelloRefusal):
            return self._fail(reply.code, self._refusal_message(reply))
        self.is_up = True
        self.welcome = reply
        route = self.plan.route
        observed_address = (
            "" if route is Route.RELAYED or self.is_detour else tcp.remote_address(self._backlog_guard.connection)
        )
        return LinkUp(
            self.peer,
            dialed=True,
            address=self.address,
            greeting=reply.greeting,
            route=route,
            observed_address=observed_address,
        )

    def _refusal_message(self, refusal: HelloRefusal) -> str:
        """Return the message to show the user for a refusal.

        A member creates a fresh permit for each dial. If the peer considers it expired, their clocks differ.
        """
        if refusal.code == "TICKET_EXPIRED" and self._is_member:
            return (
                f"our clock and that member's differ by over {MEMBER_PERMIT_S // 60} minutes; correct the wrong clock"
            )
        return refusal.reason

    def _on_event(self, event: int, now: float) -> Iterator[WireEvent]:
        if event == zmq.EVENT_CONNECTED:
            self._enter_stage("NO_HANDSHAKE")
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._enter_stage("NO_WELCOME")
        elif event in HANDSHAKE_FAILURES:
            yield FramesDropped(self.peer, "HANDSHAKE_FAILED", 1)
        elif event in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED) and not self.is_over:
            if self.is_up:
                self.is_up = False
                self.is_over = True
                yield LinkDown(self.peer, "the connection was lost")
            else:
                yield from self._try_next_or_fail(now)

    def _enter_stage(self, stage: str) -> None:
        self._stage = stage
        self._furthest_stage = max(self._furthest_stage, stage, key=list(_FAILURE_REASON_BY_STAGE).index)

    def _fail(self, code: str, reason: str) -> LinkRefused:
        self.is_over = True
        return LinkRefused(self.peer, self.address, code, reason)
