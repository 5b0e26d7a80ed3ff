"""Downloads bytes from members, one message at a time. Used by code that polls a transport without an `Engine`.

The caller builds the requests and interprets the bytes. The fetcher matches replies to requests, keeps several requests
in flight, and retries failed requests. Events that are not replies are passed to the caller unchanged.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from gossip.errors import PeerError
from gossip.swarm.net import wire
from gossip.swarm.net.address_turns import MultiAddressDialer
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.messages import PIECE_BYTES, Message, PayloadKind, Refusal
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent

WINDOW = 8  # number of requests in flight; each asks for one message-sized piece of the data
DIAL_EVERY_S = 2.0  # interval between dials to the seeds (bootstrap peers) while no member is connected


@dataclass(frozen=True, slots=True)
class Reply:
    """A member's reply to one request: the body of a payload, or the code of a refusal."""

    peer: bytes
    number: int  # identifies the request that this reply answers: its request id, offset or fragment index
    body: bytes = b""
    refusal: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeouts:
    """How long a download waits, in seconds."""

    window_s: float  # timeout for the replies to one batch of up to WINDOW requests
    retry_s: float  # delay before a refused or unanswered request is repeated
    stalled_s: float = math.inf  # the download is abandoned after this long without progress
    total_s: float = math.inf  # time limit of the whole download


class Fetcher:
    """Requests payloads of one kind. Blocks, and must be used on the thread that owns the transport."""

    def __init__(
        self,
        transport: ZmqTransport,
        spec_hash: bytes,
        kind: PayloadKind,
        on_other: Callable[[WireEvent], object],
        seeds: Sequence[tuple[str, bytes]] = (),
    ) -> None:
        """Create a fetcher.

        Args:
            transport: The links to use.
            spec_hash: The experiment's hash, which replies must carry.
            kind: The kind of payload to fetch.
            on_other: Called with every event that is not a reply.
            seeds: (address, key) of members to dial while none is linked.
        """
        self._transport = transport
        self._spec_hash = spec_hash
        self._kind = kind
        self._on_other_event = on_other
        self._seeds = seeds
        self._linked: set[bytes] = set()
        self._dials = MultiAddressDialer(transport)
        self._next_dial_at = 0.0

    def dial(self, key: bytes, addresses: str) -> None:
        """Dial a member at its comma-separated addresses in turn.

        The `on_other` callback receives a LinkUp event on success, or else the LinkRefused event of the last address.
        """
        self._dials.dial(key, addresses)

    def send(self, peer: bytes, request: Message) -> None:
        self._transport.send(peer, (wire.encode_message(request),), wire.kind_of_message(request))

    def poll(self, timeout_s: float) -> list[Reply]:
        """Return the replies that have arrived. Waits up to `timeout_s` for any transport event."""
        if not self._linked and (now := time.perf_counter()) >= self._next_dial_at:
            self._next_dial_at = now + DIAL_EVERY_S
            for address, key in self._seeds:
                self.dial(key, address)
        replies = []
        for event in self._transport.poll(max(0.0, timeout_s)):
            if self._dials.retry_if_refused(event):
                continue
            if isinstance(event, LinkUp):
                self._linked.add(event.peer)
            elif isinstance(event, LinkDown):
                self._linked.discard(event.peer)
            reply = reply_from_event(self._spec_hash, self._kind, event)
            if reply is not None:
                replies.append(reply)
            else:
                self._on_other_event(event)
        return replies

    def wait(self, peer: bytes, seconds: float) -> None:
        """Keep polling for `seconds`, or until the link to `peer` is lost. Late replies are dropped."""
        deadline = time.perf_counter() + seconds
        while self._transport.is_up(peer) and (now := time.perf_counter()) < deadline:
            self.poll(deadline - now)

    def ask(self, peer: bytes, requests: Mapping[int, Message], timeout_s: float) -> list[Reply | None]:
        """Send requests, keyed by the request id that each reply will carry. Return the replies in the same order.

        None stands for a reply that has not come in time, or before the link was lost.
        """
        for request in requests.values():
            self.send(peer, request)
        replies: dict[int, Reply] = {}
        deadline = time.perf_counter() + timeout_s
        while len(replies) < len(requests) and self._transport.is_up(peer) and (now := time.perf_counter()) < deadline:
            new_replies = self.poll(deadline - now)
            replies |= {reply.number: reply for reply in new_replies if reply.peer == peer and reply.number in requests}
        return [replies.get(request_id) for request_id in requests]

    def download(
        self,
        peer: bytes,
        size: int,
        request_for_offset: Callable[[int], tuple[int, Message]],
        timeouts: Timeouts,
        *,
        beginning: bytes = b"",
        prefix_bytes: int = 0,
    ) -> bytes:
        """Download `size` bytes from a peer, PIECE_BYTES per request.

        Args:
            peer: The peer's public key.
            size: The total number of bytes.
            request_for_offset: Maps an offset to (the request id that the reply will carry, the request).
            timeouts: When to retry and when to give up.
            beginning: The leading bytes that the caller already has.
            prefix_bytes: The length of a prefix to strip from each payload.

        Returns:
            The bytes, which are incomplete if the link was lost or the download timed out.
        """
        content = bytearray(beginning)
        start_time = last_progress_at = time.perf_counter()
        while len(content) < size and self._transport.is_up(peer):
            if time.perf_counter() > min(start_time + timeouts.total_s, last_progress_at + timeouts.stalled_s):
                break
            requests = dict(map(request_for_offset, range(len(content), size, PIECE_BYTES)[:WINDOW]))
            previous_size = len(content)
            for reply in self.ask(peer, requests, timeouts.window_s):
                if reply is None or len(reply.body) - prefix_bytes != min(PIECE_BYTES, size - len(content)):
                    break
                content += reply.body[prefix_bytes:]
            if len(content) > previous_size:
                last_progress_at = time.perf_counter()
            else:
                self.wait(peer, timeouts.retry_s)
        return bytes(content)


def reply_from_event(spec_hash: bytes, kind: PayloadKind, event: WireEvent) -> Reply | None:
    """Return the payload of this kind that the event carries, or its refusal; None for any other event."""
    match event, message_from_event(event):
        case FramesReceived(peer=peer), Refusal() as refusal if refusal.kind == kind:
            return Reply(peer, refusal.number, refusal=refusal.code)
        case FramesReceived(peer=peer, frames=(head, body)), _:
            try:
                header = wire.decode_header(head, spec_hash)
            except PeerError:
                return None
            return Reply(peer, header.number, body) if header.kind == kind else None
    return None


def message_from_event(event: WireEvent) -> Message | None:
    """Return the control message that this event carries; None for other events and undecodable messages."""
    if not isinstance(event, FramesReceived) or len(event.frames) != 1:
        return None
    try:
        return wire.decode_message(event.frames[0])
    except PeerError:
        return None
