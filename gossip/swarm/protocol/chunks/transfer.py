"""Downloads the chunks of the data set that this node needs, from members and web servers, and serves them to peers.

A node needs the chunks that it trains on (readers.py) and all held-out chunks. Several chunks download in parallel,
each from one source at a time. A chunk is neither used nor served until it is complete and its SHA-256 is verified. A
member that sends a damaged chunk is not asked again.

A node first asks its neighbours. If no neighbour has a chunk, only the chunk's *reader*, the node to which it is
assigned, fetches it from the web. A web server therefore sends the data set about once, regardless of the number of
nodes.

Model averaging has priority: while averaging waits for bandwidth, chunks are served at a low rate. Sets of chunks are
integers with one bit per chunk (sets.py). Methods do no I/O. They return *effects*, such as messages to send, which the
caller executes.
"""

import math
import random
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from gossip.swarm.protocol.chunks.readers import ChunkAssignment
from gossip.swarm.protocol.chunks.sets import iter_chunks, random_chunk, to_bitset
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.bookkeeping import Backoff
from gossip.swarm.protocol.interface.chunk_events import (
    ChunkChecked,
    DeleteChunk,
    DownloadChunk,
    PieceRead,
    ReadPiece,
    StorePiece,
)
from gossip.swarm.protocol.interface.events import Effect, Emit, Send, SendPayload
from gossip.swarm.protocol.interface.messages import PIECE_BYTES, Header, PayloadKind
from gossip.swarm.protocol.members.membership import Membership

CHECK_EVERY_S = 1.0  # interval at which chunks are reassigned and timeouts are checked
PEER_DOWNLOADS_MAX = 4  # maximum number of parallel chunk downloads from members, at most one per member
WEB_DOWNLOADS_MAX = 3  # maximum number of parallel chunk downloads from web servers
PENDING_PIECES_MAX = 8  # maximum number of pending piece requests per chunk, which allows 256 kB per round trip
PIECE_READS_MAX = 32  # maximum number of 32 kB pieces being read from disk for peers
THROTTLED_INTERVAL_S = 0.5  # minimum time between served pieces while our connection is busy; gives 64 kB/s
PIECE_TIMEOUT_S = 15.0  # timeout for a source's next piece; even at 1 Mbit/s a piece arrives within 1 s
# Wait before a source that refused or was late is asked again: doubles each time, up to the maximum.
BACKOFF_FIRST_S = 0.25
BACKOFF_MAX_S = 10.0
WEB_BACKOFF_MAX_S = 60.0
NO_DATA_TIMEOUT_S = 20.0  # if nothing arrives for this long, we also fetch other readers' chunks from the web
DISK_PAUSE_S = 30.0  # downloads pause for this long after a failed write to disk
WEB = b""  # used in place of a member's key when the source is a web server
SOURCES_TO_DIAL = 2  # how many members are dialed in parallel to get chunks that no neighbour has


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkSettings:
    """Describes the chunks of a data set, and which of them are already on this machine."""

    sizes: tuple[int, ...]  # bytes per chunk; training chunks first, then the held-out ones
    train_chunk_count: int  # number of training chunks
    are_divided: bool = True  # whether members divide the training chunks; if not, every node trains on all chunks
    has_urls: bool = False
    held: Collection[int] = ()  # indices of the complete chunks on this machine
    # For each incomplete chunk, the number of bytes that were downloaded before a restart.
    partial_bytes: dict[int, int] = field(default_factory=dict)
    disk_bytes: float = math.inf  # disk quota for chunks


NO_CHUNKS = ChunkSettings(sizes=(), train_chunk_count=0)


@dataclass(slots=True)
class _PeerDownload:
    """A chunk that is arriving from a member."""

    peer: bytes
    next_offset: int  # byte offset of the next piece to request
    progress_at: float  # when the download began, or its last piece arrived
    pending_requests: dict[int, int] = field(default_factory=dict)  # request id -> byte offset


@dataclass(slots=True)
class _Source:
    """A neighbour or the web as a source of chunks: the chunks that it holds, and its retry back-off."""

    held: int = 0  # bit set of chunks
    backoff: Backoff = field(default_factory=lambda: Backoff(BACKOFF_FIRST_S))


