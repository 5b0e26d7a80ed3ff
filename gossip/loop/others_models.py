"""Averages the models of a swarm's members as they are now: asks each for its model, as a newcomer does.

Members train on meanwhile, so each part is from a slightly different moment. A member is asked over the node's own link
with it, or else dialed. One that cannot be reached is left out of the mean, and a slow one out of some parts of it.
"""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Callable, Sequence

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


def mean_with(
    own: Vector,
    transport: ZmqTransport,
    spec_hash: bytes,
    endpoints: Sequence[Endpoint],
    within_s: float,
    links: MemberLinks | None = None,
) -> tuple[Vector, int]:
    """The mean of our model, float32[n * BLOCK], and those that arrive in time from the members at these endpoints.

    Returns it with the number of models that all of its parts have.
    transport: dials the members that `links` does not reach. It has a permit for the swarm, and no other user.
    """
    asked = endpoints[:ASKED_MAX]
    mean = _Mean(own, [key for _, key in asked])
    routes = _Routes(links, transport, spec_hash, asked, mean)
    deadline = time.monotonic() + within_s
    while mean.awaits_some and (now := time.monotonic()) < deadline:
        routes.poll(min(deadline, mean.ask(routes.request, now)) - now)
    return mean.result()


class _Routes:
    """Reaches each member over the node's link with it; where there is none, by dialing it once."""

    def __init__(
        self,
        links: MemberLinks | None,
        transport: ZmqTransport,
        spec_hash: bytes,
        asked: Sequence[Endpoint],
        mean: _Mean,
    ) -> None:
        self._links, self._transport, self._mean = links, transport, mean
        self._fetcher = Fetcher(transport, spec_hash, PayloadKind.FRAGMENT, self._on_event)
        self._undialed = {key: addresses for addresses, key in asked}
        self._from_links: queue.SimpleQueue[Reply | LinkDown] = queue.SimpleQueue()

    def request(self, peer: bytes, index: int) -> None:
        if self._transport.is_up(peer):
            self._fetcher.send(peer, FragmentRequest(index))
        elif self._links is not None:
            self._links.request(peer, index, self._deliver)
        else:
            self._deliver(LinkDown(peer, "there is no link"))

    def poll(self, timeout_s: float) -> None:
        """Pass on to the mean what has arrived. Waits for the first event, `timeout_s` at most."""
        for reply in self._fetcher.poll(timeout_s):
            self._mean.on_reply(reply)
        while not self._from_links.empty():
            if isinstance(outcome := self._from_links.get(), Reply):
                self._mean.on_reply(outcome)
            else:
                self._on_event(outcome)

    def _deliver(self, outcome: Reply | LinkDown) -> None:
        self._from_links.put(outcome)
        self._transport.wake()

    def _on_event(self, event: WireEvent) -> None:
        match event:
            case LinkUp(peer=peer):
                self._mean.ask_again(peer, 0.0)
            case LinkDown(peer=peer) | LinkRefused(peer=peer):
                if addresses := self._undialed.pop(peer, ""):
                    self._mean.ask_again(peer, math.inf)
                    self._fetcher.dial(peer, addresses)
                else:
                    self._mean.forget(peer)


class _Mean:
    """The sum of the fragments so far, and which ones each member still has to send."""

    def __init__(self, own: Vector, givers: Sequence[bytes]) -> None:
        self._total, self._counts = own.copy(), np.ones(own.size // BLOCK, np.float32)
        fragments = fragment_count(self._counts.size)
        # Each begins with another fragment: where time is short, every part has some.
        self._left = {
            key: [(number * fragments // len(givers) + index) % fragments for index in range(fragments)]
            for number, key in enumerate(givers)
        }
        self._ask_at = dict.fromkeys(givers, 0.0)  # infinite for one that owes us an answer, or is being dialed

    @property
    def awaits_some(self) -> bool:
        return bool(self._left)

    def ask(self, request: Callable[[bytes, int], None], now: float) -> float:
        """Ask those whose time has come for their next fragments. Returns when to ask again."""
        for key, at in self._ask_at.items():
            if at <= now:
                request(key, self._left[key][0])
                self._ask_at[key] = math.inf
        return min(self._ask_at.values(), default=math.inf)

    def ask_again(self, peer: bytes, at: float) -> None:
        if peer in self._left:
            self._ask_at[peer] = at

    def on_reply(self, reply: Reply) -> None:
        if reply.peer not in self._ask_at:
            return
        if reply.refusal is not None:
            self._ask_at[reply.peer] = time.monotonic() + BUSY_S
            return
        try:
            self._add(reply.peer, reply.number, reply.body)
        except PeerError:
            self.forget(reply.peer)

    def result(self) -> tuple[Vector, int]:
        self._total /= np.repeat(self._counts, BLOCK)
        return self._total, int(self._counts.min())

    def _add(self, peer: bytes, index: int, body: bytes) -> None:
        if index != self._left[peer][0]:
            return
        fragment = decode_fragment(body, self._counts.size, index)
        blocks = slice(fragment.first, fragment.first + fragment.count)
        numbers = np.empty(fragment.count * BLOCK, np.float32)
        absmax.dequantise(fragment.x_peaks, fragment.x_levels, numbers)
        self._total[blocks.start * BLOCK : blocks.stop * BLOCK] += numbers
        self._counts[blocks] += 1
        del self._left[peer][0]
        self._ask_at[peer] = 0.0
        if not self._left[peer]:
            self.forget(peer)

    def forget(self, peer: bytes) -> None:
        self._left.pop(peer, None)
        self._ask_at.pop(peer, None)
