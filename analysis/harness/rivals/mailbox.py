"""Messages of any length between simulated nodes, over the same transport as simulated gossip nodes.

A message is cut into payloads of at most the size that live nodes send, each with a header. So the ledger counts the
bytes that real nodes would send. A link is dialed when there is something to send.
"""

from __future__ import annotations

import struct
from collections import defaultdict, deque
from collections.abc import Callable, Generator
from functools import partial
from typing import NamedTuple

from gossip.net.ledger import Ledger
from gossip.protocol.interface.messages import BODY_BYTES_MAX, KEY_BYTES
from gossip.protocol.interface.wire_events import FramesReceived, LinkUp, WireEvent
from gossip.sim.network import Network
from gossip.sim.world import World

HEADER = struct.Struct("<BI")  # kind of message, how many pieces of it follow
RETRY_S = 0.005  # until a full link is tried again


class Message(NamedTuple):
    """A message that arrived. kind: 0 to 255, with a meaning that the method gives it."""

    sender: int
    kind: int
    body: bytes


def key_of(number: int) -> bytes:
    """The node's key in the network, 32 bytes."""
    return number.to_bytes(KEY_BYTES, "big")


class Mailbox:
    """One node's mailbox, on a network that loses nothing. Nodes are numbers from 0."""

    def __init__(self, world: World, network: Network, number: int) -> None:
        self.ledger = Ledger()
        self.inbox: deque[Message] = deque()  # in the order of arrival
        self.on_message: Callable[[], None] = lambda: None  # called after every message
        self._world = world
        self._transport = network.attach(key_of(number), _address_of(number), self.ledger, self._on_event)
        self._linked: dict[int, None] = {}
        self._unsent: defaultdict[int, deque[tuple[bytes, bytes]]] = defaultdict(deque)
        self._pieces: defaultdict[int, list[bytes]] = defaultdict(list)  # of the message that is arriving

    def send(self, peer: int, body: bytes, kind: int = 0) -> None:
        """Never waits. Messages to one peer arrive in order."""
        unsent = self._unsent[peer]
        is_idle = not unsent
        pieces = [body[first : first + BODY_BYTES_MAX] for first in range(0, len(body), BODY_BYTES_MAX)] or [b""]
        for number, piece in enumerate(pieces, 1):
            unsent.append((HEADER.pack(kind, len(pieces) - number), piece))
        if is_idle:
            self._send_queued(peer)

    def receive(self, sender: int) -> Generator[None, None, bytes]:
        """Part of a life: wait for the next message from `sender`. Messages of others stay in the inbox."""
        while True:
            for place, message in enumerate(self.inbox):
                if message.sender == sender:
                    del self.inbox[place]
                    return message.body
            yield None

    def _send_queued(self, peer: int) -> None:
        """Send what the link takes now. The rest follows once the link is up, or has room again."""
        unsent = self._unsent[peer]
        while unsent and self._transport.send(key_of(peer), unsent[0], "exchange"):
            unsent.popleft()
        if unsent and peer in self._linked:
            self._world.after(RETRY_S, partial(self._send_queued, peer))
        elif unsent:
            self._transport.dial(key_of(peer), _address_of(peer))

    def _on_event(self, event: WireEvent) -> None:
        match event:
            case LinkUp(key):
                peer = int.from_bytes(key, "big")
                self._linked[peer] = None
                self._send_queued(peer)
            case FramesReceived(key, (header, piece)):
                kind, pieces_left = HEADER.unpack(header)
                self._on_piece(int.from_bytes(key, "big"), kind, pieces_left, piece)

    def _on_piece(self, sender: int, kind: int, pieces_left: int, piece: bytes) -> None:
        pieces = self._pieces[sender]
        pieces.append(piece)
        if not pieces_left:
            self.inbox.append(Message(sender, kind, b"".join(pieces)))
            pieces.clear()
            self.on_message()


def _address_of(number: int) -> str:
    return f"n{number}:7700"