class ChunkTransfer:
    """Tracks this node's chunks, requests the missing ones, and serves requests from peers."""

    def __init__(self, settings: ChunkSettings, membership: Membership, rng: random.Random) -> None:
        self._settings = settings
        self._membership = membership
        self._rng = rng
        self._assignment = ChunkAssignment(
            membership, len(settings.sizes), settings.train_chunk_count, settings.are_divided
        )
        self.held = to_bitset(settings.held)  # bit set of the complete chunks on this machine
        self._peer_downloads: dict[int, _PeerDownload] = {}
        self._web_downloads = 0  # bit set of the chunks that are arriving from web servers
        self._stored_bytes = dict(settings.partial_bytes)  # chunk -> bytes stored so far
        # Arriving chunk -> the sources of its pieces. Data stored by an earlier process is attributed to WEB.
        self._suppliers: dict[int, dict[bytes, None]] = {chunk: {WEB: None} for chunk in settings.partial_bytes}
        self._sources: dict[bytes, _Source] = {}
        self._distrusted_peers: dict[bytes, None] = {}
        self._web = _Source()
        self._pieces_being_read: dict[tuple[bytes, int], None] = {}
        self._served_at = -math.inf
        self._last_request_id = rng.getrandbits(31) if settings.sizes else 0  # the id of our latest request
        self._check_at = 0.0 if settings.sizes else math.inf
        self._arrived_at = -math.inf  # when data last arrived; initially the time of the first tick
        self._pause_until = -math.inf  # after a failed write to our disk, no chunk is requested until this time
        self._has_reported_disk_limit = False

    @property
    def missing(self) -> int:
        """The bit set of the chunks that this node needs and does not have."""
        return self._assignment.wanted & ~self.held

    def next_deadline(self) -> float:
        return self._check_at

    # -- Periodic checks -----------------------------------------------------------------------------

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if now < self._check_at:
            return []
        self._check_at = now + CHECK_EVERY_S
        if self._arrived_at == -math.inf:
            self._arrived_at = now
        effects = self._assignment.update()
        for chunk, incoming in list(self._peer_downloads.items()):
            if incoming.progress_at + PIECE_TIMEOUT_S <= now:
                effects += self._abandon_source(chunk, "late", now)
        return effects + self._request_chunks(now, linked)

    def peers_to_dial(self, now: float) -> list[bytes]:
        """Return members to dial because they may have a chunk that no neighbour or web server offers."""
        unavailable = self.missing & ~self._held_by_neighbours() & ~to_bitset(self._peer_downloads)
        if not unavailable or self._settings.has_urls:
            return []
        likely_holders = self._assignment.likely_holders_of(random_chunk(unavailable, self._rng))
        others = [member.key for member in self._membership.random_members(SOURCES_TO_DIAL)]
        alive = filter(self._membership.is_alive, dict.fromkeys((*likely_holders, *others)))
        return [peer for peer in alive if peer not in self._sources and peer not in self._distrusted_peers][
            :SOURCES_TO_DIAL
        ]

    # -- Members -------------------------------------------------------------------------------------

    def on_link_up(self, peer: bytes) -> list[Effect]:
        if not self._settings.sizes:
            return []
        self._sources[peer] = _Source()
        return [Send(peer, msg.Holdings(0, self.held.to_bytes((self.held.bit_length() + 7) // 8, "little")))]

    def on_link_down(self, peer: bytes, now: float, linked: Iterable[bytes]) -> list[Effect]:
        self._sources.pop(peer, None)
        lost = [chunk for chunk, incoming in self._peer_downloads.items() if incoming.peer == peer]
        effects = [effect for chunk in lost for effect in self._abandon_source(chunk, "link lost", now)]
        return effects + self._request_chunks(now, linked) if lost else effects

    def on_holdings(self, peer: bytes, holdings: msg.Holdings, now: float, linked: Iterable[bytes]) -> list[Effect]:
        source = self._sources.get(peer)
        if source is None:
            return []
        covered = ((1 << 8 * len(holdings.bits)) - 1) << holdings.first
        source.held = source.held & ~covered | int.from_bytes(holdings.bits, "little") << holdings.first
        return self._request_chunks(now, linked)

    # -- Serving -------------------------------------------------------------------------------------

    def on_request(self, peer: bytes, request: msg.PieceRequest, is_busy: bool, now: float) -> list[Effect]:
        """Serve or refuse a request for a piece. `is_busy` means that our connection has a backlog."""
        chunk = request.chunk
        request_id = request.number
        has_chunk = chunk == msg.MANIFEST or (chunk < len(self._settings.sizes) and self.held >> chunk & 1)
        if not self._settings.sizes or not has_chunk:
            return [self._refuse(peer, request_id, "NO_SUCH_CHUNK")]
        if (is_busy and now - self._served_at < THROTTLED_INTERVAL_S) or len(
            self._pieces_being_read
        ) >= PIECE_READS_MAX:
            return [self._refuse(peer, request_id, "BUSY")]
        self._served_at = now
        self._pieces_being_read[peer, request_id] = None
        return [ReadPiece(peer, request_id, chunk, request.offset)]

    def on_read(self, event: PieceRead, incarnation: int, step: int) -> list[Effect]:
        self._pieces_being_read.pop((event.peer, event.number), None)
        if event.body is not None:
            return [SendPayload(event.peer, Header(PayloadKind.PIECE, incarnation, event.number, step), event.body)]
        effects: list[Effect] = [self._refuse(event.peer, event.number, "NO_SUCH_CHUNK")]
        return effects + self._mark_missing(event.chunk) if self.held >> event.chunk & 1 else effects

    @staticmethod
    def _refuse(peer: bytes, request_id: int, code: str) -> Send:
        return Send(peer, msg.Refusal(PayloadKind.PIECE, request_id, code))

    # -- Downloading ---------------------------------------------------------------------------------

    def on_data(self, peer: bytes, request_id: int, body: bytes, now: float) -> list[Effect]:
        request = self._find_request(peer, request_id)
        if request is None:
            return []
        chunk, incoming = request
        offset = incoming.pending_requests.pop(request_id)
        size = self._settings.sizes[chunk]
        if len(body) != min(PIECE_BYTES, size - offset):
            return self._abandon_source(chunk, "a piece has the wrong size", now)
        if offset != self._stored_bytes.get(chunk, 0):  # an earlier piece was lost, so request again from the gap
            incoming.pending_requests.clear()
            incoming.next_offset = self._stored_bytes.get(chunk, 0)
            return self._request_pieces(chunk, incoming)
        incoming.progress_at = self._arrived_at = now
        self._stored_bytes[chunk] = offset + len(body)
        self._suppliers.setdefault(chunk, {})[peer] = None
        return [StorePiece(chunk, offset, body), *self._request_pieces(chunk, incoming)]

    def on_refusal(self, peer: bytes, number: int, code: str, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Handle the refusal of our request with the id `number`."""
        request = self._find_request(peer, number)
        if request is None:
            return []
        if code != "BUSY":  # the peer does not have the requested chunk, whose index is `request[0]`
            self._sources[peer].held &= ~(1 << request[0])
        return self._abandon_source(request[0], "", now) + self._request_chunks(now, linked)

    def on_checked(self, event: ChunkChecked, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Handle a completed download, a failed download, or the loss of a stored chunk."""
        chunk = event.chunk
        linked = list(linked)
        was_web_download = bool(self._web_downloads >> chunk & 1)
        self._web_downloads &= ~(1 << chunk)
        incoming = self._peer_downloads.pop(chunk, None)
        suppliers = self._suppliers.pop(chunk, {})
        self._stored_bytes.pop(chunk, None)
        if not event.why:  # `why` is the error text, which is empty on success
            peer = incoming.peer if incoming else WEB
            source = self._web if was_web_download else self._sources.get(peer)
            if source is not None:
                source.backoff.wait_s = BACKOFF_FIRST_S
            self._arrived_at = now
            self.held |= 1 << chunk
            return [*self._announce_chunk(chunk, linked), *self._request_chunks(now, linked)]
        if event.stored_bytes:
            self._stored_bytes[chunk] = event.stored_bytes
            self._suppliers[chunk] = {WEB: None}
        fields = {"chunk": chunk, "why": event.why}
        if was_web_download:
            self._web.backoff.fail(now, WEB_BACKOFF_MAX_S, self._rng)
        elif not event.is_damaged and incoming is not None:
            self._pause_until = now + DISK_PAUSE_S
        elif len(suppliers) == 1:  # with several suppliers, the damage cannot be attributed
            (supplier,) = suppliers
            if supplier != WEB:
                self._distrusted_peers[supplier] = None
            fields["peer"] = supplier.hex()[:8]
        lost = self._mark_missing(chunk) if self.held >> chunk & 1 else []
        return [Emit("chunk_failed", fields), *lost, *self._request_chunks(now, linked)]

    def _request_chunks(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Request missing chunks, up to the limits on concurrent downloads."""
        missing = self.missing & ~self._web_downloads & ~to_bitset(self._peer_downloads)
        if not missing or now < self._pause_until:
            return []
        effects: list[Effect] = []
        busy = {incoming.peer for incoming in self._peer_downloads.values()}
        rare_chunks = self._held_by_one_neighbour()
        trusted = (peer for peer in linked if peer in self._sources and peer not in self._distrusted_peers)
        candidates = [peer for peer in trusted if self._sources[peer].backoff.until <= now]
        for peer in self._rng.sample(candidates, len(candidates)):
            offered = self._sources[peer].held & missing
            if offered and peer not in busy and len(self._peer_downloads) < PEER_DOWNLOADS_MAX:
                chunk = random_chunk(offered & rare_chunks or offered, self._rng)
                if not self._make_room(chunk, effects):
                    return effects
                missing &= ~(1 << chunk)
                incoming = self._peer_downloads[chunk] = _PeerDownload(peer, self._stored_bytes.get(chunk, 0), now)
                effects += self._request_pieces(chunk, incoming)
        if not self._settings.has_urls or now < self._web.backoff.until:
            return effects
        has_timed_out = not self._peer_downloads and now - self._arrived_at > NO_DATA_TIMEOUT_S
        if not has_timed_out:
            missing &= self._assignment.own & ~self._held_by_neighbours()
        while missing and self._web_downloads.bit_count() < WEB_DOWNLOADS_MAX:
            chunk = random_chunk(missing, self._rng)
            if not self._make_room(chunk, effects):
                return effects
            missing &= ~(1 << chunk)
            self._web_downloads |= 1 << chunk
            effects.append(DownloadChunk(chunk))
        return effects

    def _request_pieces(self, chunk: int, incoming: _PeerDownload) -> list[Effect]:
        effects: list[Effect] = []
        while (
            len(incoming.pending_requests) < PENDING_PIECES_MAX and incoming.next_offset < self._settings.sizes[chunk]
        ):
            self._last_request_id = (self._last_request_id + 1) % 2**32
            incoming.pending_requests[self._last_request_id] = incoming.next_offset
            effects.append(Send(incoming.peer, msg.PieceRequest(self._last_request_id, chunk, incoming.next_offset)))
            incoming.next_offset += PIECE_BYTES
        return effects

    def _find_request(self, peer: bytes, request_id: int) -> tuple[int, _PeerDownload] | None:
        """Return the arriving chunk that a request belongs to."""
        for chunk, incoming in self._peer_downloads.items():
            if incoming.peer == peer and request_id in incoming.pending_requests:
                return chunk, incoming
        return None

    def _abandon_source(self, chunk: int, reason: str, now: float) -> list[Effect]:
        """Back off from the chunk's current source. The received part is kept, so another source can resume."""
        peer = self._peer_downloads.pop(chunk).peer
        if peer in self._sources:
            self._sources[peer].backoff.fail(now, BACKOFF_MAX_S, self._rng)
        return [Emit("chunk_delayed", {"chunk": chunk, "peer": peer.hex()[:8], "why": reason})] if reason else []

    # -- Availability of chunks ----------------------------------------------------------------------

    def _held_by_neighbours(self) -> int:
        """Return the chunks that a trusted neighbour has."""
        held = 0
        for peer, source in self._sources.items():
            held |= 0 if peer in self._distrusted_peers else source.held
        return held

    def _held_by_one_neighbour(self) -> int:
        """Return the chunks that exactly one neighbour has. They are fetched first, in case that neighbour leaves."""
        held_once = held_twice = 0
        for source in self._sources.values():
            held_twice |= held_once & source.held
            held_once |= source.held
        return held_once & ~held_twice

    def _announce_chunk(self, chunk: int, linked: Iterable[bytes]) -> list[Effect]:
        first = chunk // 8 * 8
        holdings = msg.Holdings(first, bytes([self.held >> first & 0xFF]))
        return [Send(peer, holdings) for peer in linked]

    def _mark_missing(self, chunk: int) -> list[Effect]:
        """Record that a chunk was deleted or damaged, and notify the neighbours."""
        self.held &= ~(1 << chunk)
        return self._announce_chunk(chunk, self._sources)

    # -- The disk ------------------------------------------------------------------------------------

    def _is_held_by_reader(self, chunk: int) -> bool:
        reader = self._assignment.readers.reader_of(chunk)
        return reader in self._sources and bool(self._sources[reader].held >> chunk & 1)

    def _make_room(self, chunk: int, effects: list[Effect]) -> bool:
        """Free disk space for `chunk`, and return whether it fits. Deletions are appended to `effects`.

        A chunk is deleted only if its reader has a copy. A reader keeps its chunks, so the chunk remains available.
        """
        sizes = self._settings.sizes
        limit_bytes = self._settings.disk_bytes
        if limit_bytes == math.inf:
            return True
        used_bytes = sum(
            sizes[index] for index in iter_chunks(self.held | self._web_downloads | to_bitset(self._peer_downloads))
        )
        evictable = to_bitset(
            chunk for chunk in iter_chunks(self.held & ~self._assignment.wanted) if self._is_held_by_reader(chunk)
        )
        while used_bytes + sizes[chunk] > limit_bytes and evictable:
            deleted = random_chunk(evictable, self._rng)
            evictable &= ~(1 << deleted)
            used_bytes -= sizes[deleted]
            effects += [DeleteChunk(deleted), *self._mark_missing(deleted)]
        if used_bytes + sizes[chunk] <= limit_bytes:
            return True
        if not self._has_reported_disk_limit:
            self._has_reported_disk_limit = True
            effects.append(Emit("disk_limit", {"held": self.held.bit_count(), "missing": self.missing.bit_count()}))
        return False
