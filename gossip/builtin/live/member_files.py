"""Downloads the first data set files from other members, which a joining node needs before it can train."""

import hashlib
import itertools
import random
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from gossip.data.recipes import RecipeFile
from gossip.errors import NetworkError
from gossip.node.fetcher import Fetcher, Timeouts, message_from_event
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.chunks.sets import random_chunk, to_bitset
from gossip.swarm.protocol.interface.messages import MANIFEST, Holdings, PayloadKind, PieceRequest
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent

FILE_TIMEOUT_S = 60.0  # timeout for getting one file from any member
# These timeouts apply to one member. When they expire, the next member is asked.
TIMEOUTS = Timeouts(window_s=3.0, retry_s=0.3, stalled_s=10.0)


class MemberFiles:
    """Downloads data set files from linked members, and verifies their checksums.

    Use it as a context manager. On exit, unrelated events are returned to the transport for the engine.
    """

    def __init__(self, transport: ZmqTransport, spec_hash: bytes, seeds: Sequence[tuple[str, bytes]]) -> None:
        """Create a downloader. `seeds` holds (address, key) of the members to dial while none is linked."""
        self._transport = transport
        self._fetcher = Fetcher(transport, spec_hash, PayloadKind.PIECE, self._on_other_event, seeds)
        # For each linked member, a bit mask of the chunks that it claims to have.
        self._chunks_by_peer: dict[bytes, int] = {}
        self._deferred_events: list[WireEvent] = []
        self._distrusted_peers: set[bytes] = set()  # members that have sent a file with a wrong checksum
        self._request_ids = itertools.count(1)

    def __enter__(self) -> MemberFiles:
        return self

    def __exit__(self, *exception: object) -> None:
        self._transport.put_back(self._deferred_events)

    def manifest(self, file: RecipeFile) -> bytes:
        """Download the data set's manifest.

        Raises:
            NetworkError: If no member sends it in time.
        """
        return self._download_from_any_member(lambda available_mask: (MANIFEST, file))[1]

    def download_any_chunk(self, chunks: Mapping[int, RecipeFile]) -> tuple[int, bytes]:
        """Download any one of these chunks, and return (chunk index, content). Raises NetworkError on a timeout."""
        wanted_mask = to_bitset(chunks)

        def choose(available_mask: int) -> tuple[int, RecipeFile] | None:
            chunk = (
                random_chunk(available_mask & wanted_mask, random.Random()) if available_mask & wanted_mask else None
            )
            return None if chunk is None else (chunk, chunks[chunk])

        return self._download_from_any_member(choose)

    def _download_from_any_member(self, choose: Callable[[int], tuple[int, RecipeFile] | None]) -> tuple[int, bytes]:
        """Ask members in turn, and return (chunk index, content) of the first file with a correct checksum.

        `choose` maps a member's bit mask of chunks to the file to request from it, or to None.
        """
        deadline = time.perf_counter() + FILE_TIMEOUT_S
        while time.perf_counter() < deadline:
            for peer, available_mask in list(self._chunks_by_peer.items()):
                choice = choose(available_mask) if peer not in self._distrusted_peers else None
                if choice is None:
                    continue
                chunk, file = choice
                content = self._fetcher.download(peer, file.bytes, partial(self._make_piece_request, chunk), TIMEOUTS)
                if len(content) < file.bytes:  # the member has left, or sent nothing for too long
                    continue
                if hashlib.sha256(content).hexdigest() == file.sha256:
                    return chunk, content
                self._distrusted_peers.add(peer)
            self._fetcher.poll(TIMEOUTS.retry_s)
        raise NetworkError(
            "no member could send this node the data set's first files; is a member that has the data running?"
        )

    def _make_piece_request(self, chunk: int, offset: int) -> tuple[int, PieceRequest]:
        request_id = next(self._request_ids)
        return request_id, PieceRequest(request_id, chunk, offset)

    def _on_other_event(self, event: WireEvent) -> None:
        self._deferred_events.append(event)
        match event, message_from_event(event):
            case LinkUp(peer=peer), _:
                self._chunks_by_peer.setdefault(peer, 0)
            case LinkDown(peer=peer), _:
                self._chunks_by_peer.pop(peer, None)
            # A Holdings message is a bit mask of the sender's chunks, starting at the chunk index `first`.
            case FramesReceived(peer=peer), Holdings(first=0, bits=bits):
                self._chunks_by_peer[peer] = int.from_bytes(bits, "little")
