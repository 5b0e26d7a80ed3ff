"""Lets the training loop's thread download peers' models over connections that belong to the networking thread.

A peer behind a NAT router cannot be dialed, so an existing link may be the only way to reach it.
"""

import queue
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

from gossip.loop.sync.downloads import BACKOFF_S
from gossip.node.fetcher import Fetcher, Reply, reply_from_event
from gossip.swarm.net import wire
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.messages import FragmentRequest, PayloadKind
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, WireEvent

ReplyCallback = Callable[[Reply | LinkDown], object]


class LinkTransport(Protocol):
    """A node's transport, live or simulated."""

    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> bool: ...
    def is_up(self, peer: bytes) -> bool: ...
    def wake(self) -> None: ...


class PeerLinks:
    """Sends fragment requests over a node's links, and intercepts the replies before they reach the protocol."""

    def __init__(self, transport: LinkTransport, spec_hash: bytes) -> None:
        self._transport = transport
        self._parse_reply = partial(reply_from_event, spec_hash, PayloadKind.FRAGMENT)
        self._requests: queue.SimpleQueue[tuple[bytes, FragmentRequest, ReplyCallback]] = queue.SimpleQueue()
        # Callbacks of open requests, by peer key and fragment index.
        self._callbacks: dict[bytes, dict[int, ReplyCallback]] = {}

    def request(self, peer: bytes, request: FragmentRequest, deliver: ReplyCallback) -> None:
        """Queue a request, from any thread. The node's thread calls `deliver` with the reply, or with LinkDown."""
        self._requests.put((peer, request, deliver))
        self._transport.wake()

    def send_requests(self) -> None:
        """Send the queued requests. The node's thread calls this in each iteration of its main loop."""
        while not self._requests.empty():
            peer, request, deliver = self._requests.get()
            if self._transport.send(peer, (wire.encode_message(request),), wire.kind_of_message(request)):
                self._callbacks.setdefault(peer, {})[request.index] = deliver
            elif self._transport.is_up(peer):  # the link's send queue is full
                deliver(Reply(peer, request.index, refusal="BUSY"))
            else:
                deliver(LinkDown(peer, "the link was closed"))

    def consume_event(self, event: WireEvent) -> bool:
        """ReplyCallback a transport event to the request that awaits it. Return True if the event was consumed."""
        if not isinstance(event, FramesReceived | LinkDown) or not (callbacks := self._callbacks.get(event.peer)):
            return False
        if isinstance(event, LinkDown):
            for deliver in dict.fromkeys(self._callbacks.pop(event.peer).values()):
                deliver(event)
        elif (reply := self._parse_reply(event)) is not None and reply.number in callbacks:
            callbacks.pop(reply.number)(reply)
            return True
        return False


class LiveRoutes:
    """Implements `Routes` for one download. Uses the node's links, and dials members to which it has none."""

    def __init__(self, links: PeerLinks, transport: ZmqTransport, spec_hash: bytes) -> None:
        """Take ownership of `transport`. It needs a key of its own, so that it does not disturb the node's links."""
        self._links = links
        self._transport = transport
        self._is_closed = False
        # The node's thread also writes to this queue.
        self._events: queue.SimpleQueue[Reply | WireEvent] = queue.SimpleQueue()
        self._fetcher = Fetcher(transport, spec_hash, PayloadKind.FRAGMENT, self._events.put)

    def dial(self, peer: bytes, addresses: str) -> None:
        self._fetcher.dial(peer, addresses)

    def request(self, peer: bytes, request: FragmentRequest) -> None:
        if self._transport.is_up(peer):
            self._fetcher.send(peer, request)
        else:
            self._links.request(peer, request, self._deliver)

    def poll(self) -> Iterator[Reply | WireEvent]:
        yield from self._fetcher.poll(BACKOFF_S)
        while not self._events.empty():
            yield self._events.get()

    def close(self) -> None:
        self._is_closed = True
        self._transport.close()

    def _deliver(self, outcome: Reply | LinkDown) -> None:
        if not self._is_closed:
            self._events.put(outcome)
            self._transport.wake()
