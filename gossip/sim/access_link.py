"""The upload or the download of one simulated host, with its bandwidth. Links take turns, slice by slice.

TCP connections share an access link in the same way. A ping to one peer therefore does not wait for megabytes queued
for another, only for earlier messages on its own link. Unlimited bandwidth costs no event at all.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip.sim.world import World

# A message passes an access link in eight slices, and each is forwarded at once. If only whole messages were, two equal
# access links in a row would take twice the time of one.
SLICES = 8
SLICE_BYTES_MIN, SLICE_BYTES_MAX = 1_500, 16_384


OnPart = Callable[..., None]  # (bytes that have passed, whether they are the last, *the sender's arguments)


@dataclass(slots=True)
class _Message:
    bytes_left: float
    slice_bytes: float
    on_part: OnPart
    given: tuple[Any, ...]


class AccessLink:
    """A bandwidth shared by links to several peers: one queue for each, served round-robin."""

    def __init__(self, world: World, bytes_per_s: Callable[[], float]) -> None:
        """bytes_per_s: asked for every slice; math.inf for no limit."""
        self._world = world
        self._bytes_per_s = bytes_per_s
        self._queues: dict[object, deque[_Message]] = {}  # by link; the first one is next
        self._is_busy = False
        self.carried = 0  # bytes given to `send` so far

    def backlog_bytes(self) -> float:
        """Bytes queued for all links."""
        return sum(message.bytes_left for queue in self._queues.values() for message in queue)

    def waiting(self, link: object) -> int:
        """Messages queued for this link."""
        return len(self._queues.get(link, ()))

    def send(self, link: object, size: float, on_part: OnPart, *given: Any) -> None:
        """Queue `size` bytes behind earlier ones of the same link.

        Calls `on_part` for every slice that has passed, with `given` as its last arguments.
        """
        self.carried += int(size)
        if not self._queues and math.isinf(self._bytes_per_s()):
            on_part(size, True, *given)
            return
        slice_bytes = min(SLICE_BYTES_MAX, max(SLICE_BYTES_MIN, size / SLICES))
        self._queues.setdefault(link, deque()).append(_Message(size, slice_bytes, on_part, given))
        if not self._is_busy:
            self._next()

    def clear(self) -> None:
        """Drop everything queued: the process that sent it is gone."""
        self._queues.clear()

    def _next(self) -> None:
        self._is_busy = bool(self._queues)
        if not self._queues:
            return
        link, queue = next(iter(self._queues.items()))
        taken = min(queue[0].slice_bytes, queue[0].bytes_left)
        self._world.after(taken / self._bytes_per_s(), self._sent, link, queue, taken)

    def _sent(self, link: object, queue: deque[_Message], taken: float) -> None:
        if self._queues.get(link) is queue:
            del self._queues[link]
            message = queue[0]
            message.bytes_left -= taken
            is_last = message.bytes_left <= 0
            if is_last:
                queue.popleft()
            if queue:
                self._queues[link] = queue  # behind all other links
            message.on_part(taken, is_last, *message.given)
        self._next()
