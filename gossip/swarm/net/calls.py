"""Connects peers through meeting points, in both directions.

In a call, a node asks the meeting point for a peer, and the meeting point tells each side the other's address (an
introduction). Both sides then try TCP hole punching, and fall back to relaying through the meeting point. This module
keeps a MeetingSession for each meeting point ("point" for short) and decides which connections to open. The transport
opens them.
"""

import enum
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossip.errors import NetworkError
from gossip.swarm.net import tcp
from gossip.swarm.net.meeting.opening import relay_preamble
from gossip.swarm.net.meeting_session import (
    CALL_TIMEOUT_S,
    CallFailed,
    Introduced,
    MeetingEvent,
    MeetingPointUnreachable,
    MeetingSession,
    Registered,
    RelayOffered,
)
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import AddressTried, LinkRefused

POINT_FAILED = "POINT_FAILED"  # the code of a dial that fails because the point is down, busy or has no relay
NO_NETWORK = "NO_NETWORK"  # the code of a dial that fails because this machine has no network access
# Maps call failures that are not the meeting point's fault to the error code that the dial reports.
_DIAL_ERROR_CODES = {"NOT_THERE": "UNREACHABLE", NO_NETWORK: NO_NETWORK}
SESSIONS_MAX = 16  # limited because each session has a thread, and other members choose the meeting points
INCOMING_CALLS_MAX = 256  # max. introductions that are remembered in case the caller requests a relay
_RELAY_FALLBACK_CODES = ("UNREACHABLE", "NO_HANDSHAKE")  # hole punching failures after which the relay is tried
_UNKNOWN_HOST = "0.0.0.0"  # flood control treats all callers with an unknown address as this host


class Connect(NamedTuple):
    """Tells the transport to dial `peer`, or only to probe its address.

    Report a failure to `Calls.fall_back_to_relay`.
    """

    peer: bytes
    address: str
    plan: ConnectPlan
    is_probe: bool


class Accept(NamedTuple):
    """Tells the transport to accept a caller's link.

    `observed_address` is the caller's IP:PORT as seen by the meeting point, or "" if unknown.
    """

    peer: bytes
    plan: ConnectPlan
    observed_address: str

    @property
    def host(self) -> str:
        return tcp.parse_host(self.observed_address) or _UNKNOWN_HOST


CallAction = Connect | Accept | LinkRefused | AddressTried


class _Stage(enum.Enum):
    CALLING = enum.auto()
    PUNCHING = enum.auto()
    ASKING_FOR_RELAY = enum.auto()


@dataclass(slots=True, eq=False)
class _Call:
    """An outgoing dial or address probe, tracked until it has no fallback left."""

    peer: bytes
    address: str
    is_probe: bool
    may_punch: bool
    session: MeetingSession
    deadline: float  # when the wait for the meeting point's answer times out
    stage: _Stage = _Stage.CALLING
    token: str = ""  # identifies the introduction when we ask the meeting point for a relay
    # Set if hole punching connected, but the handshake failed.
    handshake_failure: LinkRefused | AddressTried | None = None

    def failure(self, reason: str, code: str = POINT_FAILED) -> LinkRefused | AddressTried:
        """Return the event that reports this call as failed. A later call may still succeed.

        If the peer was reached directly, report the failed handshake instead of the missing relay.
        """
        if self.handshake_failure is not None:
            return self.handshake_failure
        if self.is_probe:
            return AddressTried(self.peer, self.address, "UNREACHABLE")
        return LinkRefused(self.peer, self.address, code, reason)


