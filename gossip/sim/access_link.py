"""Models the upload or download bandwidth of one simulated host.

Here a `link` is the connection to one peer. The host's links take turns to send one segment each, like TCP connections
that share a cable. A ping to one peer therefore waits only for earlier messages on its own link, not for megabytes
queued for another peer. With unlimited bandwidth, messages are forwarded immediately.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip.sim.world import World

# A message is split into eight segments, and each is forwarded as soon as it has been sent. If only whole messages were
# forwarded, the receiver's downlink would be idle until the sender's uplink had finished. With equal bandwidths, a
# message would then take twice as long as it does in reality.
SEGMENTS_PER_MESSAGE = 8
SEGMENT_BYTES_MIN = 1_500
SEGMENT_BYTES_MAX = 16_384


OnSegment = Callable[..., None]  # takes the segment's size, whether it is the last, and the sender's arguments


@dataclass(slots=True)
class _Message:
    bytes_left: float
    segment_bytes: float
    on_segment: OnSegment
    args: tuple[Any, ...]


class AccessLink:
    """A host's uplink or downlink. It keeps one queue for each peer's link, and serves the queues round-robin."""

    def __init__(self, world: World, bytes_per_s: Callable[[], float]) -> None:
        """Start with empty queues. `bytes_per_s` is called for every segment, and returns math.inf for no limit."""
        self._world = world
        self._bytes_per_s = bytes_per_s
        self._queues: dict[object, deque[_Message]] = {}  # by link, in round-robin order
        self._is_busy = False
        self.total_bytes = 0  # bytes given to `send` so far

    def backlog_bytes(self) -> float:
        """Return the number of bytes queued for all links."""
        return sum(message.bytes_left for queue in self._queues.values() for message in queue)

    def queued_messages(self, link: object) -> int:
        """Return the number of messages queued for `link`."""
        return len(self._queues.get(link, ()))

    def send(self, link: object, size: float, on_segment: OnSegment, *args: Any) -> None:
        """Queue `size` bytes behind the earlier messages of the same link.

        Calls `on_segment(segment_bytes, is_last, *args)` after each segment has been transmitted.
        """
        self.total_bytes += int(size)
        if not self._queues and math.isinf(self._bytes_per_s()):
            on_segment(size, True, *args)
            return
        segment_bytes = min(SEGMENT_BYTES_MAX, max(SEGMENT_BYTES_MIN, size / SEGMENTS_PER_MESSAGE))
        self._queues.setdefault(link, deque()).append(_Message(size, segment_bytes, on_segment, args))
        if not self._is_busy:
            self._send_next_segment()

    def clear(self) -> None:
        """Drop all queued messages, because the host's process has ended."""
        self._queues.clear()

    def _send_next_segment(self) -> None:
        self._is_busy = bool(self._queues)
        if not self._queues:
            return
        link, queue = next(iter(self._queues.items()))
        size = min(queue[0].segment_bytes, queue[0].bytes_left)
        self._world.after(size / self._bytes_per_s(), self._on_segment_sent, link, queue, size)

    def _on_segment_sent(self, link: object, queue: deque[_Message], size: float) -> None:
        if self._queues.get(link) is queue:
            del self._queues[link]
            message = queue[0]
            message.bytes_left -= size
            is_last = message.bytes_left <= 0
            if is_last:
                queue.popleft()
            if queue:
                self._queues[link] = queue  # move this link to the end of the round-robin order
            message.on_segment(size, is_last, *message.args)
        self._send_next_segment()
