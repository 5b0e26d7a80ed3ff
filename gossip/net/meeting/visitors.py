"""Handles a meeting point's client connections (visitors): their registrations, introductions and relays.

Everything runs on one event loop. A client that breaks the protocol is counted and disconnected. A node only ever
learns the address from which the other end of a call has connected, so a caller cannot direct it at a third party.
"""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
import time
from dataclasses import dataclass
from typing import cast

from gossip.errors import PeerError
from gossip.net.meeting import frames
from gossip.net.meeting.limits import Allowance, Counters, Limits
from gossip.net.meeting.opening import FIRST_BYTES, OpeningReader
from gossip.net.meeting.proof import Verifier
from gossip.net.meeting.relay import READ_BYTES, DailyBudget, Direction

_CONTROL_READ_BYTES = 1_024  # at a time, so that one connection cannot hold up the others
_UNSENT_BYTES_MAX = 8_192  # a control connection with more unsent bytes, beyond the kernel's buffer, is closed


@dataclass(slots=True)
class _Origin:
    """The call rate limit and the connection count of one source address."""

    calls: Allowance
    connections: int = 0


@dataclass(slots=True)
class _Introduced:
    """A call whose tokens are valid. Both pairs name the caller first."""

    visitors: tuple[Visitor, Visitor]
    tokens: tuple[bytes, bytes]
    expires_at: float
    is_offered: bool = False
    first: Visitor | None = None  # the relay connection that waits for the other


