"""Distributes the few samples that members choose to share, in swarms whose other data stay private.

Giving every member a few samples of each class is the best remedy for non-IID data (Zhao et al., "Federated Learning
with Non-IID Data", 2018, arXiv:1806.00582). A member's shared samples are serialised into one *parcel*, identified by
its digest. Every node serves all parcels that it has, so a parcel also reaches members that are not connected to its
owner.

This module treats parcels as opaque bytes. They are few and small, so they stay in memory. Methods do no I/O. They
return *effects*, such as messages to send, which the caller executes.
"""

import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.events import AddSharedSamples, Effect, Emit, Send, SendPayload
from gossip.swarm.protocol.interface.messages import DIGEST_BYTES, PIECE_BYTES, SHARED_BYTES_MAX, SHARING_MEMBERS_MAX

TOTAL_PARCEL_BYTES_MAX = 4 * SHARED_BYTES_MAX  # total size of the parcels that a node accepts
REQUEST_TIMEOUT_S = 3.0  # a busy peer ignores requests, so the download is retried after this long


def parcel_digest(parcel: bytes) -> bytes:
    return hashlib.sha256(parcel).digest()[:DIGEST_BYTES]


@dataclass(slots=True)
class _Download:
    digest: bytes
    peer: bytes
    asked_at: float
    content: bytearray = field(default_factory=bytearray)


class SharedSamples:
    """Stores and serves parcels of shared samples, and downloads missing ones one at a time."""

    def __init__(self, parcels: Iterable[bytes], incarnation: int, is_private: bool = False) -> None:
        """Start with the parcels that are available locally.

        Args:
            parcels: The initial parcels, such as this node's own.
            incarnation: A number that distinguishes this start of the node from earlier starts, for payload headers.
            is_private: Whether the first parcel holds this node's differentially private per-class sums.
        """
        self._incarnation = incarnation
        self._parcels = {parcel_digest(parcel): parcel for parcel in parcels}
        self._sizes: dict[bytes, int] = {digest: len(parcel) for digest, parcel in self._parcels.items()}
        self._sources: dict[bytes, dict[bytes, None]] = {}  # missing digest -> peers that have it, in request order
        self._download: _Download | None = None
        self._own_sums_digest = next(iter(self._parcels), b"") if is_private else b""
        self._sums_digests: dict[bytes, bytes] = {}  # peer -> digest of the parcel with its class sums

    def class_sums(self, members: Iterable[bytes]) -> list[bytes]:
        """Return the parcels with per-class sums: this node's parcel, and at most one parcel for each of `members`."""
        digests = [self._own_sums_digest, *map(self._sums_digests.get, members)]
        return [parcel for digest, parcel in sorted(self._parcels.items()) if digest in digests]

    def next_deadline(self) -> float:
        return math.inf if self._download is None else self._download.asked_at + REQUEST_TIMEOUT_S

    def on_link_up(self, peer: bytes) -> list[Effect]:
        digests = list(self._parcels)
        return [
            Send(peer, self._list_message(digests[first : first + SHARING_MEMBERS_MAX]))
            for first in range(0, len(digests), SHARING_MEMBERS_MAX)
        ]

    def on_link_down(self, peer: bytes, now: float) -> list[Effect]:
        for sources in self._sources.values():
            sources.pop(peer, None)
        if self._download is None or self._download.peer != peer:
            return []
        self._download = None
        return self._start_next_download(now)

    def on_list(self, peer: bytes, message: msg.SharedList, now: float) -> list[Effect]:
        if message.class_sums and (peer in self._sums_digests or len(self._sums_digests) < SHARING_MEMBERS_MAX):
            self._sums_digests[peer] = message.class_sums
        for digest, size in message.parcels:
            growth = size - self._sizes.get(digest, 0)
            if digest not in self._parcels and (
                growth <= 0 or sum(self._sizes.values()) + growth <= TOTAL_PARCEL_BYTES_MAX
            ):
                self._sizes[digest] = size
                self._sources.setdefault(digest, {})[peer] = None
        return self._start_next_download(now)

    def on_request(self, peer: bytes, message: msg.SharedRequest, is_busy: bool) -> list[Effect]:
        parcel = self._parcels.get(message.digest)
        if parcel is None or is_busy or message.offset >= len(parcel):
            return []
        header = msg.Header(msg.PayloadKind.SHARED, self._incarnation, message.offset, 0)
        return [SendPayload(peer, header, message.digest + parcel[message.offset : message.offset + PIECE_BYTES])]

    def on_data(self, peer: bytes, offset: int, body: bytes, now: float, linked: Iterable[bytes]) -> list[Effect]:
        download = self._download
        if download is None or (peer, offset) != (download.peer, len(download.content)):
            return []
        digest = body[:DIGEST_BYTES]
        piece = body[DIGEST_BYTES:]
        if digest != download.digest or not piece:
            return []
        download.content += piece
        download.asked_at = now
        if len(download.content) < self._sizes[digest]:
            return [Send(peer, msg.SharedRequest(digest, len(download.content)))]
        self._download = None
        parcel = bytes(download.content)
        if len(parcel) > self._sizes[digest] or parcel_digest(parcel) != digest:
            self._sources[digest].pop(peer, None)
            return [Emit("shared_refused", {"peer": peer.hex()[:8]}), *self._start_next_download(now)]
        self._parcels[digest] = parcel
        del self._sources[digest]
        announcements: list[Effect] = [Send(other, self._list_message([digest])) for other in linked if other != peer]
        return [
            AddSharedSamples(parcel),
            Emit("shared_received", {"bytes": len(parcel)}),
            *announcements,
            *self._start_next_download(now),
        ]

    def on_tick(self, now: float) -> list[Effect]:
        download = self._download
        if download is None or now < download.asked_at + REQUEST_TIMEOUT_S:
            return []
        self._download = None
        sources = self._sources.get(download.digest)
        if sources and download.peer in sources:
            del sources[download.peer]
            sources[download.peer] = None  # move this peer to the end of the order
        return self._start_next_download(now)

    def _start_next_download(self, now: float) -> list[Effect]:
        """Request the next missing parcel that a peer has, unless a download is in progress."""
        if self._download is not None:
            return []
        for digest, sources in self._sources.items():
            for peer in sources:
                self._download = _Download(digest, peer, now)
                return [Send(peer, msg.SharedRequest(digest, 0))]
        return []

    def _list_message(self, digests: Sequence[bytes]) -> msg.SharedList:
        return msg.SharedList(tuple((digest, self._sizes[digest]) for digest in digests), self._own_sums_digest)
