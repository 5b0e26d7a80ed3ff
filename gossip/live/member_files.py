"""Gets files of the data set from members before this node's engine runs: a newcomer needs a few to begin with."""

from __future__ import annotations

import hashlib
import itertools
import random
import time
from collections.abc import Callable, Mapping, Sequence

from gossip.data.recipes import RecipeFile
from gossip.errors import NetworkError, PeerError
from gossip.net import wire
from gossip.net.transport import ZmqTransport
from gossip.protocol.chunks.sets import pick, set_of
from gossip.protocol.interface.messages import MANIFEST, PIECE_BYTES, Holdings, PayloadKind, PieceRequest, Refusal
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent

WITHIN_S = 60.0  # until it is given up
SILENT_S = 10.0  # without a piece before another member is asked
REQUEST_S = 3.0  # wait for the pieces of one request
BUSY_S = 0.3  # wait after a refusal
WINDOW = 8  # pieces requested at once
DIAL_EVERY_S = 2.0


class MemberFiles:
    """Use as a context: at its end, what else has come from members is put back for the engine."""

    def __init__(self, transport: ZmqTransport, spec_hash: bytes, seeds: Sequence[tuple[str, bytes]]) -> None:
        """seeds: (address, key) of members to dial where none is linked yet."""
        self._transport, self._spec_hash, self._seeds = transport, spec_hash, seeds
        self._held: dict[bytes, int] = {}  # linked member -> chunks that it says it has
        self._kept: list[WireEvent] = []
        self._distrusted: set[bytes] = set()  # members that have sent something else
        self._dial_at = 0.0
        self._number = 0

    def __enter__(self) -> MemberFiles:
        return self

    def __exit__(self, *exception: object) -> None:
        self._transport.put_back(self._kept)

    def manifest(self, file: RecipeFile) -> bytes:
        """Raises NetworkError."""
        return self._first(lambda held: (MANIFEST, file))[1]

    def any_of(self, chunks: Mapping[int, RecipeFile]) -> tuple[int, bytes]:
        """(number, content) of one of these chunks, whichever a member has. Raises NetworkError."""
        wanted = set_of(chunks)

        def choose(held: int) -> tuple[int, RecipeFile] | None:
            chunk = pick(held & wanted, random.Random()) if held & wanted else None
            return None if chunk is None else (chunk, chunks[chunk])

        return self._first(choose)

    def _first(self, choose: Callable[[int], tuple[int, RecipeFile] | None]) -> tuple[int, bytes]:
        """(number, content) of the first file that a member gives as its recipe says.

        choose: the file to ask a member for, by the chunks it has.
        """
        deadline = time.monotonic() + WITHIN_S
        while time.monotonic() < deadline:
            for peer, held in list(self._held.items()):
                chosen = choose(held) if peer not in self._distrusted else None
                if chosen is None:
                    continue
                number, file = chosen
                content = self._whole(peer, number, file.bytes)
                if content is not None and hashlib.sha256(content).hexdigest() == file.sha256:
                    return number, content
                if content is not None:
                    self._distrusted.add(peer)
            self._wait(BUSY_S)
        raise NetworkError(
            "no member could send this node the data set's first files; is a member that has the data running?"
        )

    def _whole(self, peer: bytes, number: int, size: int) -> bytes | None:
        """A whole file; None if the member leaves, or gives nothing for too long."""
        content, heard_at = b"", time.monotonic()
        while len(content) < size:
            more = self._pieces(peer, number, range(len(content), size, PIECE_BYTES)[:WINDOW])
            if more:
                content, heard_at = content + more, time.monotonic()
            elif peer not in self._held or time.monotonic() - heard_at > SILENT_S:
                return None
            else:
                self._wait(BUSY_S)
        return content

    def _pieces(self, peer: bytes, number: int, offsets: Sequence[int]) -> bytes:
        """The pieces that begin there, up to the first that does not come."""
        asked = {}
        for offset in offsets:
            self._number += 1
            asked[self._number] = offset
            request = PieceRequest(self._number, number, offset)
            self._transport.send(peer, (wire.encode_message(request),), wire.kind_of_message(request))
        answers: dict[int, bytes | None] = {}
        deadline = time.monotonic() + REQUEST_S
        while len(answers) < len(asked) and peer in self._held and time.monotonic() < deadline:
            answers |= {number: body for number, body in self._wait(deadline - time.monotonic()) if number in asked}
        return b"".join(itertools.takewhile(bool, (answers.get(number) or b"" for number in asked)))

    def _wait(self, seconds: float) -> list[tuple[int, bytes | None]]:
        """Take what comes. Returns answers to our requests: (number, piece, or None for a refusal)."""
        now = time.monotonic()
        if not self._held and now >= self._dial_at:
            self._dial_at = now + DIAL_EVERY_S
            for address, key in self._seeds:
                self._transport.dial(key, address.split(",")[0])
        answers: list[tuple[int, bytes | None]] = []
        for event in self._transport.poll(max(0.0, seconds)):
            answer = self._answer(event)
            if answer is not None:
                answers.append(answer)
            else:
                self._kept.append(event)
        return answers

    def _answer(self, event: WireEvent) -> tuple[int, bytes | None] | None:
        match event:
            case LinkUp(peer=peer):
                self._held.setdefault(peer, 0)
            case LinkDown(peer=peer):
                self._held.pop(peer, None)
            case FramesReceived(frames=(head, body)):
                try:
                    header = wire.decode_header(head, self._spec_hash)
                except PeerError:
                    return None
                return (header.number, body) if header.kind == PayloadKind.PIECE and len(body) <= PIECE_BYTES else None
            case FramesReceived(peer=peer, frames=(frame,)):
                try:
                    message = wire.decode_message(frame)
                except PeerError:
                    return None
                if isinstance(message, Holdings) and not message.first:
                    self._held[peer] = int.from_bytes(message.bits, "little")
                if isinstance(message, Refusal) and message.kind == PayloadKind.PIECE:
                    return message.number, None
        return None
