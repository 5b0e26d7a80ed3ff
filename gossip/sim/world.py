"""The simulator's virtual clock and event queue.

Events run in order of time. Simultaneous events run in a random order that follows from the seed, so that no code can
rely on the order in which they were scheduled.
"""

import heapq
import random
from collections.abc import Callable
from typing import Any


class World:
    """The clock of a simulation, and the events that advance it."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self._now = 0.0
        self._sequence = 0
        self._heap: list[tuple[float, float, int, Callable[..., None], tuple[Any, ...]]] = []

    def now(self) -> float:
        """Return the virtual seconds since the start."""
        return self._now

    def after(self, delay_s: float, event: Callable[..., None], *args: Any) -> None:
        """Schedule the call `event(*args)` for `delay_s` virtual seconds from now."""
        self._sequence += 1
        due_at = self._now + delay_s if delay_s > 0.0 else self._now
        heapq.heappush(self._heap, (due_at, self.rng.random(), self._sequence, event, args))

    def run(self, until_s: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Process events until `stop()` holds or virtual time reaches `until_s`. Return whether `stop()` holds."""
        heap = self._heap
        while not stop():
            if not heap or heap[0][0] > until_s:
                self._now = until_s
                return stop()
            self._now, _, _, event, args = heapq.heappop(heap)
            event(*args)
        return True