class Calls:
    """Manages a node's registrations and calls at meeting points.

    Args:
        keys: The node's key pair.
        source_port: The local port for hole punching.
        wake: Called from another thread when `poll` has something to return.
    """

    def __init__(self, keys: KeyPair, source_port: int, wake: Callable[[], None]) -> None:
        self._keys = keys
        self._source_port = source_port
        self._wake = wake
        self._sessions: dict[str, MeetingSession] = {}  # by point, the most recently used last
        # For each point at which we want to be registered: why we are not, or "" if we are.
        self._registration_errors: dict[str, str] = {}
        # The error of each such point whose connection has failed. A point that has yet to answer is not included.
        self._outages: dict[str, str] = {}
        self._calls: list[_Call] = []
        self._incoming_calls: dict[tuple[str, str], Introduced] = {}  # by point and token

    def register_at(self, points: Sequence[str]) -> None:
        """Register at these meeting points (HOST:PORT each), and register again after every disconnect."""
        for point in points:
            self._registration_errors.setdefault(point, f"the meeting point {point} does not answer")
            self._session(point).register()

    def problem(self) -> str:
        """Return why no meeting point has registered us; "" if one has, or if none is configured."""
        return "; ".join(self._registration_errors.values()) if all(self._registration_errors.values()) else ""

    def outages(self) -> dict[str, str]:
        """Return the error for each meeting point at which we want to be registered but cannot connect."""
        return dict(self._outages)

    def call(self, peer: bytes, address: str, now: float, *, is_probe: bool, may_punch: bool = True) -> None:
        """Start connecting to `peer` through the meeting point in `address`.

        Raises:
            NetworkError: If the address is invalid, or too many meeting points are in use.
        """
        point = tcp.checked_address(parse_meeting_point(tcp.checked_address(address)))
        if point not in self._sessions and len(self._sessions) >= SESSIONS_MAX:
            self._close_idle_session()
        session = self._session(point)
        self._calls.append(_Call(peer, address, is_probe, may_punch, session, _answer_deadline(now)))
        session.call(peer)

    def is_calling(self, peer: bytes) -> bool:
        return any(call.peer == peer and not call.is_probe for call in self._calls)

    def count(self, *, is_probe: bool) -> int:
        """Count the dials, or the probes, that are waiting for a meeting point's answer and so have no socket."""
        return sum(call.is_probe == is_probe and call.stage is not _Stage.PUNCHING for call in self._calls)

    def cancel(self, peer: bytes) -> None:
        """Cancel the dial to `peer`. Probes of its addresses continue."""
        self._calls = [call for call in self._calls if call.peer != peer or call.is_probe]

    def fall_back_to_relay(self, result: LinkRefused | AddressTried, now: float) -> bool:
        """Process the result of a dial or probe, and request the relay if hole punching has failed.

        Returns:
            True if the relay is being tried, so that the result is not final.
        """
        expected = result.peer, result.address, isinstance(result, AddressTried), _Stage.PUNCHING
        call = next(
            (call for call in self._calls if (call.peer, call.address, call.is_probe, call.stage) == expected), None
        )
        if call is None:
            return False
        if result.code not in _RELAY_FALLBACK_CODES:
            self._calls.remove(call)
            return False
        call.handshake_failure = result if result.code == "NO_HANDSHAKE" else None
        self._ask_for_relay(call, now)
        return True

    def poll(self, now: float) -> Iterator[CallAction]:
        for session in list(self._sessions.values()):
            for event in session.events():
                yield from self._on_event(session, event, now)
        for call in [call for call in self._calls if call.stage is not _Stage.PUNCHING and now >= call.deadline]:
            self._calls.remove(call)
            yield call.failure(f"the meeting point {call.session.point} does not answer")

    def close(self) -> None:
        while self._sessions:
            self._sessions.popitem()[1].close()

    def _session(self, point: str) -> MeetingSession:
        session = self._sessions.pop(point, None)
        self._sessions[point] = session or MeetingSession(
            point, self._keys, source_port=self._source_port, wake=self._wake
        )
        return self._sessions[point]

    def _close_idle_session(self) -> None:
        """Close the least recently used idle session. Raises NetworkError if none is idle."""
        in_use = {*self._registration_errors, *(call.session.point for call in self._calls)}
        idle_point = next((point for point in self._sessions if point not in in_use), None)
        if idle_point is None:
            raise NetworkError(f"{SESSIONS_MAX} other meeting points are in use already")
        self._sessions.pop(idle_point).close()

    def _on_event(self, session: MeetingSession, event: MeetingEvent, now: float) -> Iterator[CallAction]:
        calls = [call for call in self._calls if call.session is session]
        match event:
            case Registered():
                self._registration_errors[session.point] = ""
                self._outages.pop(session.point, None)
            case MeetingPointUnreachable(reason=reason) if session.point in self._registration_errors:
                self._registration_errors[session.point] = (
                    f"the meeting point {session.point} cannot be reached: {reason}"
                )
                self._outages[session.point] = reason
            case Introduced(is_caller=False):
                yield from self._on_incoming_call(session.point, event)
            case Introduced(peer=peer):
                if call := next((call for call in calls if call.peer == peer and call.stage is _Stage.CALLING), None):
                    yield from self._on_introduced(call, event, now)
            case RelayOffered(token=token, proxy=proxy):
                plan = ConnectPlan(Route.RELAYED, proxy, opening=relay_preamble(token))
                if caller := self._incoming_calls.pop((session.point, token), None):
                    yield Accept(caller.peer, plan, caller.address)
                elif call := next((call for call in calls if call.token == token), None):
                    self._calls.remove(call)
                    yield Connect(call.peer, call.address, plan, call.is_probe)
            case CallFailed(peer, code, reason):
                if call := next(
                    (
                        candidate
                        for candidate in calls
                        if candidate.peer == peer and candidate.stage is not _Stage.PUNCHING
                    ),
                    None,
                ):
                    self._calls.remove(call)
                    yield call.failure(reason, _DIAL_ERROR_CODES.get(code, POINT_FAILED))

    def _on_incoming_call(self, point: str, introduction: Introduced) -> Iterator[CallAction]:
        self._incoming_calls[point, introduction.token] = introduction
        if len(self._incoming_calls) > INCOMING_CALLS_MAX:
            del self._incoming_calls[next(iter(self._incoming_calls))]
        if plan := _punch_plan(introduction):
            yield Accept(introduction.peer, plan, introduction.address)

    def _on_introduced(self, call: _Call, introduction: Introduced, now: float) -> Iterator[CallAction]:
        call.token = introduction.token
        if call.may_punch and (plan := _punch_plan(introduction)):
            call.stage = _Stage.PUNCHING
            yield Connect(call.peer, call.address, plan, call.is_probe)
        else:
            self._ask_for_relay(call, now)

    @staticmethod
    def _ask_for_relay(call: _Call, now: float) -> None:
        call.stage = _Stage.ASKING_FOR_RELAY
        call.deadline = _answer_deadline(now)
        call.session.ask_for_relay(call.token)


def _answer_deadline(now: float) -> float:
    """Return the deadline for a meeting point's answer.

    The deadline is slightly later than the session's own timeout, so that the session can report the exact cause first.
    A separate deadline is needed because the session silently ignores a relay request with an expired token.
    """
    return now + CALL_TIMEOUT_S + 0.5


def _punch_plan(introduction: Introduced) -> ConnectPlan | None:
    """Return how to hole-punch to the introduced peer.

    Return None if it has no address, or is on this machine, where TCP simultaneous open does not work.
    """
    if not tcp.is_numeric_address(introduction.address):
        return None
    host = tcp.parse_ip(tcp.parse_host(introduction.address))
    if host.is_loopback or host.is_unspecified:
        return None
    return ConnectPlan(Route.PUNCHED, introduction.address, introduction.source_port)
