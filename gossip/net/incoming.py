"""All the links that this node accepts: at its listening socket, if it has one, and by answering punches and relays.

A peer has one such link at a time: a newer one replaces the older, whichever way each has come.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Container, Iterator, Sequence

import zmq

from gossip.net.accepting import LINGER_S, Acceptor
from gossip.net.admission import Admission
from gossip.net.answering import Answer
from gossip.net.listening import Listener
from gossip.net.sockets import LinkContext
from gossip.net.ways import Way
from gossip.protocol.interface.wire_events import REPLACED, FramesDropped, LinkDown, LinkUp, WireEvent

ANSWERS_MAX = 64  # punched and relayed links that we accept, up or on their way; each takes three sockets


class Incoming:
    """The listener and the answers, behind one Admission."""

    def __init__(self, context: LinkContext) -> None:
        self._context = context
        self.admission = Admission(context)
        self.listener: Listener | None = None
        self._answers: list[Answer] = []

    def listen(self, endpoint: str) -> Listener:
        """Accept links at tcp://HOST:PORT. Raises NetworkError."""
        self.listener = Listener(self._context, self.admission, endpoint)
        return self.listener

    def answer(self, peer: bytes, way: Way, host: str, now: float) -> list[WireEvent]:
        """Connect by `way`, and accept `peer` there, unless it is refused. host: its IP address, for flood control."""
        if self.admission.refuses(peer, now):
            return []
        if same := next(self._punches(way.number), None):
            same.prolong(now)
            return []
        if len(self._answers) < ANSWERS_MAX and self._context.guard.allows_link(host, now):
            with contextlib.suppress(zmq.ZMQError):
                self._answers.append(Answer(self._context, self.admission, peer, way, host, now))
                return []
        return [FramesDropped(None, "TOO_MANY_LINKS", 1)]

    def is_punching(self, number: str) -> bool:
        """Is a punch from IP:PORT being answered, and not yet a link?"""
        return any(self._punches(number))

    def send(self, peer: bytes, frames: Sequence[bytes]) -> bool:
        """False: `peer` has no link here, or its queue is full."""
        return any(acceptor.send(peer, frames) for acceptor in self._acceptors() if acceptor.is_up(peer))

    def hang_up(self, peer: bytes, now: float, linger_s: float) -> None:
        """Read nothing more from `peer`, and close its connections after `linger_s`."""
        for acceptor in self._acceptors():
            acceptor.hang_up(peer, now, linger_s)

    def poll(self, ready: Container[object], now: float) -> Iterator[WireEvent]:
        """What has happened. ready: the sockets that can be read."""
        if self.admission.zap in ready:
            self.admission.answer_zap(now)
        for acceptor in self._acceptors():
            if acceptor.socket in ready or acceptor.monitor in ready:
                for event in acceptor.read(now):
                    if isinstance(event, LinkUp):
                        yield from self._replace(event.peer, acceptor, now)
                    yield event
            yield from acceptor.on_time(now)
        for answer in [answer for answer in self._answers if answer.is_over(now)]:
            if answer.is_up(answer.peer):
                yield LinkDown(answer.peer, "the connection was lost")
            self._answers.remove(answer)
            answer.close(0)

    def next_deadline(self) -> float:
        return min((acceptor.next_deadline() for acceptor in self._acceptors()), default=math.inf)

    def close(self) -> None:
        """Queued messages get LINGER_S to be sent."""
        for answer in self._answers:
            answer.close(LINGER_S if answer.is_connected else 0)
        self._answers.clear()
        if self.listener is not None:
            self.listener.close(LINGER_S)
            self.listener = None
        self.admission.close()

    def _acceptors(self) -> Sequence[Acceptor]:
        return [self.listener, *self._answers] if self.listener else self._answers

    def _punches(self, number: str) -> Iterator[Answer]:
        return (answer for answer in self._answers if answer.way.punches(number) and not answer.has_hello)

    def _replace(self, peer: bytes, newer: Acceptor, now: float) -> Iterator[WireEvent]:
        for older in self._acceptors():
            if older is not newer and older.is_up(peer):
                older.hang_up(peer, now, LINGER_S)
                yield LinkDown(peer, REPLACED)
