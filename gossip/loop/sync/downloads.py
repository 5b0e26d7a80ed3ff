"""Downloads the same fragments from several members, such as the fingerprints of their models.

Requests use the existing link to a member. If there is none, the member is dialed, and is skipped if it cannot be
reached.

A joining member downloads its first model differently, because it needs each fragment from only one peer. See
protocol/newcomers/joining.py.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from gossip.errors import PeerError
from gossip.node.fetcher import Reply
from gossip.swarm.protocol.interface.messages import FragmentRequest
from gossip.swarm.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp, WireEvent
from gossip.swarm.protocol.newcomers.donating import PENDING_DIFFERENCES_MAX, SERVING_PER_JOINER_MAX

# Backoff after a refused request; it doubles up to the maximum. At a fixed rate, the refusals alone could use up a
# small upload cap, and the member would never send a fragment.
BACKOFF_S = 0.1
BACKOFF_MAX_S = 2.0
# How long to wait for a lost link to be restored, if the member cannot be dialed.
RECONNECT_TIMEOUT_S = 3.0
# Requests are repeated if they stay unanswered for this long, because a full send queue drops messages.
REPLY_TIMEOUT_S = 20.0
# If a reply takes longer than this, fewer requests are kept in flight. Otherwise fragments would delay the liveness
# probes, which wait in the same queue.
SLOW_REPLY_S = 0.25
NOTICE_EVERY_S = 10.0

Endpoint = tuple[str, bytes]  # (comma-separated HOST:PORT addresses, which may be empty; public key)
# Callback for a fragment: (member's key, fragment index, body). It may raise PeerError.
FragmentCallback = Callable[[bytes, int, bytes], None]


class Routes(Protocol):
    """The links over which a download reaches members."""

    def request(self, peer: bytes, request: FragmentRequest) -> None:
        """Request a fragment. `poll` later returns a Reply, or LinkDown if there is no link."""

    def dial(self, peer: bytes, addresses: str) -> None:
        """Open a link to a peer. `poll` later returns LinkUp or LinkRefused."""

    def poll(self) -> Iterable[Reply | WireEvent]:
        """Return the events since the last call, waiting up to BACKOFF_S for the first."""


class Progress:
    """Reports progress to the user during a long wait, and detects a stall."""

    def __init__(
        self, notify: Callable[[str], object], stalled_s: float, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._notify = notify
        self._stalled_s = stalled_s
        self._clock = clock
        self._state: object = None
        self._changed_at = self._notified_at = clock()

    def should_continue(self, state: object, notice: str) -> bool:
        """Show `notice` periodically. Return False once `state` has not changed for `stalled_s`."""
        now = self._clock()
        if state != self._state:
            self._state = state
            self._changed_at = now
        if now > self._notified_at + NOTICE_EVERY_S:
            self._notified_at = now
            self._notify(notice)
        return now < self._changed_at + self._stalled_s


@dataclass(slots=True)
class _MemberDownload:
    """The state of the download from one member."""

    addresses: str  # the member's addresses; set to "" after dialing, so that they are dialed only once
    missing: deque[int]  # indices of the fragments that still have to be requested
    # Send time of each unanswered request, by fragment index.
    requested_at: dict[int, float] = field(default_factory=dict)
    window: int = 1  # the most requests that may be in flight
    next_request_at: float = 0.0  # infinite while the member is being dialed
    backoff_s: float = BACKOFF_S
    lost_at: float = math.inf  # when the member was first found to have neither a link nor an address

    def requeue_requests(self) -> None:
        self.missing.extendleft(self.requested_at)
        self.requested_at = {}
        self.window = 1


class Download:
    """Fetches the same fragments from each of several members.

    Args:
        routes: The links to use.
        requests: The fragments to fetch.
        on_fragment: Called for each fragment received. If it raises PeerError, that member is dropped.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        routes: Routes,
        requests: Sequence[FragmentRequest],
        on_fragment: FragmentCallback,
        clock: Callable[[], float],
    ) -> None:
        self._routes = routes
        self._on_fragment = on_fragment
        self._clock = clock
        self._requests = {request.index: request for request in requests}
        # If `start` is set, a request asks for the difference from the starting weights. The limit on requests in
        # flight is then PENDING_DIFFERENCES_MAX.
        self._window_max = PENDING_DIFFERENCES_MAX if requests[0].start else SERVING_PER_JOINER_MAX
        self._sources: dict[bytes, _MemberDownload] = {}

    def run(self, peers: Sequence[Endpoint], should_continue: Callable[[], bool]) -> Iterator[None]:
        """Download until each member has sent all fragments or is lost, or `should_continue` returns False.

        Yields whenever it has nothing to do until more has arrived.
        """
        for peer_index, (addresses, key) in enumerate(peers):
            self._sources[key] = source = _MemberDownload(addresses, deque(self._requests))
            # Each member starts at a different fragment, so that an incomplete download still covers the model.
            source.missing.rotate(peer_index * len(self._requests) // len(peers))
        while self._sources and should_continue():
            for key, source in self._sources.items():
                self._send_requests(key, source)
            yield
            for event in self._routes.poll():
                self._on_event(event)

    def _send_requests(self, peer: bytes, source: _MemberDownload) -> None:
        now = self._clock()
        if now > min(source.requested_at.values(), default=now) + REPLY_TIMEOUT_S:
            source.requeue_requests()
        while source.missing and len(source.requested_at) < source.window and now >= source.next_request_at:
            index = source.missing.popleft()
            source.requested_at[index] = now
            self._routes.request(peer, self._requests[index])

    def _on_event(self, event: Reply | WireEvent) -> None:
        if not isinstance(event, Reply | LinkUp | LinkDown | LinkRefused) or event.peer not in self._sources:
            return
        source = self._sources[event.peer]
        if isinstance(event, LinkUp):
            source.next_request_at = 0.0
        elif isinstance(event, Reply):
            self._on_reply(event, source)
        elif source.addresses:  # there is no link, and the member has not been dialed yet
            source.requeue_requests()
            self._routes.dial(event.peer, source.addresses)
            source.addresses = ""
            source.next_request_at = math.inf
        # During a dial (`next_request_at` is infinite), a LinkDown refers to the old link, and is ignored.
        elif isinstance(event, LinkRefused) or source.next_request_at < math.inf:
            source.requeue_requests()
            source.next_request_at = self._clock() + BACKOFF_S
            source.lost_at = min(source.lost_at, self._clock())
            if self._clock() > source.lost_at + RECONNECT_TIMEOUT_S:
                del self._sources[event.peer]

    def _on_reply(self, reply: Reply, source: _MemberDownload) -> None:
        if (asked_at := source.requested_at.pop(reply.number, None)) is None:
            return
        now = self._clock()
        source.lost_at = math.inf
        is_quick_reply = reply.refusal is None and now < asked_at + SLOW_REPLY_S
        source.window = min(self._window_max, source.window + 1) if is_quick_reply else max(2, source.window - 1)
        if reply.refusal == "NO_SUCH_FRAGMENT":
            del self._sources[reply.peer]
            return
        if reply.refusal is not None:
            source.missing.appendleft(reply.number)
            if now >= source.next_request_at:  # back off only once for the refusals of one window
                source.next_request_at = now + source.backoff_s
                source.backoff_s = min(BACKOFF_MAX_S, 2 * source.backoff_s)
            return
        source.backoff_s = BACKOFF_S
        try:
            self._on_fragment(reply.peer, reply.number, reply.body)
        except PeerError:
            source.missing.clear()
            source.requested_at.clear()
        if not (source.missing or source.requested_at):
            del self._sources[reply.peer]
