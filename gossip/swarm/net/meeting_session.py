"""Keeps a node's control connection to a meeting point, to receive calls and to call others.

A call is a request to be introduced to another node, that is, to exchange addresses with it.

The connection uses the node's hole-punching port, so the meeting point ("point" for short) sees the public port that
the router maps it to. The point is not trusted: its frames are validated, its introductions are rate-limited, and peers
are authenticated end to end by ZeroMQ's CURVE handshake.
"""

import asyncio
import collections
import contextlib
import errno
import itertools
import random
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from gossip.errors import NetworkError, PeerError
from gossip.platforms.network import NO_LINGER, share_port, socket_error_text
from gossip.swarm.net.interfaces import outgoing_address
from gossip.swarm.net.meeting import frames
from gossip.swarm.net.meeting.limits import DEFAULTS, RateLimiter
from gossip.swarm.net.meeting.proof import prove
from gossip.swarm.net.name_lookup import NameLookup
from gossip.swarm.net.security import KeyPair

CALL_TIMEOUT_S = 4.0
CONNECT_TIMEOUT_S = 3.0  # TCP connect timeout for each of the meeting point's IP addresses
KEEP_ALIVE_S = 15.0  # interval between keep-alives; much shorter than the idle timeout of NAT routers
ANSWER_TIMEOUT_S = 10.0  # timeout for the reply to a hello or a keep-alive
IDLE_DISCONNECT_S = 30.0  # a node that does not register disconnects this long after its last call
# Backoff before reconnecting. It doubles after each failure, up to the maximum.
RETRY_FIRST_S = 0.5
RETRY_MAX_S = 15.0
_EVENTS_MAX = 1_024  # max. events that are queued for `events`
# Connection failures that are caused by this machine.
_NO_ROUTE_REASON = "this machine has no route to it (it is offline, or lacks that IP version)"
_FIREWALL_REASON = "this machine's firewall forbids the connection"
_LOCAL_ERRORS: dict[int | None, str] = {
    **dict.fromkeys((errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT), _NO_ROUTE_REASON),
    **dict.fromkeys((errno.EPERM, errno.EACCES), _FIREWALL_REASON),
}

_REFUSALS = {
    frames.NOT_THERE: ("NOT_THERE", "that node is not registered at the meeting point {}"),
    frames.BUSY: ("BUSY", "the meeting point {} has too many calls"),
    frames.NO_RELAY: (
        "NO_RELAY",
        "that node does not answer directly (a router blocks it, or it is suspended), and the relay of {} is off or "
        "at its limit",
    ),
}


@dataclass(frozen=True, slots=True)
class Registered:
    """The point now forwards calls to us. `observed_address` is our IP:PORT as the point observes it."""

    observed_address: str


@dataclass(frozen=True, slots=True)
class MeetingPointUnreachable:
    """The point cannot be reached. Reported once for each outage."""

    reason: str


@dataclass(frozen=True, slots=True)
class Introduced:
    """The point has introduced a peer: start hole punching from `source_port` to `address` (IP:PORT).

    If `address` is "", RelayOffered follows directly. At the callee, `peer` is only the key that the caller claims.
    """

    token: str
    peer: bytes
    address: str
    is_caller: bool
    source_port: int


@dataclass(frozen=True, slots=True)
class RelayOffered:
    """Connect to the point at `proxy` (IP:PORT), and write `relay_preamble(token)` into that connection."""

    token: str
    proxy: str


@dataclass(frozen=True, slots=True)
class CallFailed:
    """A call has failed.

    `code` is UNREACHABLE (the point is down), NO_NETWORK (this machine is at fault), NOT_THERE, BUSY or NO_RELAY.
    """

    peer: bytes
    code: str
    reason: str


MeetingEvent = Registered | MeetingPointUnreachable | Introduced | RelayOffered | CallFailed


class _Request(NamedTuple):
    """A frame that the point has yet to answer."""

    peer: bytes
    frame: frames.Call | frames.RelayRequest


