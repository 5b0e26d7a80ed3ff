"""Downloads other members' models for the user's thread, in fragments, as a newcomer does.

A member is asked over the node's own link with it, or else dialed. One that cannot be reached is left out.
"""

from __future__ import annotations

import math
import queue
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gossip.errors import PeerError
from gossip.live.fetcher import Fetcher, Reply
from gossip.loop.member_links import MemberLinks
from gossip.loop.trainer import Take
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.messages import FragmentRequest, PayloadKind
from gossip.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp, WireEvent
from gossip.protocol.newcomers.donating import DIFFERENCES_MAX, FOR_ONE_MAX

BUSY_S = 0.1  # until a member that has refused is asked again
SILENT_S = 20.0  # until requests are repeated: a full queue drops messages
QUEUE_S = 0.25  # a reply that takes longer ends the growth of the window: probes wait in the same queue
NOTICE_EVERY_S = 10.0

Endpoint = tuple[str, bytes]  # HOST:PORT, several with commas, or ""; public key


class Progress:
    """Tells the user about a long wait, and when to give it up."""

    def __init__(self, notify: Callable[[str], object], stalled_s: float) -> None:
        self._notify, self._stalled_s = notify, stalled_s
        self._state: object = None
        self._changed_at = self._told_at = time.perf_counter()

    def goes_on(self, state: object, notice: str) -> bool:
        """False once `state` has stayed the same for `stalled_s`."""
        now = time.perf_counter()
        if state != self._state:
            self._state, self._changed_at = state, now
        if now > self._told_at + NOTICE_EVERY_S:
            self._told_at = now
            self._notify(notice)
        return now < self._changed_at + self._stalled_s


@dataclass(slots=True)
class _Source:
    addresses: str  # "" once they were dialed
    missing: deque[int]
    asked: dict[int, float] = field(default_factory=dict)  # when, by fragment
    window: int = 1
    ask_at: float = 0.0  # infinite while it is dialed

    def ask_again(self) -> None:
        self.missing.extendleft(self.asked)
        self.asked, self.window = {}, 1


class Download:
    """Asks each member for the same fragments."""

    def __init__(
        self,
        transport: ZmqTransport,
        spec_hash: bytes,
        links: MemberLinks,
        requests: Sequence[FragmentRequest],
        take: Take,
    ) -> None:
        """transport: dials, once each, the members that `links` does not reach. requests: by index, from 0."""
        self._links, self._transport, self._requests, self._take = links, transport, requests, take
        self._events: queue.SimpleQueue[Reply | WireEvent] = queue.SimpleQueue()  # from the node's thread
        self._fetcher = Fetcher(transport, spec_hash, PayloadKind.FRAGMENT, self._on_event)
        self._window_max = DIFFERENCES_MAX if requests[0].start else FOR_ONE_MAX
        self._sources: dict[bytes, _Source] = {}

    def run(self, peers: Sequence[Endpoint], goes_on: Callable[[], bool]) -> None:
        """Until each member has sent all fragments or is lost, or `goes_on` returns False."""
        for number, (addresses, key) in enumerate(peers):
            self._sources[key] = source = _Source(addresses, deque(range(len(self._requests))))
            source.missing.rotate(number * len(self._requests) // len(peers))  # if time is short, each part has some
        try:
            while self._sources and goes_on():
                for key, source in self._sources.items():
                    self._ask(key, source)
                for reply in self._fetcher.poll(BUSY_S):
                    self._on_event(reply)
                while not self._events.empty():
                    self._on_event(self._events.get())
        finally:
            self._sources.clear()

    def _ask(self, peer: bytes, source: _Source) -> None:
        if (now := time.perf_counter()) > min(source.asked.values(), default=now) + SILENT_S:
            source.ask_again()
        while source.missing and len(source.asked) < source.window and now >= source.ask_at:
            source.asked[index := source.missing.popleft()] = now
            if self._transport.is_up(peer):
                self._fetcher.send(peer, self._requests[index])
            else:
                self._links.request(peer, self._requests[index], self._deliver)

    def _deliver(self, outcome: Reply | LinkDown) -> None:
        if self._sources:
            self._events.put(outcome)
            self._transport.wake()

    def _on_event(self, event: Reply | WireEvent) -> None:
        if not isinstance(event, Reply | LinkUp | LinkDown | LinkRefused) or event.peer not in self._sources:
            return
        source = self._sources[event.peer]
        if isinstance(event, LinkUp):
            source.ask_at = 0.0
        elif isinstance(event, Reply):
            self._on_reply(event, source)
        elif source.addresses:
            source.ask_again()
            self._fetcher.dial(event.peer, source.addresses)
            source.addresses, source.ask_at = "", math.inf
        elif isinstance(event, LinkRefused) or source.ask_at < math.inf:  # else news of the link that was lost before
            del self._sources[event.peer]

    def _on_reply(self, reply: Reply, source: _Source) -> None:
        if (asked_at := source.asked.pop(reply.number, None)) is None:
            return
        now = time.perf_counter()
        is_quick = reply.refusal is None and now < asked_at + QUEUE_S
        source.window = min(self._window_max, source.window + 1) if is_quick else max(2, source.window - 1)
        if reply.refusal is not None:
            source.missing.appendleft(reply.number)
            source.ask_at = now + BUSY_S
            return
        try:
            self._take(reply.peer, reply.number, reply.body)
        except PeerError:
            source.missing.clear()
            source.asked.clear()
        if not (source.missing or source.asked):
            del self._sources[reply.peer]
