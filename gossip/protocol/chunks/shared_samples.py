"""Spreads the samples that members share on purpose, in swarms where all other data stay on their owners' machines.

A few samples of each class for everybody are the best remedy where members hold non-IID data (Zhao et al., "Federated
Learning with Non-IID Data", 2018, arXiv:1806.00582). A member's shared samples are serialised into one *parcel*,
identified by its digest. Every node serves the parcels that it has, so they reach members without a link to the owner.

Parcels pass through here unread. They are few and small, and stay in memory.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.events import Effect, Emit, Send, SendPayload, TakeShared
from gossip.protocol.interface.messages import DIGEST_BYTES, PIECE_BYTES, SHARED_BYTES_MAX, SHARED_MAX

ALL_BYTES_MAX = 4 * SHARED_BYTES_MAX  # total size of the parcels that a node accepts
PATIENCE_S = 3.0  # a busy member does not answer, and is asked again later


def digest_of(parcel: bytes) -> bytes:
    return hashlib.sha256(parcel).digest()[:DIGEST_BYTES]


@dataclass(slots=True)
class _Arriving:
    digest: bytes
    peer: bytes
    asked_at: float
    content: bytearray = field(default_factory=bytearray)


class SharedSamples:
    """Stores and serves parcels of shared samples, and downloads missing ones one at a time."""

    def __init__(self, here: Iterable[bytes], incarnation: int, is_private: bool = False) -> None:
        """Start with the parcels that are available locally.

        Args:
            parcels: The initial parcels, such as this node's own.
            incarnation: This node's incarnation, for payload headers.
            is_private: Whether the first parcel holds this node's differentially private per-class sums.
        """
        self._incarnation = incarnation
        self._here = {digest_of(parcel): parcel for parcel in here}
        self._sizes: dict[bytes, int] = {digest: len(parcel) for digest, parcel in self._here.items()}
        self._sources: dict[bytes, dict[bytes, None]] = {}  # missing digest -> peers that have it, in request order
        self._arriving: _Arriving | None = None
        self._own_sums = next(iter(self._here), b"") if is_private else b""
        self._sums: dict[bytes, bytes] = {}  # peer -> digest of the parcel with its class sums

    def class_sums(self, members: Iterable[bytes]) -> list[bytes]:
        """Return the parcels with class sums: ours, and at most one for each of `members`."""
        digests = [self._own_sums, *map(self._sums.get, members)]
        return [parcel for digest, parcel in sorted(self._here.items()) if digest in digests]

    def next_deadline(self) -> float:
        return math.inf if self._arriving is None else self._arriving.asked_at + PATIENCE_S

    def on_link_up(self, peer: bytes) -> list[Effect]:
        here = list(self._here)
        return [Send(peer, self._list(here[first : first + SHARED_MAX])) for first in range(0, len(here), SHARED_MAX)]

    def on_link_down(self, peer: bytes, now: float) -> list[Effect]:
        for sources in self._sources.values():
            sources.pop(peer, None)
        if self._arriving is None or self._arriving.peer != peer:
            return []
        self._arriving = None
        return self._ask(now)

    def on_list(self, peer: bytes, message: msg.SharedList, now: float) -> list[Effect]:
        if message.class_sums and (peer in self._sums or len(self._sums) < SHARED_MAX):
            self._sums[peer] = message.class_sums
        for digest, size in message.parcels:
            growth = size - self._sizes.get(digest, 0)
            if digest not in self._here and (growth <= 0 or sum(self._sizes.values()) + growth <= ALL_BYTES_MAX):
                self._sizes[digest] = size
                self._sources.setdefault(digest, {})[peer] = None
        return self._ask(now)

    def on_request(self, peer: bytes, message: msg.SharedRequest, is_busy: bool) -> list[Effect]:
        parcel = self._here.get(message.digest)
        if parcel is None or is_busy or message.offset >= len(parcel):
            return []
        header = msg.Header(msg.PayloadKind.SHARED, self._incarnation, message.offset, 0)
        return [SendPayload(peer, header, message.digest + parcel[message.offset : message.offset + PIECE_BYTES])]

    def on_piece(self, peer: bytes, offset: int, body: bytes, now: float, linked: Iterable[bytes]) -> list[Effect]:
        arriving = self._arriving
        if arriving is None or (peer, offset) != (arriving.peer, len(arriving.content)):
            return []
        digest, piece = body[:DIGEST_BYTES], body[DIGEST_BYTES:]
        if digest != arriving.digest or not piece:
            return []
        arriving.content += piece
        arriving.asked_at = now
        if len(arriving.content) < self._sizes[digest]:
            return [Send(peer, msg.SharedRequest(digest, len(arriving.content)))]
        self._arriving = None
        parcel = bytes(arriving.content)
        if len(parcel) > self._sizes[digest] or digest_of(parcel) != digest:
            self._sources[digest].pop(peer, None)
            return [Emit("shared_refused", {"peer": peer.hex()[:8]}), *self._ask(now)]
        self._here[digest] = parcel
        del self._sources[digest]
        told: list[Effect] = [Send(other, self._list([digest])) for other in linked if other != peer]
        return [TakeShared(parcel), Emit("shared_received", {"bytes": len(parcel)}), *told, *self._ask(now)]

    def on_tick(self, now: float) -> list[Effect]:
        arriving = self._arriving
        if arriving is None or now < arriving.asked_at + PATIENCE_S:
            return []
        self._arriving = None
        sources = self._sources.get(arriving.digest)
        if sources and arriving.peer in sources:
            del sources[arriving.peer]
            sources[arriving.peer] = None  # move this peer to the end of the order
        return self._ask(now)

    def _ask(self, now: float) -> list[Effect]:
        """Request the next missing parcel that a peer has, unless a download is in progress."""
        if self._arriving is not None:
            return []
        for digest, sources in self._sources.items():
            for peer in sources:
                self._arriving = _Arriving(digest, peer, now)
                return [Send(peer, msg.SharedRequest(digest, 0))]
        return []

    def _list(self, digests: Sequence[bytes]) -> msg.SharedList:
        return msg.SharedList(tuple((digest, self._sizes[digest]) for digest in digests), self._own_sums)