class MeetingSession:
    """Keeps the connection open on a background thread while the node is registered or calling. Thread-safe.

    Args:
        point: The meeting point's HOST:PORT.
        keys: The node's key pair.
        source_port: The local port, shared with the node's other sockets. If it is 0 or unavailable, any port is used.
        wake: Called from the session's thread after each event. It must not block.
        registers: Whether to register immediately.
    """

    def __init__(
        self, point: str, keys: KeyPair, *, source_port: int = 0, wake: Callable[[], None], registers: bool = False
    ) -> None:
        self.point = point
        self.is_registered = False
        self._keys = keys
        self._source_port = source_port
        self._wake = wake
        self._should_register = registers
        self._events: collections.deque[MeetingEvent] = collections.deque(maxlen=_EVENTS_MAX)
        self._lock = threading.RLock()  # guards `_is_closed` and `_events`
        self._is_closed = self._has_reported_outage = False
        self._request_ids = itertools.count(1)
        self._pending_requests: dict[int, _Request] = {}
        self._peer_by_token: dict[str, bytes] = {}  # the peer of each introduction for which no relay is offered yet
        self._incoming_call_limit = RateLimiter(DEFAULTS.calls_by_callee, time.perf_counter())
        self._last_request_at = 0.0
        self._writer: asyncio.StreamWriter | None = None  # set once the point has answered our hello
        # Our proof of key ownership for the latest connection; empty until the point has answered our hello on it.
        self._proof = b""
        self._observed_address = self._point_address = ""  # our IP:PORT as the point observes it, and the point's own
        self._connection_needed = asyncio.Event()
        self._lookup_finished = asyncio.Event()
        self._resolver = NameLookup(lambda: self._run_on_session_thread(self._lookup_finished.set))
        self._loop = asyncio.SelectorEventLoop()
        self._task = self._loop.create_task(self._stay_connected())
        self._thread = threading.Thread(target=self._run, name="meeting", daemon=True)
        self._thread.start()

    def register(self) -> None:
        """Register to receive calls. A Registered event follows, and again after each reconnection."""
        self._run_on_session_thread(self._register)

    def call(self, peer: bytes) -> None:
        """Ask to be introduced to `peer`. Introduced or CallFailed follows within CALL_TIMEOUT_S."""
        self._run_on_session_thread(
            lambda: self._send_request(peer, frames.Call(next(self._request_ids), self._keys.public, peer))
        )

    def ask_for_relay(self, token: str) -> None:
        """Request a relay for a call that this node has made.

        RelayOffered follows at both ends, or CallFailed. The request is ignored if the token is used or expired.
        """
        self._run_on_session_thread(lambda: self._ask_for_relay(token))

    def events(self) -> list[MeetingEvent]:
        """Remove and return the queued events, oldest first."""
        with self._lock:
            events = list(self._events)
            self._events.clear()
        return events

    def close(self) -> None:
        """End the connection and the thread. `wake` is not called afterwards."""
        with self._lock:
            self._run_on_session_thread(self._task.cancel)
            self._is_closed = True
        self._thread.join(1.0)

    def _run_on_session_thread(self, action: Callable[[], object]) -> None:
        with self._lock:
            if not self._is_closed:
                self._loop.call_soon_threadsafe(action)

    # Everything below runs on the session's thread.

    def _run(self) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)
        self._loop.run_until_complete(asyncio.sleep(0))  # lets the connection close
        self._loop.close()

    def _report(self, event: MeetingEvent) -> None:
        with self._lock:
            if not self._is_closed:
                self._events.append(event)
                self._wake()

    def _send(self, frame: frames.Frame) -> None:
        if self._writer and not self._writer.is_closing():
            self._writer.write(frames.encode(frame))

    def _register(self) -> None:
        if not self._should_register:
            self._should_register = True
            self._connection_needed.set()
            if self._writer:
                self._send(frames.Register(self._keys.public, self._proof))

    def _ask_for_relay(self, token: str) -> None:
        if peer := self._peer_by_token.get(token):
            self._send_request(peer, frames.RelayRequest(next(self._request_ids), bytes.fromhex(token)))

    def _send_request(self, peer: bytes, frame: frames.Call | frames.RelayRequest) -> None:
        self._pending_requests[frame.number] = _Request(peer, frame)
        self._last_request_at = time.perf_counter()
        reason = f"the meeting point {self.point} does not answer"
        self._loop.call_later(CALL_TIMEOUT_S, self._fail, frame.number, "UNREACHABLE", reason)
        self._connection_needed.set()
        self._send(frame)

    def _fail(self, request_id: int, code: str, reason: str) -> None:
        if request := self._pending_requests.pop(request_id, None):
            self._report(CallFailed(request.peer, code, reason))

    async def _stay_connected(self) -> None:
        retry_s = RETRY_FIRST_S
        while True:
            while not (self._should_register or self._pending_requests):
                self._connection_needed.clear()
                await self._connection_needed.wait()
            began_at = time.perf_counter()
            reason = await self._connect_and_serve()
            if not reason or (self._proof and not self._should_register and not self._pending_requests):
                continue
            if time.perf_counter() - began_at > RETRY_MAX_S and self._proof:
                retry_s = RETRY_FIRST_S
            self._on_lost(reason)
            self._connection_needed.clear()
            with contextlib.suppress(TimeoutError):  # a new call ends the backoff early
                async with asyncio.timeout(retry_s * random.uniform(0.5, 1.0)):  # jitter spreads out the reconnections
                    await self._connection_needed.wait()
            retry_s = min(2 * retry_s, RETRY_MAX_S)

    def _on_lost(self, reason: str) -> None:
        if not self._has_reported_outage:
            self._has_reported_outage = True
            self._report(MeetingPointUnreachable(reason))
        # Fail the pending requests only if this connection never got an answer. A server that did answer may just be
        # restarting, so the requests are kept and resent on the next connection.
        if not self._proof:
            code = "NO_NETWORK" if reason in _LOCAL_ERRORS.values() else "UNREACHABLE"
            for request_id in list(self._pending_requests):
                self._fail(request_id, code, f"the meeting point {self.point} cannot be reached: {reason}")

    async def _connect_and_serve(self) -> str:
        """Connect and handle frames. Return why the connection failed or ended; "" if it was no longer needed."""
        self._proof = b""
        try:
            reader, writer = await asyncio.open_connection(sock=await self._connect())
            try:
                await self._serve(reader, writer)
            finally:
                self._writer = None
                self.is_registered = False
                writer.transport.abort()
        except PeerError:
            return "the server there is not a meeting point of this version"
        except NetworkError as error:
            return str(error)
        except OSError as error:
            return (
                _LOCAL_ERRORS.get(error.errno, socket_error_text(error.errno).lower())
                if error.errno
                else "it does not answer"
            )
        return ""

    async def _connect(self) -> socket.socket:
        """Return a connection to the first of the point's IP addresses that answers. Raises OSError or NetworkError."""
        lookup = self._resolver.look_up(self.point)
        while not lookup.done():
            await self._lookup_finished.wait()
            self._lookup_finished.clear()
        if lookup.exception() and not outgoing_address():
            raise NetworkError(_NO_ROUTE_REASON)
        failure: Exception = NetworkError("its host name resolves to no IP address")
        for self._point_address in lookup.result():
            for port in dict.fromkeys((self._source_port, 0)):  # the hole-punching port first, then any free port
                try:
                    return await _open_connection(self._point_address, port)
                except OSError as error:
                    failure = error
                    if error.errno not in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES):
                        break
        raise failure

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle frames and send keep-alives while the connection is needed.

        Raises OSError, NetworkError or PeerError.
        """
        parser = frames.Parser()
        writer.write(frames.encode(frames.Hello()))
        is_awaiting_answer = True
        sent_at = time.perf_counter()
        while (
            self._should_register
            or self._pending_requests
            or time.perf_counter() < self._last_request_at + IDLE_DISCONNECT_S
        ):
            remaining_s = sent_at + (ANSWER_TIMEOUT_S if is_awaiting_answer else KEEP_ALIVE_S) - time.perf_counter()
            try:
                async with asyncio.timeout(remaining_s):
                    data = await reader.read(1_024)
            except TimeoutError:
                if is_awaiting_answer:
                    raise
                self._send(frames.KeepAlive())
                is_awaiting_answer = True
                sent_at = time.perf_counter()
                continue
            if not data:
                raise NetworkError("it has closed the connection")
            for frame in parser.feed(data):
                is_awaiting_answer = False
                if self._writer:
                    self._on_frame(frame, writer.get_extra_info("sockname")[1])
                else:
                    self._on_challenge(frame, writer)

    def _on_challenge(self, frame: frames.Frame, writer: asyncio.StreamWriter) -> None:
        if not isinstance(frame, frames.Challenge) or frame.magic != frames.MAGIC:
            raise PeerError("MALFORMED", "expected a challenge of this protocol version")
        self._proof = prove(self._keys.secret, frame.key)
        self._writer = writer
        self._observed_address = frames.unpack_address(frame.observed_address)
        if self._should_register:
            self._send(frames.Register(self._keys.public, self._proof))
        else:
            self._has_reported_outage = False
        for request in self._pending_requests.values():
            self._send(request.frame)

    def _on_frame(self, frame: frames.Frame, source_port: int) -> None:
        match frame:
            case frames.Accepted() if self._should_register and not self.is_registered:
                self.is_registered = True
                self._has_reported_outage = False
                self._report(Registered(self._observed_address))
            case frames.Introduction():
                self._on_introduction(frame, source_port)
            case frames.RelayOffer(token) if self._peer_by_token.pop(token.hex(), None):
                self._pending_requests = {
                    request_id: request
                    for request_id, request in self._pending_requests.items()
                    if request.frame != frames.RelayRequest(request_id, token)
                }
                self._report(RelayOffered(token.hex(), self._point_address))
            case frames.Refusal(request_id, code):
                name, reason = _REFUSALS.get(code, _REFUSALS[frames.BUSY])
                self._fail(request_id, name, reason.format(self.point))

    def _on_introduction(self, frame: frames.Introduction, source_port: int) -> None:
        """Report an introduction. `frame.number` is the id of our request, or 0 if another node has called us."""
        if request := self._pending_requests.pop(frame.number, None):
            peer = request.peer
        elif not frame.number and self.is_registered and self._incoming_call_limit.take(time.perf_counter()):
            peer = frame.peer
        else:
            return
        token = frame.token.hex()
        self._peer_by_token[token] = peer
        self._loop.call_later(DEFAULTS.token_s, self._peer_by_token.pop, token, None)
        self._report(
            Introduced(token, peer, frames.unpack_address(frame.peer_address), bool(frame.number), source_port)
        )


async def _open_connection(address: str, source_port: int) -> socket.socket:
    """Return a connection to IP:PORT from a port that other sockets use too. Raises OSError."""
    host, _, port = address.rpartition(":")
    family, kind, _, _, sockaddr = socket.getaddrinfo(
        host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    sock = socket.socket(family, kind, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        share_port(sock)
        # Close by a reset: TIME_WAIT would block the next connection, which has the same ports and addresses.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
        sock.bind(("", source_port))
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock
