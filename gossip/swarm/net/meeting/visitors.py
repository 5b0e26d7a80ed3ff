"""Handles a meeting point's client connections: their registrations, introductions and relays.

In a call, one node asks for a registered node. The server then introduces the two, by sending each the other's address
and a one-time token for the relay.

Everything runs on one event loop. A client that breaks the protocol is counted and disconnected. A node only ever
learns the address from which the other end of a call has connected, so a caller cannot direct it at a third party.
"""

import asyncio
import ipaddress
import secrets
import time
from dataclasses import dataclass
from typing import cast

from gossip.errors import PeerError
from gossip.swarm.net.meeting import frames
from gossip.swarm.net.meeting.limits import Counters, Limits, RateLimiter
from gossip.swarm.net.meeting.opening import FIRST_BYTES, PreambleReader
from gossip.swarm.net.meeting.proof import Verifier
from gossip.swarm.net.meeting.relay import READ_BYTES, DailyBudget, Forwarder

_CONTROL_READ_BYTES = 1_024  # bytes per read, so that one connection cannot hold up the others
_UNSENT_BYTES_MAX = 8_192  # a control connection with more unsent bytes, beyond the kernel's buffer, is closed


@dataclass(slots=True)
class _AddressUsage:
    """The call rate limit and the connection count of one source address."""

    call_limit: RateLimiter
    connections: int = 0


@dataclass(slots=True)
class _Introduction:
    """A call whose relay tokens have not expired. `clients` and `tokens` are ordered (caller, callee)."""

    clients: tuple[ClientConnection, ClientConnection]
    tokens: tuple[bytes, bytes]
    expires_at: float
    is_relay_offered: bool = False  # whether both sides have been told to use the relay
    first: ClientConnection | None = None  # the relay connection that arrived first, and waits for the second


