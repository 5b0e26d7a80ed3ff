"""Manages the links that this node accepts: at its listening socket, by hole punching, and through relays.

A peer has one incoming link at a time. A newer link replaces the older one, whichever route each uses.
"""

import contextlib
import math
from collections.abc import Container, Iterator, Sequence

import zmq

from gossip.swarm.net.accepting import LINGER_S, Acceptor
from gossip.swarm.net.admission import Admission
from gossip.swarm.net.answering import ConnectingAcceptor
from gossip.swarm.net.listening import Listener
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.wire_events import REPLACED_REASON, FramesDropped, LinkDown, LinkUp, WireEvent

# The maximum number of incoming hole-punched and relayed links, open or still connecting. Each needs three sockets.
CONNECTING_ACCEPTORS_MAX = 64


class IncomingLinks:
    """Combines the listening socket and the per-peer sockets. One `Admission` authenticates all their peers."""

    def __init__(self, context: LinkContext) -> None:
        self._context = context
        self.admission = Admission(context)
        self.listener: Listener | None = None
        self._connectors: list[ConnectingAcceptor] = []

    def listen(self, endpoint: str) -> Listener:
        """Accept links at tcp://HOST:PORT. Raises NetworkError if the socket cannot be bound."""
        self.listener = Listener(self._context, self.admission, endpoint)
        return self.listener

    def accept_peer(self, peer: bytes, plan: ConnectPlan, host: str, now: float) -> list[WireEvent]:
        """Connect as `plan` describes, and accept a link from `peer` there, unless it is blocked.

        `host` is the peer's IP address, for flood control. Returns a FramesDropped event if a limit is exceeded.
        """
        if self.admission.is_banned_or_blocked(peer, now):
            return []
        if pending_punch := next(self._pending_punches(plan.address), None):
            pending_punch.extend_deadline(now)
            return []
        if len(self._connectors) < CONNECTING_ACCEPTORS_MAX and self._context.guard.allows_link(host, now):
            with contextlib.suppress(zmq.ZMQError):
                self._connectors.append(ConnectingAcceptor(self._context, self.admission, peer, plan, host, now))
                return []
        return [FramesDropped(None, "TOO_MANY_LINKS", 1)]

    def is_punching(self, address: str) -> bool:
        """Return whether hole punching with this IP:PORT is in progress."""
        return any(self._pending_punches(address))

    def send(self, peer: bytes, frames: Sequence[bytes]) -> bool:
        """Queue a message. Return False if `peer` has no incoming link, or its queue is full."""
        return any(acceptor.send(peer, frames) for acceptor in self._acceptors() if acceptor.is_up(peer))

    def hang_up(self, peer: bytes, now: float, linger_s: float) -> None:
        """Read nothing more from `peer`, and close its connections after `linger_s`."""
        for acceptor in self._acceptors():
            acceptor.hang_up(peer, now, linger_s)

    def poll(self, ready: Container[object], now: float) -> Iterator[WireEvent]:
        """Read the sockets that are in `ready`, handle timeouts, and yield the resulting events."""
        if self.admission.zap in ready:
            self.admission.answer_zap(now)
        for acceptor in self._acceptors():
            if acceptor.socket in ready or acceptor.monitor in ready:
                for event in acceptor.read(now):
                    if isinstance(event, LinkUp):
                        yield from self._close_older_links(event.peer, acceptor, now)
                    yield event
            yield from acceptor.check_timers(now)
        for connector in [connector for connector in self._connectors if connector.is_over(now)]:
            if connector.is_up(connector.peer):
                yield LinkDown(connector.peer, "the connection was lost")
            self._connectors.remove(connector)
            connector.close(0)

    def next_deadline(self) -> float:
        return min((acceptor.next_deadline() for acceptor in self._acceptors()), default=math.inf)

    def close(self) -> None:
        """Close all incoming links. Queued messages get LINGER_S to be sent."""
        for connector in self._connectors:
            connector.close(LINGER_S if connector.is_connected else 0)
        self._connectors.clear()
        if self.listener is not None:
            self.listener.close(LINGER_S)
            self.listener = None
        self.admission.close()

    def _acceptors(self) -> Sequence[Acceptor]:
        return [self.listener, *self._connectors] if self.listener else self._connectors

    def _pending_punches(self, address: str) -> Iterator[ConnectingAcceptor]:
        return (
            connector
            for connector in self._connectors
            if connector.plan.is_punch_to(address) and not connector.has_hello
        )

    def _close_older_links(self, peer: bytes, newer: Acceptor, now: float) -> Iterator[WireEvent]:
        """Close the peer's links at all acceptors except `newer`, which has just admitted it."""
        for older in self._acceptors():
            if older is not newer and older.is_up(peer):
                older.hang_up(peer, now, LINGER_S)
                yield LinkDown(peer, REPLACED_REASON)
