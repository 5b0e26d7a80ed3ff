"""Delivers messages of any length between simulated nodes, over the same transport as simulated gossip nodes.

A message is split into payloads of at most the size that live nodes send, each with a header. So the ledger counts the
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

HEADER = struct.Struct("<BI")  # kind of message, number of its payloads that still follow
RETRY_S = 0.005  # delay before sending again on a link whose queue is full


class Message(NamedTuple):
    """A received message. `kind` is a tag from 0 to 255, whose meaning the training method defines."""

    sender: int
    kind: int
    body: bytes


def key_of(number: int) -> bytes:
    """Return the node's key in the network, 32 bytes."""
    return number.to_bytes(KEY_BYTES, "big")


class Mailbox:
    """Sends and receives one node's messages on a lossless network. Nodes are numbered from 0."""

    def __init__(self, world: World, network: Network, number: int) -> None:
        self.ledger = Ledger()
        self.inbox: deque[Message] = deque()  # in the order of arrival
        self.on_message: Callable[[], None] = lambda: None  # called after every message
        self._world = world
        self._transport = network.attach(key_of(number), _address_of(number), self.ledger, self._on_event)
        self._linked: dict[int, None] = {}
        self._unsent: defaultdict[int, deque[tuple[bytes, bytes]]] = defaultdict(deque)
        self._pieces: defaultdict[int, list[bytes]] = defaultdict(list)  # incomplete messages, by sender

    def send(self, peer: int, body: bytes, kind: int = 0) -> None:
        """Queue a message for `peer` without blocking. Messages to one peer arrive in order."""
        unsent = self._unsent[peer]
        is_idle = not unsent
        pieces = [body[first : first + BODY_BYTES_MAX] for first in range(0, len(body), BODY_BYTES_MAX)] or [b""]
        for number, piece in enumerate(pieces, 1):
            unsent.append((HEADER.pack(kind, len(pieces) - number), piece))
        if is_idle:
            self._send_queued(peer)

    def receive(self, sender: int) -> Generator[None, None, bytes]:
        """Wait for the next message from `sender`, and return its body. Call this with `yield from`.

        Messages from other nodes stay in the inbox.
        """
        while True:
            for place, message in enumerate(self.inbox):
                if message.sender == sender:
                    del self.inbox[place]
                    return message.body
            yield None

    def _send_queued(self, peer: int) -> None:
        """Send as many payloads as the link accepts. The rest follows once the link is up, or has room again."""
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
