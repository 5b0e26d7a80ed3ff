"""An outgoing link to one peer: (host name looked up ->) dialing -> up -> over, or dialing -> refused.

A link is never reopened: another dial makes a new one. The socket's `curve_serverkey` is the peer's public key, so only
the holder of that key can finish the handshake.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

import zmq
from zmq.utils import z85

from gossip.errors import NetworkError, PeerError
from gossip.net import tcp
from gossip.net.ledger import LinkMeter, message_bytes
from gossip.net.name_lookup import host_of
from gossip.net.security import MEMBER_PERMIT_S, HelloRefusal, KeyPair, Welcome, parse_reply, routing_id_with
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
from gossip.protocol.interface.messages import Greeting
from gossip.protocol.interface.wire_events import (
    DIAL_PATIENCE_S,
    AddressTried,
    FramesDropped,
    LinkDown,
    LinkRefused,
    LinkUp,
    WireEvent,
)

# From the dial to the welcome. Short enough to report a wrong ticket or a dead seed within 5 s, end to end.
DIAL_TIMEOUT_S = DIAL_PATIENCE_S
TURNS_MAX = 1_024  # addresses that are remembered to be dialed by the detour next

# The stages of a link before it is up, in their order, and what it means if it ends there.
_FAILURES = {
    "UNREACHABLE": "nothing answers there; is that node running, and its port open to us?",
    "NO_HANDSHAKE": "something answers there, but it does not hold the expected key (the ticket is wrong, "
    "that node has a new key, or another program has its port now), or it bans ours, or it is still starting",
    "NO_WELCOME": "it did not answer our hello",
}


class Detour:
    """Another way to members that this machine cannot reach by itself."""

    def __init__(self, lead: Callable[[str], str]) -> None:
        """lead(IP:PORT) -> the IP:PORT to dial in its place. It may raise OSError."""
        self.lead = lead
        # IP:PORT that did not answer us directly. The next dial takes the detour alone: all of its time may be needed.
        self._turns: dict[str, bool] = {}

    def begin_turn(self, number: str) -> None:
        self._turns[number] = True
        if len(self._turns) > TURNS_MAX:
            del self._turns[next(iter(self._turns))]

    def end_turn(self, number: str) -> bool:
        """Whether this dial takes the detour alone. The one after it does not."""
        return self._turns.pop(number, False)


class _Attempts:
    """Connects to the IP addresses of one host, one after the other, each with a new socket; then by the detour.

    An open socket is registered with `poller`. Raises ZMQError where the process may have no more sockets.
    """

    def __init__(
        self,
        context: zmq.Context,
        poller: zmq.Poller,
        keys: KeyPair,
        peer: bytes,
        detour: Detour | None = None,
        greeting: Greeting | None = None,
    ) -> None:
        self._greeting = greeting
        self._context, self._poller, self._keys, self._peer, self._detour = context, poller, keys, peer, detour
        self._untried: list[tuple[str, Detour | None]] = []
        self.share = 1.0  # of the dial's time: what each IP address gets
        self._use(*open_monitored(context, zmq.DEALER, keys))

    def begin(self, numbers: Sequence[str]) -> None:
        """Connect to the first of `numbers`, IP:PORT each. Raises ZMQError if libzmq cannot dial it."""
        detour = self._detour
        turns = [number for number in numbers if detour.end_turn(number)] if detour else []
        ways = [detour] if turns else [None, detour] if detour else [None]
        self._untried = [(number, way) for way in ways for number in turns or numbers]
        self.share = 1 / len(self._untried)
        self._connect(*self._untried.pop(0))

    def try_next(self) -> bool:
        """Connect to the next IP address; False if there is none."""
        while self._untried:
            number, way = self._untried.pop(0)
            if way is not None:
                way.begin_turn(number)
            with contextlib.suppress(zmq.ZMQError):
                opened = open_monitored(self._context, zmq.DEALER, self._keys)
                self.close(0)
                self._use(*opened)
                self._connect(number, way)
                return True
        return False

    def _connect(self, number: str, detour: Detour | None) -> None:
        try:
            place = detour.lead(number) if detour else number
        except OSError as error:
            raise zmq.ZMQError(errno.EHOSTUNREACH) from error
        self.socket.connect(f"tcp://{place}")

    def close(self, linger_s: float) -> None:
        self._poller.unregister(self.socket)
        self._poller.unregister(self.monitor)
        close_monitored(self.socket, self.monitor, linger_s)

    def _use(self, socket: zmq.Socket, monitor: zmq.Socket) -> None:
        socket.curve_serverkey = z85.encode(self._peer)
        if self._greeting is not None:
            socket.setsockopt(zmq.ROUTING_ID, routing_id_with(self._greeting))
        self.socket, self.monitor = socket, monitor
        self._poller.register(socket, zmq.POLLIN)
        self._poller.register(monitor, zmq.POLLIN)


class Trial:
    """Tests whether `peer` answers at `address`, by a handshake alone: no hello, no link.

    numbers: the IP addresses of `address`, once they are looked up. Raises ZMQError if there is no socket left.
    """

    def __init__(
        self,
        context: zmq.Context,
        poller: zmq.Poller,
        keys: KeyPair,
        peer: bytes,
        address: str,
        numbers: Future[list[str]],
        now: float,
        detour: Detour | None = None,
    ) -> None:
        self.peer = peer
        self.address = address
        self._end = now + DIAL_TIMEOUT_S
        self.deadline = self._end  # for the current IP address
        self._code = "UNREACHABLE"  # the result if nothing more happens
        self._numbers: Future[list[str]] | None = numbers
        self._attempts = _Attempts(context, poller, keys, peer, detour)

    def outcome(self, now: float) -> AddressTried | None:
        """The result, or None while there is none yet."""
        if self._numbers is not None and self._numbers.done():
            numbers, self._numbers = self._numbers, None
            try:
                self._attempts.begin(numbers.result())
            except (NetworkError, zmq.ZMQError):
                return AddressTried(self.peer, self.address, self._code)
            self.deadline = now + (self._end - now) * self._attempts.share
        has_failed = now >= self.deadline
        for event, _ in monitor_events(self._attempts.monitor):
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                return AddressTried(self.peer, self.address, "")
            if event == zmq.EVENT_CONNECTED:
                self._code = "NO_HANDSHAKE"
            has_failed = has_failed or event in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED)
        if not has_failed:
            return None
        if now < self._end and self._attempts.try_next():
            self.deadline = min(self._end, now + DIAL_TIMEOUT_S * self._attempts.share)
            return None
        return AddressTried(self.peer, self.address, self._code)

    def close(self) -> None:
        self._attempts.close(0)


class DialedLink:
    """One outgoing link, from the dial to its end."""

    def __init__(
        self,
        context: zmq.Context,
        poller: zmq.Poller,
        keys: KeyPair,
        peer: bytes,
        address: str,
        numbers: Future[list[str]],
        hello: bytes,
        intake: Intake,
        now: float,
        *,
        greeting: Greeting,
        is_member: bool = True,
        connect_s: float = DIAL_PATIENCE_S,
        detour: Detour | None = None,
    ) -> None:
        """numbers: the IP addresses of `address`, once they are looked up. Raises ZMQError if libzmq cannot dial.

        is_member: the hello's permit is one that we made ourselves, just now. connect_s: timeout of the TCP connection;
        libzmq's own is the kernel's, two minutes.
        """
        self.peer = peer
        self.address = address
        self.is_up = False
        self.is_over = False
        self.welcome: Welcome | None = None  # set once the link is up
        self._welcome_by = now + DIAL_TIMEOUT_S
        self._connect_s = connect_s
        self._connect_by = math.inf  # set once the IP addresses are known
        self._stage = self._furthest = "UNREACHABLE"  # at the current IP address, and at any so far
        self._numbers: Future[list[str]] | None = numbers  # None once we connect
        self._hello = hello
        self._opening_bytes = len(routing_id_with(greeting)) + message_bytes([hello])
        self._is_member = is_member
        self._intake = intake
        self._meter: LinkMeter | None = None
        self._inflow = tcp.Inflow(None, now)
        self._attempts = _Attempts(context, poller, keys, peer, detour, greeting)
        if numbers.done() and not numbers.exception():
            try:
                self._begin(numbers.result(), now)
            except zmq.ZMQError:
                self.close(0, now)
                raise

    @property
    def socket(self) -> zmq.Socket:
        return self._attempts.socket

    @property
    def monitor(self) -> zmq.Socket:
        return self._attempts.monitor

    @property
    def deadline(self) -> float:
        """When the current IP address is given up, unless it has got further by then."""
        return min(self._welcome_by, self._connect_by) if self._stage == "UNREACHABLE" else self._welcome_by

    def send(self, frames: Sequence[bytes]) -> bool:
        return queue(self.socket, frames)

    def read(self, now: float) -> Iterator[WireEvent]:
        """Take events before messages, and act on them after: what came before the link broke is still read."""
        events = list(monitor_events(self.monitor))
        if any(event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event, _ in events):
            self._meter = LinkMeter(self._intake.ledger, dialed=True, now=now)
            self._intake.ledger.record("sent", "handshake", self._opening_bytes)
        for message in messages(self.socket):
            self._inflow.on_message(message.wire_bytes)
            yield self._intake.receive(self.peer, message) if self.is_up else self._on_reply(message)
            if self.is_over:
                return
        monitor = self.monitor
        for event, fd in events:
            if self.monitor is monitor:  # else we have gone on to the next IP address
                yield from self._on_event(event, fd, now)

    def on_time(self, now: float) -> Iterator[WireEvent]:
        if self._meter is not None:
            self._meter.settle(now)
        if self._numbers is not None and self._numbers.done():
            yield from self._on_numbers(self._numbers, now)
        if not self.is_up and not self.is_over and now >= self.deadline:
            yield from self._give_up(now)
        if self._inflow.is_endless(now, is_known=True):
            self._intake.guard.on_endless(self.peer)
            yield FramesDropped(self.peer, "ENDLESS", 1)

    def close(self, linger_s: float, now: float) -> None:
        """End the link for good. Queued messages get `linger_s` to be sent."""
        self.is_up, self.is_over = False, True
        if self._meter is not None:
            self._meter.settle(now)
        self._attempts.close(linger_s)

    def _begin(self, numbers: Sequence[str], now: float) -> None:
        self._numbers = None
        self._attempts.begin(numbers)
        self._say_hello(now)

    def _say_hello(self, now: float) -> None:
        """Queue the hello, always the link's first frame: libzmq sends it after the handshake.

        If the connection has failed already there is no queue for it, and the monitor is about to report that.
        """
        self._connect_by = now + min(self._connect_s, DIAL_TIMEOUT_S * self._attempts.share)
        queue(self.socket, [self._hello])

    def _on_numbers(self, numbers: Future[list[str]], now: float) -> Iterator[WireEvent]:
        try:
            self._begin(numbers.result(), now)
        except (NetworkError, zmq.ZMQError) as error:
            yield self._fail("UNREACHABLE", str(error))

    def _give_up(self, now: float) -> Iterator[WireEvent]:
        """Give up the current IP address, and go on to the next if there is one."""
        if now < self._welcome_by and self._attempts.try_next():
            self._stage = "UNREACHABLE"
            self._say_hello(now)
        else:
            yield self._fail(self._furthest, self._what_failed())

    def _what_failed(self) -> str:
        if self._numbers is not None:
            return f"the name {host_of(self.address)} is still being looked up; is this machine's name server up?"
        return _FAILURES[self._furthest]

    def _on_reply(self, message: Message) -> WireEvent:
        """Read the peer's first message, which answers our hello: a welcome or a refusal."""
        self._intake.ledger.record("received", "handshake", message.wire_bytes)
        try:
            reply = parse_reply(b"".join(message.bodies()), self.peer)
        except PeerError as error:
            return self._fail(error.code, str(error))
        if isinstance(reply, HelloRefusal):
            return self._fail(reply.code, self._reason(reply))
        self.is_up, self.welcome = True, reply
        return LinkUp(self.peer, dialed=True, address=self.address, greeting=reply.greeting)

    def _reason(self, refusal: HelloRefusal) -> str:
        """Why we were refused, for a person.

        A member has no ticket that could expire: it made its permit just now. If that has expired, the clocks differ.
        """
        if refusal.code == "TICKET_EXPIRED" and self._is_member:
            return (
                f"our clock and that member's differ by over {MEMBER_PERMIT_S // 60} minutes; set the one that is off"
            )
        return refusal.reason

    def _on_event(self, event: int, fd: int, now: float) -> Iterator[WireEvent]:
        if event == zmq.EVENT_CONNECTED:
            self._reach("NO_HANDSHAKE")
            self._inflow = tcp.Inflow(tcp.connection_of(fd), now)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._reach("NO_WELCOME")
        elif event in HANDSHAKE_FAILURES:
            yield FramesDropped(self.peer, "HANDSHAKE_FAILED", 1)
        elif event in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED) and not self.is_over:
            if self.is_up:
                self.is_up, self.is_over = False, True
                yield LinkDown(self.peer, "the connection was lost")
            else:
                yield from self._give_up(now)

    def _reach(self, stage: str) -> None:
        self._stage = stage
        self._furthest = max(self._furthest, stage, key=list(_FAILURES).index)

    def _fail(self, code: str, reason: str) -> LinkRefused:
        self.is_over = True
        return LinkRefused(self.peer, self.address, code, reason)
