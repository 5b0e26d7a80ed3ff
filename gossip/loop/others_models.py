"""Averages the models of a swarm's members as they are now: asks each for its model, as a newcomer does.

Members train on meanwhile, so each part is from a slightly different moment. A member is asked over the node's own link
with it, or else dialed. One that cannot be reached is left out of the mean, and a slow one out of some parts of it.
"""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Sequence

import numpy as np

from gossip.codec.fragment import decode_fragment, fragment_count
from gossip.errors import PeerError
from gossip.kernels import absmax
from gossip.kernels.blocks import BLOCK
from gossip.live.fetcher import Fetcher, Reply
from gossip.loop.member_links import MemberLinks
from gossip.loop.mirror import Vector
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.messages import FragmentRequest, PayloadKind
from gossip.protocol.interface.wire_events import LinkDown, LinkRefused, LinkUp, WireEvent

ASKED_MAX = 8  # members: with more, the mean hardly changes, and each sends a byte per parameter
BUSY_S = 0.3  # until a member that serves others is asked again

Endpoint = tuple[str, bytes]  # HOST:PORT, several with commas, or ""; public key


class MeanOfModels:
    """Adds up fragments as they arrive. Each member is asked for one at a time."""

    def __init__(
        self, own: Vector, transport: ZmqTransport, spec_hash: bytes, peers: Sequence[Endpoint], links: MemberLinks
    ) -> None:
        """own: our model, float32[n * BLOCK].

        transport: dials, once each, the members that `links` does not reach. It has a permit, and no other user.
        """
        self._links, self._transport = links, transport
        self._events: queue.SimpleQueue[Reply | WireEvent] = queue.SimpleQueue()  # from the node's thread
        self._fetcher = Fetcher(transport, spec_hash, PayloadKind.FRAGMENT, self._on_event)
        self._undialed = {key: addresses for addresses, key in peers[:ASKED_MAX]}
        self._total, self._counts = own.copy(), np.ones(own.size // BLOCK, np.float32)
        fragments = fragment_count(self._counts.size)
        # Each begins with another fragment: where time is short, every part has some.
        self._missing = {
            key: [(number * fragments // len(self._undialed) + index) % fragments for index in range(fragments)]
            for number, key in enumerate(self._undialed)
        }
        self._ask_at = dict.fromkeys(self._missing, 0.0)  # infinite while a reply or a dial is awaited

    def fetch(self, within_s: float) -> tuple[Vector, int]:
        """The mean of what arrives in time, and the number of models that all of its parts have. Call it once."""
        deadline = time.monotonic() + within_s
        while self._ask_at and (now := time.monotonic()) < deadline:
            for peer in [peer for peer, at in self._ask_at.items() if at <= now]:
                self._ask_at[peer] = math.inf
                if self._transport.is_up(peer):
                    self._fetcher.send(peer, FragmentRequest(self._missing[peer][0]))
                else:
                    self._links.request(peer, self._missing[peer][0], self._deliver)
            for reply in self._fetcher.poll(min(deadline, *self._ask_at.values()) - now):
                self._on_event(reply)
            while not self._events.empty():
                self._on_event(self._events.get())
        self._total /= np.repeat(self._counts, BLOCK)
        return self._total, int(self._counts.min())

    def _deliver(self, outcome: Reply | LinkDown) -> None:
        self._events.put(outcome)
        self._transport.wake()

    def _on_event(self, event: Reply | WireEvent) -> None:
        if not isinstance(event, Reply | LinkUp | LinkDown | LinkRefused) or (peer := event.peer) not in self._ask_at:
            return
        if isinstance(event, LinkUp):
            self._ask_at[peer] = 0.0
        elif isinstance(event, Reply):
            if event.refusal is not None:
                self._ask_at[peer] = time.monotonic() + BUSY_S
            elif event.number == self._missing[peer][0]:
                self._add(peer, event.body)
        elif addresses := self._undialed.pop(peer, ""):
            self._ask_at[peer] = math.inf
            self._fetcher.dial(peer, addresses)
        else:
            del self._ask_at[peer]

    def _add(self, peer: bytes, body: bytes) -> None:
        del self._ask_at[peer]
        try:
            fragment = decode_fragment(body, self._counts.size, self._missing[peer].pop(0))
        except PeerError:
            return
        blocks = slice(fragment.first, fragment.first + fragment.count)
        values = np.empty(fragment.count * BLOCK, np.float32)
        absmax.dequantise(fragment.x_peaks, fragment.x_levels, values)
        self._total[blocks.start * BLOCK : blocks.stop * BLOCK] += values
        self._counts[blocks] += 1
        if self._missing[peer]:
            self._ask_at[peer] = 0.0
