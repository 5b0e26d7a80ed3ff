"""Downloads the whole models of several members, in fragments, for a mean.

A member is asked over the node's own link with it, or else dialed. One that cannot be reached is left out. A newcomer's
download is another job (protocol/newcomers/joining.py): it needs each fragment only once, from whoever has it.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from gossip.errors import PeerError
from gossip.live.fetcher import Reply
from gossip.protocol.interface.messages import FragmentRequest
from gossip.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp, WireEvent
from gossip.protocol.newcomers.donating import DIFFERENCES_MAX, FOR_ONE_MAX

# Until a member that has refused is asked again; it doubles up to the maximum. At a fixed pace, the refusals alone
# could use up a small upload cap, and the member would never send a fragment.
BUSY_S, BUSY_MAX_S = 0.1, 2.0
RECONNECT_TIMEOUT_S = 3.0  # for the node to get its link back, with a member that cannot be dialed
REPLY_TIMEOUT_S = 20.0  # until requests are repeated: a full queue drops messages
SLOW_REPLY_S = 0.25  # a reply that takes longer ends the growth of the window: probes wait in the same queue
NOTICE_EVERY_S = 10.0

Endpoint = tuple[str, bytes]  # HOST:PORT, several with commas, or ""; public key
Take = Callable[[bytes, int, bytes], None]  # gets a member's key, a fragment's index and its body; may raise PeerError


class Routes(Protocol):
    """The links over which a download reaches members."""

    def request(self, peer: bytes, request: FragmentRequest) -> None:
        """Its outcome is a Reply, or LinkDown where there is no link."""

    def dial(self, peer: bytes, addresses: str) -> None:
        """Its outcome is LinkUp or LinkRefused."""

    def poll(self) -> Iterable[Reply | WireEvent]:
        """The outcomes since the last call. It may wait BUSY_S for the first one."""


class Progress:
    """Tells the user about a long wait, and when to give it up."""

    def __init__(
        self, notify: Callable[[str], object], stalled_s: float, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._notify, self._stalled_s, self._clock = notify, stalled_s, clock
        self._state: object = None
        self._changed_at = self._notified_at = clock()

    def should_continue(self, state: object, notice: str) -> bool:
        """False once `state` has stayed the same for `stalled_s`."""
        now = self._clock()
        if state != self._state:
            self._state, self._changed_at = state, now
        if now > self._notified_at + NOTICE_EVERY_S:
            self._notified_at = now
            self._notify(notice)
        return now < self._changed_at + self._stalled_s


@dataclass(slots=True)
class _Source:
    addresses: str  # "" once they were dialed
    missing: deque[int]
    requested_at: dict[int, float] = field(default_factory=dict)  # when, by fragment
    window: int = 1
    next_request_at: float = 0.0  # infinite while it is dialed
    backoff_s: float = BUSY_S
    lost_at: float = math.inf  # since when it has had neither a link nor an address to dial

    def requeue_requests(self) -> None:
        self.missing.extendleft(self.requested_at)
        self.requested_at, self.window = {}, 1


class Download:
    """Asks each member for the same fragments. clock: monotonic seconds."""

    def __init__(
        self, routes: Routes, requests: Sequence[FragmentRequest], on_fragment: Take, clock: Callable[[], float]
    ) -> None:
        self._routes, self._on_fragment, self._clock = routes, on_fragment, clock
        self._requests = {request.index: request for request in requests}
        self._window_max = DIFFERENCES_MAX if requests[0].start else FOR_ONE_MAX
        self._sources: dict[bytes, _Source] = {}

    def run(self, peers: Sequence[Endpoint], should_continue: Callable[[], bool]) -> Iterator[None]:
        """Until each member has sent all fragments or is lost, or `should_continue` returns False.

        Yields whenever it has nothing to do until more has arrived.
        """
        for number, (addresses, key) in enumerate(peers):
            self._sources[key] = source = _Source(addresses, deque(self._requests))
            source.missing.rotate(number * len(self._requests) // len(peers))  # if time is short, each part has some
        while self._sources and should_continue():
            for key, source in self._sources.items():
                self._send_requests(key, source)
            yield
            for event in self._routes.poll():
                self._on_event(event)

    def _send_requests(self, peer: bytes, source: _Source) -> None:
        if (now := self._clock()) > min(source.requested_at.values(), default=now) + REPLY_TIMEOUT_S:
            source.requeue_requests()
        while source.missing and len(source.requested_at) < source.window and now >= source.next_request_at:
            source.requested_at[index := source.missing.popleft()] = now
            self._routes.request(peer, self._requests[index])

    def _on_event(self, event: Reply | WireEvent) -> None:
        if not isinstance(event, Reply | LinkUp | LinkDown | LinkRefused) or event.peer not in self._sources:
            return
        source = self._sources[event.peer]
        if isinstance(event, LinkUp):
            source.next_request_at = 0.0
        elif isinstance(event, Reply):
            self._on_reply(event, source)
        elif source.addresses:
            source.requeue_requests()
            self._routes.dial(event.peer, source.addresses)
            source.addresses, source.next_request_at = "", math.inf
        elif (
            isinstance(event, LinkRefused) or source.next_request_at < math.inf
        ):  # else news of the link that was lost before
            source.requeue_requests()
            source.next_request_at, source.lost_at = self._clock() + BUSY_S, min(source.lost_at, self._clock())
            if self._clock() > source.lost_at + RECONNECT_TIMEOUT_S:
                del self._sources[event.peer]

    def _on_reply(self, reply: Reply, source: _Source) -> None:
        if (asked_at := source.requested_at.pop(reply.number, None)) is None:
            return
        now, source.lost_at = self._clock(), math.inf
        is_quick = reply.refusal is None and now < asked_at + SLOW_REPLY_S
        source.window = min(self._window_max, source.window + 1) if is_quick else max(2, source.window - 1)
        if reply.refusal == "NO_SUCH_FRAGMENT":
            del self._sources[reply.peer]
            return
        if reply.refusal is not None:
            source.missing.appendleft(reply.number)
            if now >= source.next_request_at:  # else it belongs to the same window as the last one
                source.next_request_at, source.backoff_s = now + source.backoff_s, min(BUSY_MAX_S, 2 * source.backoff_s)
            return
        source.backoff_s = BUSY_S
        try:
            self._on_fragment(reply.peer, reply.number, reply.body)
        except PeerError:
            source.missing.clear()
            source.requested_at.clear()
        if not (source.missing or source.requested_at):
            del self._sources[reply.peer]