class MeetingState:
    """The state of a meeting point. Times are monotonic seconds."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.counters = Counters()
        self.buffer = memoryview(bytearray(READ_BYTES))  # shared by all reads, which copy its content at once
        self.clients: dict[ClientConnection, _AddressUsage] = {}
        self._usage_by_address: dict[bytes, _AddressUsage] = {}
        self._registered: dict[bytes, ClientConnection] = {}
        self._by_token: dict[bytes, _Introduction] = {}
        self._budget = DailyBudget(limits.relay_bytes_per_day, time.perf_counter())

    def admit(self, client: ClientConnection, now: float) -> bool:
        limits = self.limits
        address = client.ip.packed[:8]  # an IPv6 /64, or a whole IPv4 address
        usage = self._usage_by_address.get(address) or _AddressUsage(RateLimiter(limits.calls_by_address, now))
        if (
            len(self.clients) >= limits.connections_max
            or usage.connections >= limits.connections_by_address_max
            or (address not in self._usage_by_address and len(self._usage_by_address) >= 2 * limits.connections_max)
        ):
            self.counters.over_limit += 1
            return False
        usage.connections += 1
        self._usage_by_address[address] = self.clients[client] = usage
        self.counters.connections = len(self.clients)
        return True

    def remove(self, client: ClientConnection) -> None:
        if usage := self.clients.pop(client, None):
            usage.connections -= 1
        if self._registered.get(client.key) is client:
            del self._registered[client.key]
        if relay_peer := client.relay_peer:
            client.relay_peer = relay_peer.relay_peer = None
            self.counters.relays -= 1
            relay_peer.transport.close()  # flushes its write buffer first
        self.counters.connections = len(self.clients)
        self.counters.waiting = len(self._registered)

    def sweep(self, now: float) -> None:
        """Close timed-out connections, and drop expired tokens and idle addresses."""
        for client in [client for client in self.clients if now >= client.expires_at]:
            self.counters.timed_out += 1
            client.transport.abort()
        self._by_token = {token: call for token, call in self._by_token.items() if now < call.expires_at}
        self.counters.is_day_used_up = self.limits.relay_bytes_per_day > 0 and self._budget.is_used_up(now)
        # An address is remembered until its rate limiter has refilled, so that reconnecting does not reset its limit.
        self._usage_by_address = {
            address: usage
            for address, usage in self._usage_by_address.items()
            if usage.connections or not usage.call_limit.is_full(now)
        }

    def register(self, client: ClientConnection) -> None:
        """Route the calls for the client's key to this client.

        An older connection with that key is closed, because it is left over from before the node restarted.
        """
        if previous := self._registered.get(client.key):
            previous.transport.abort()
        self._registered[client.key] = client
        self.counters.waiting = len(self._registered)

    def call(self, caller: ClientConnection, call: frames.Call, now: float) -> None:
        if not (caller.outgoing_call_limit.take(now) and self.clients[caller].call_limit.take(now)):
            return self._refuse(caller, call.number, frames.BUSY)
        callee = self._registered.get(call.callee)
        if callee is None or callee is caller:
            self.counters.not_there += 1
            return caller.send(frames.Refusal(call.number, frames.NOT_THERE))
        # Each introduction has two tokens.
        if len(self._by_token) + 2 > 2 * self.limits.introductions_max or not callee.incoming_call_limit.take(now):
            return self._refuse(caller, call.number, frames.BUSY)
        can_punch = caller.ip.version == callee.ip.version
        if not can_punch and not self._can_relay(now):
            return self._refuse(caller, call.number, frames.NO_RELAY)
        tokens = secrets.token_bytes(frames.TOKEN_BYTES), secrets.token_bytes(frames.TOKEN_BYTES)
        introduction = _Introduction((caller, callee), tokens, now + self.limits.token_s)
        self._by_token |= dict.fromkeys(tokens, introduction)
        self.counters.introductions += 1
        addresses = (
            (caller.packed_address, callee.packed_address) if can_punch else (frames.NO_ADDRESS, frames.NO_ADDRESS)
        )
        # The callee has made no request, so its introduction has the request id 0.
        callee.send(frames.Introduction(0, tokens[1], call.caller, addresses[0]))
        caller.send(frames.Introduction(call.number, tokens[0], call.callee, addresses[1]))
        if not can_punch:
            self._offer_relay(introduction)
        return None

    def request_relay(self, caller: ClientConnection, request: frames.RelayRequest, now: float) -> None:
        introduction = self._by_token.get(request.token)
        if introduction is None or request.token != introduction.tokens[0] or introduction.is_relay_offered:
            self.counters.replayed += 1
            caller.send(frames.Refusal(request.number, frames.NO_RELAY))
        elif not self._can_relay(now):
            self._refuse(caller, request.number, frames.NO_RELAY)
        else:
            self._offer_relay(introduction)

    def pair(self, client: ClientConnection, token: bytes, now: float) -> None:
        """Redeem a relay token, and start relaying if the other end has connected.

        Raises PeerError for an invalid token.
        """
        introduction = self._by_token.pop(token, None)
        if introduction is None or not introduction.is_relay_offered:
            raise PeerError("REPLAYED", "no relay is offered for this token")
        first = introduction.first
        if first is None:
            introduction.first = client
            client.expires_at = introduction.expires_at
        elif first.transport.is_closing():
            client.transport.abort()
        elif not self._can_relay(now):
            self.counters.over_limit += 1
            first.transport.abort()
            client.transport.abort()
        else:
            self.counters.relays += 1
            for source, sink in ((first, client), (client, first)):
                source.relay_peer = sink
                source.expires_at = now + self.limits.idle_s
                source.start_relaying(
                    Forwarder(source.transport, sink.transport, self.limits, self._budget, self.counters)
                )

    def _can_relay(self, now: float) -> bool:
        return self.counters.relays < self.limits.relays_max and not self._budget.is_used_up(now)

    def _offer_relay(self, introduction: _Introduction) -> None:
        introduction.is_relay_offered = True
        for client, token in zip(introduction.clients, introduction.tokens, strict=True):
            client.send(frames.RelayOffer(token))

    def _refuse(self, caller: ClientConnection, request_id: int, code: int) -> None:
        self.counters.over_limit += 1
        caller.send(frames.Refusal(request_id, code))


class ClientConnection(asyncio.BufferedProtocol):
    """One TCP connection. Its first byte decides whether it carries control frames, or one end of a relayed link."""

    transport: asyncio.Transport
    ip: ipaddress.IPv4Address | ipaddress.IPv6Address
    packed_address: bytes

    def __init__(self, state: MeetingState) -> None:
        limits = state.limits
        now = time.perf_counter()
        self.key = b""  # set once the node has proved that it owns the key
        self.expires_at = now + limits.greeting_s
        self.outgoing_call_limit = RateLimiter(limits.calls_by_connection, now)
        self.incoming_call_limit = RateLimiter(limits.calls_by_callee, now)
        self.relay_peer: ClientConnection | None = None  # the other end of a relayed link
        self.forwarder: Forwarder | None = None  # forwards this connection's bytes to the other end
        self._state = state
        self._frame_limit = RateLimiter(limits.frames_by_connection, now)
        self._reader: frames.Parser | PreambleReader | None = None
        self._verifier: Verifier | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if (source := transport.get_extra_info("peername")) is None:  # it was reset before we accepted it
            return self.transport.abort()
        ip = ipaddress.ip_address(source[0].partition("%")[0])
        self.ip = getattr(ip, "ipv4_mapped", None) or ip
        self.packed_address = frames.pack_address(self.ip, source[1])
        if not self._state.admit(self, time.perf_counter()):
            self.transport.abort()
        return None

    def connection_lost(self, error: Exception | None) -> None:
        self._state.remove(self)

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._state.buffer[: self.forwarder.read_bytes if self.forwarder else _CONTROL_READ_BYTES]

    def buffer_updated(self, size: int) -> None:
        data = bytes(self._state.buffer[:size])
        now = time.perf_counter()
        counters = self._state.counters
        if self.forwarder:
            self.expires_at = now + self._state.limits.idle_s
            self.forwarder.copy(data, now)
            return
        try:
            self._read(data, now)
        except PeerError as error:
            counter = error.code.lower()
            setattr(counters, counter, getattr(counters, counter) + 1)
            self.transport.abort()

    def pause_writing(self) -> None:
        if self.relay_peer and self.relay_peer.forwarder:
            self.relay_peer.forwarder.set_sink_full(True)

    def resume_writing(self) -> None:
        if self.relay_peer and self.relay_peer.forwarder:
            self.relay_peer.forwarder.set_sink_full(False)

    def start_relaying(self, forwarder: Forwarder) -> None:
        self.forwarder = forwarder
        forwarder.copy(cast(PreambleReader, self._reader).buffered, time.perf_counter())

    def send(self, frame: frames.Frame) -> None:
        if self.transport.is_closing():
            return
        self.transport.write(frames.encode(frame))
        if self.transport.get_write_buffer_size() > _UNSENT_BYTES_MAX:
            self._state.counters.over_limit += 1
            self.transport.abort()

    def _read(self, data: bytes, now: float) -> None:
        """Parse and handle received bytes. Raises PeerError, whose code names a field of `Counters`."""
        if self._reader is None:
            self._reader = PreambleReader() if data[0] in FIRST_BYTES else frames.Parser()
        if isinstance(self._reader, PreambleReader):
            if token := self._reader.feed(data):
                self._state.pair(self, token, now)
            return
        for frame in self._reader.feed(data):
            if not self._frame_limit.take(now):
                raise PeerError("OVER_LIMIT", "too many frames")
            self._on_frame(frame, now)
            self.expires_at = now + self._state.limits.idle_s

    def _on_frame(self, frame: frames.Frame, now: float) -> None:
        if self._verifier is None:
            if frame != frames.Hello():
                raise PeerError("MALFORMED", "no hello message of this protocol version")
            self._verifier = Verifier()
            self.send(frames.Challenge(frames.MAGIC, self._verifier.challenge, self.packed_address))
            return
        match frame:
            case frames.KeepAlive():
                self.send(frame)
            case frames.Register(key, proof):
                if self.key or not self._verifier.accepts(key, proof):
                    raise PeerError("REPLAYED", "no fresh proof that the client owns this key")
                self.key = key
                self._state.register(self)
                self.send(frames.Accepted())
            case frames.Call() if frame.number:
                self._state.call(self, frame, now)
            case frames.RelayRequest():
                self._state.request_relay(self, frame, now)
            case _:
                raise PeerError("MALFORMED", f"an unexpected {type(frame).__name__}")
