"""Delivers messages of any length between simulated nodes, over the same transport as simulated gossip nodes.

A message is split into payloads of at most the size that real nodes send, each with a header. The traffic counter
(`Ledger`) therefore records the bytes that real nodes would send. The connection to a peer is opened when the first
message for it is sent.
"""

import struct
from collections import defaultdict, deque
from collections.abc import Callable, Generator
from functools import partial
from typing import NamedTuple

from gossip.sim.network import Network
from gossip.sim.world import World
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, KEY_BYTES
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkUp, WireEvent

HEADER = struct.Struct("<BI")  # kind of message, number of its payloads that still follow
RETRY_S = 0.005  # delay before sending again on a link whose queue is full


class Message(NamedTuple):
    """A received message. `kind` is a tag from 0 to 255, whose meaning the training method defines."""

    sender: int
    kind: int
    body: bytes


def node_key(number: int) -> bytes:
    """Return the node's key in the network, 32 bytes."""
    return number.to_bytes(KEY_BYTES, "big")


class Mailbox:
    """Sends and receives one node's messages on a lossless network. Nodes are numbered from 0."""

    def __init__(self, world: World, network: Network, number: int) -> None:
        self.ledger = Ledger()
        self.inbox: deque[Message] = deque()  # in the order of arrival
        self.on_message: Callable[[], None] = lambda: None  # called after every message
        self._world = world
        self._transport = network.attach(node_key(number), _node_address(number), self.ledger, self._on_event)
        self._linked_peers: dict[int, None] = {}
        self._unsent: defaultdict[int, deque[tuple[bytes, bytes]]] = defaultdict(deque)
        self._payloads: defaultdict[int, list[bytes]] = defaultdict(list)  # incomplete messages, by sender

    def send(self, peer: int, body: bytes, kind: int = 0) -> None:
        """Queue a message for `peer` without blocking. Messages to one peer arrive in order."""
        unsent = self._unsent[peer]
        is_idle = not unsent
        payloads = [body[first : first + BODY_BYTES_MAX] for first in range(0, len(body), BODY_BYTES_MAX)] or [b""]
        for number, payload in enumerate(payloads, 1):
            unsent.append((HEADER.pack(kind, len(payloads) - number), payload))
        if is_idle:
            self._send_queued(peer)

    def receive(self, sender: int) -> Generator[None, None, bytes]:
        """Wait for the next message from `sender`, and return its body. Call this with `yield from`.

        Messages from other nodes stay in the inbox.
        """
        while True:
            for index, message in enumerate(self.inbox):
                if message.sender == sender:
                    del self.inbox[index]
                    return message.body
            yield None

    def _send_queued(self, peer: int) -> None:
        """Send as many payloads as the link accepts. The rest follows once the link is up, or has room again."""
        unsent = self._unsent[peer]
        while unsent and self._transport.send(node_key(peer), unsent[0], "exchange"):
            unsent.popleft()
        if unsent and peer in self._linked_peers:
            self._world.after(RETRY_S, partial(self._send_queued, peer))
        elif unsent:
            self._transport.dial(node_key(peer), _node_address(peer))

    def _on_event(self, event: WireEvent) -> None:
        match event:
            case LinkUp(key):
                peer = int.from_bytes(key, "big")
                self._linked_peers[peer] = None
                self._send_queued(peer)
            case FramesReceived(key, (header, payload)):
                kind, payloads_left = HEADER.unpack(header)
                self._on_payload(int.from_bytes(key, "big"), kind, payloads_left, payload)

    def _on_payload(self, sender: int, kind: int, payloads_left: int, payload: bytes) -> None:
        payloads = self._payloads[sender]
        payloads.append(payload)
        if not payloads_left:
            self.inbox.append(Message(sender, kind, b"".join(payloads)))
            payloads.clear()
            self.on_message()


def _node_address(number: int) -> str:
    return f"n{number}:7700"
