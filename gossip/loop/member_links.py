"""Lets the user's thread fetch fragments over the node's own links, which belong to the node's thread.

A member behind a router cannot be dialed, so a link that is up already may be the only way to its model.
"""

from __future__ import annotations

import queue
from collections.abc import Callable

from gossip.live.fetcher import Fetcher, Reply
from gossip.net import wire
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.messages import FragmentRequest, PayloadKind
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown, WireEvent


class MemberLinks:
    """One request to each member at a time. The node's core sees neither the requests nor their replies."""

    def __init__(self, transport: ZmqTransport, spec_hash: bytes) -> None:
        self._transport = transport
        self._reply_in = Fetcher(transport, spec_hash, PayloadKind.FRAGMENT, lambda event: None).reply_in
        self._requests: queue.SimpleQueue[tuple[bytes, int, Callable[[Reply | LinkDown], object]]] = queue.SimpleQueue()
        self._awaited: dict[bytes, tuple[int, Callable[[Reply | LinkDown], object]]] = {}  # by peer

    def request(self, peer: bytes, index: int, deliver: Callable[[Reply | LinkDown], object]) -> None:
        """Ask for a fragment, from any thread. deliver: gets the reply or the link's end, on the node's thread."""
        self._requests.put((peer, index, deliver))
        self._transport.wake()

    def send_requests(self) -> None:
        """Call it on the node's thread, in each round."""
        while not self._requests.empty():
            peer, index, deliver = self._requests.get()
            request = FragmentRequest(index)
            if self._transport.send(peer, (wire.encode_message(request),), wire.kind_of_message(request)):
                self._awaited[peer] = index, deliver
            elif self._transport.is_up(peer):  # its queue is full
                deliver(Reply(peer, index, refusal="BUSY"))
            else:
                deliver(LinkDown(peer, "the link was closed"))

    def takes(self, event: WireEvent) -> bool:
        """Whether this event of the node's transport is the reply to a request, and has been delivered."""
        if not isinstance(event, FramesReceived | LinkDown) or event.peer not in self._awaited:
            return False
        index, deliver = self._awaited[event.peer]
        outcome = event if isinstance(event, LinkDown) else self._reply_in(event)
        if outcome is None or (isinstance(outcome, Reply) and outcome.number != index):
            return False
        del self._awaited[event.peer]
        deliver(outcome)
        return isinstance(outcome, Reply)