class Tables:
    """The state of a meeting point. Times are monotonic seconds."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.counters = Counters()
        self.buffer = memoryview(bytearray(READ_BYTES))  # for every read: its content is copied at once
        self.visitors: dict[Visitor, _Origin] = {}
        self._origins: dict[bytes, _Origin] = {}
        self._waiting: dict[bytes, Visitor] = {}
        self._by_token: dict[bytes, _Introduced] = {}
        self._budget = DailyBudget(limits.relay_bytes_per_day, time.perf_counter())

    def admit(self, visitor: Visitor, now: float) -> bool:
        limits, address = self.limits, visitor.ip.packed[:8]
        origin = self._origins.get(address) or _Origin(Allowance(limits.calls_by_address, now))
        if (
            len(self.visitors) >= limits.connections_max
            or origin.connections >= limits.connections_by_address_max
            or (address not in self._origins and len(self._origins) >= 2 * limits.connections_max)
        ):
            self.counters.over_limit += 1
            return False
        origin.connections += 1
        self._origins[address] = self.visitors[visitor] = origin
        self.counters.connections = len(self.visitors)
        return True

    def remove(self, visitor: Visitor) -> None:
        if origin := self.visitors.pop(visitor, None):
            origin.connections -= 1
        if self._waiting.get(visitor.key) is visitor:
            del self._waiting[visitor.key]
        if other := visitor.other:
            visitor.other = other.other = None
            self.counters.relays -= 1
            other.transport.close()  # flushes its write buffer first
        self.counters.connections, self.counters.waiting = len(self.visitors), len(self._waiting)

    def sweep(self, now: float) -> None:
        """Close timed-out connections, and drop expired tokens and idle addresses."""
        for visitor in [visitor for visitor in self.visitors if now >= visitor.expires_at]:
            self.counters.timed_out += 1
            visitor.transport.abort()
        self._by_token = {token: call for token, call in self._by_token.items() if now < call.expires_at}
        self.counters.is_day_used_up = self.limits.relay_bytes_per_day > 0 and self._budget.is_used_up(now)
        # An address is remembered until its token bucket is full again, so that reconnecting gains nothing.
        self._origins = {at: it for at, it in self._origins.items() if it.connections or not it.calls.is_full(now)}

    def register(self, visitor: Visitor) -> None:
        """Route the calls for the visitor's key to it.

        An older connection with that key predates a restart, and is closed.
        """
        if older := self._waiting.get(visitor.key):
            older.transport.abort()
        self._waiting[visitor.key] = visitor
        self.counters.waiting = len(self._waiting)

    def call(self, caller: Visitor, call: frames.Call, now: float) -> None:
        if not (caller.calls_made.take(now) and self.visitors[caller].calls.take(now)):
            return self._refuse(caller, call.number, frames.BUSY)
        callee = self._waiting.get(call.callee)
        if callee is None or callee is caller:
            self.counters.not_there += 1
            return caller.send(frames.Refusal(call.number, frames.NOT_THERE))
        if len(self._by_token) + 2 > 2 * self.limits.introductions_max or not callee.calls_taken.take(now):
            return self._refuse(caller, call.number, frames.BUSY)
        can_punch = caller.ip.version == callee.ip.version
        if not can_punch and not self._can_relay(now):
            return self._refuse(caller, call.number, frames.NO_RELAY)
        tokens = secrets.token_bytes(frames.TOKEN_BYTES), secrets.token_bytes(frames.TOKEN_BYTES)
        introduced = _Introduced((caller, callee), tokens, now + self.limits.token_s)
        self._by_token |= dict.fromkeys(tokens, introduced)
        self.counters.introductions += 1
        places = (caller.place, callee.place) if can_punch else (frames.NO_PLACE, frames.NO_PLACE)
        callee.send(frames.Introduction(0, tokens[1], call.caller, places[0]))
        caller.send(frames.Introduction(call.number, tokens[0], call.callee, places[1]))
        if not can_punch:
            self._offer_relay(introduced)
        return None

    def request_relay(self, caller: Visitor, request: frames.RelayRequest, now: float) -> None:
        introduced = self._by_token.get(request.token)
        if introduced is None or request.token != introduced.tokens[0] or introduced.is_offered:
            self.counters.replayed += 1
            caller.send(frames.Refusal(request.number, frames.NO_RELAY))
        elif not self._can_relay(now):
            self._refuse(caller, request.number, frames.NO_RELAY)
        else:
            self._offer_relay(introduced)

    def pair(self, visitor: Visitor, token: bytes, now: float) -> None:
        """Redeem a relay token, and start relaying if the other end has connected.

        Raises PeerError for an invalid token.
        """
        introduced = self._by_token.pop(token, None)
        if introduced is None or not introduced.is_offered:
            raise PeerError("REPLAYED", "no relay is offered for this token")
        first = introduced.first
        if first is None:
            introduced.first, visitor.expires_at = visitor, introduced.expires_at
        elif first.transport.is_closing():
            visitor.transport.abort()
        elif not self._can_relay(now):
            self.counters.over_limit += 1
            first.transport.abort()
            visitor.transport.abort()
        else:
            self.counters.relays += 1
            for one, other in ((first, visitor), (visitor, first)):
                one.other, one.expires_at = other, now + self.limits.idle_s
                one.start_copying(Direction(one.transport, other.transport, self.limits, self._budget, self.counters))

    def _can_relay(self, now: float) -> bool:
        return self.counters.relays < self.limits.relays_max and not self._budget.is_used_up(now)

    def _offer_relay(self, introduced: _Introduced) -> None:
        introduced.is_offered = True
        for visitor, token in zip(introduced.visitors, introduced.tokens, strict=True):
            visitor.send(frames.RelayOffer(token))

    def _refuse(self, caller: Visitor, number: int, code: int) -> None:
        self.counters.over_limit += 1
        caller.send(frames.Refusal(number, code))


class Visitor(asyncio.BufferedProtocol):
    """One TCP connection. Its first byte decides whether it carries control frames, or one end of a relayed link."""

    transport: asyncio.Transport
    ip: ipaddress.IPv4Address | ipaddress.IPv6Address
    place: bytes

    def __init__(self, tables: Tables) -> None:
        limits, now = tables.limits, time.perf_counter()
        self.key = b""  # set once the node has proved that it owns the key
        self.expires_at = now + limits.greeting_s
        self.calls_made = Allowance(limits.calls_by_connection, now)
        self.calls_taken = Allowance(limits.calls_by_callee, now)
        self.other: Visitor | None = None  # the other end of a relayed link
        self.direction: Direction | None = None  # forwards this connection's bytes to the other end
        self._tables = tables
        self._frames = Allowance(limits.frames_by_connection, now)
        self._reader: frames.Parser | OpeningReader | None = None
        self._verifier: Verifier | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if (source := transport.get_extra_info("peername")) is None:  # it was reset before we accepted it
            return self.transport.abort()
        ip = ipaddress.ip_address(source[0].partition("%")[0])
        self.ip = getattr(ip, "ipv4_mapped", None) or ip
        self.place = frames.place_of(self.ip, source[1])
        if not self._tables.admit(self, time.perf_counter()):
            self.transport.abort()
        return None

    def connection_lost(self, error: Exception | None) -> None:
        self._tables.remove(self)

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._tables.buffer[: self.direction.read_bytes if self.direction else _CONTROL_READ_BYTES]

    def buffer_updated(self, size: int) -> None:
        data, now, counters = bytes(self._tables.buffer[:size]), time.perf_counter(), self._tables.counters
        if self.direction:
            self.expires_at = now + self._tables.limits.idle_s
            self.direction.copy(data, now)
            return
        try:
            self._read(data, now)
        except PeerError as error:
            counter = error.code.lower()
            setattr(counters, counter, getattr(counters, counter) + 1)
            self.transport.abort()

    def pause_writing(self) -> None:
        if self.other and self.other.direction:
            self.other.direction.set_sink_full(True)

    def resume_writing(self) -> None:
        if self.other and self.other.direction:
            self.other.direction.set_sink_full(False)

    def start_copying(self, direction: Direction) -> None:
        self.direction = direction
        direction.copy(cast(OpeningReader, self._reader).held, time.perf_counter())

    def send(self, frame: frames.Frame) -> None:
        if self.transport.is_closing():
            return
        self.transport.write(frames.encode(frame))
        if self.transport.get_write_buffer_size() > _UNSENT_BYTES_MAX:
            self._tables.counters.over_limit += 1
            self.transport.abort()

    def _read(self, data: bytes, now: float) -> None:
        """Parse and handle received bytes. Raises PeerError, whose code names a field of `Counters`."""
        if self._reader is None:
            self._reader = OpeningReader() if data[0] in FIRST_BYTES else frames.Parser()
        if isinstance(self._reader, OpeningReader):
            if token := self._reader.feed(data):
                self._tables.pair(self, token, now)
            return
        for frame in self._reader.feed(data):
            if not self._frames.take(now):
                raise PeerError("OVER_LIMIT", "too many frames")
            self._on_frame(frame, now)
            self.expires_at = now + self._tables.limits.idle_s

    def _on_frame(self, frame: frames.Frame, now: float) -> None:
        if self._verifier is None:
            if frame != frames.Hello():
                raise PeerError("MALFORMED", "no hello of this version")
            self._verifier = Verifier()
            self.send(frames.Challenge(frames.MAGIC, self._verifier.challenge, self.place))
            return
        match frame:
            case frames.KeepAlive():
                self.send(frame)
            case frames.Register(key, proof):
                if self.key or not self._verifier.accepts(key, proof):
                    raise PeerError("REPLAYED", "no fresh proof of this key")
                self.key = key
                self._tables.register(self)
                self.send(frames.Accepted())
            case frames.Call() if frame.number:
                self._tables.call(self, frame, now)
            case frames.RelayRequest():
                self._tables.request_relay(self, frame, now)
            case _:
                raise PeerError("MALFORMED", f"an unexpected {type(frame).__name__}")
