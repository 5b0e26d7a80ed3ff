"""Times two functions in alternating turns, so that a drift of the machine's speed affects both."""

from __future__ import annotations

import time
from collections.abc import Callable

Step = Callable[[], object]
TURN_S = 0.05  # how long one function runs before the other takes over


def seconds_of(step: Step, count: int, threads: int) -> float:
    """Call `step` `count` times, and return the seconds per call: CPU time for one thread, wall time for several."""
    clock = time.thread_time if threads == 1 else time.perf_counter
    began = clock()
    for _ in range(count):
        step()
    return (clock() - began) / count


def paired(first: Step, second: Step, threads: int, rounds: int) -> list[tuple[float, float]]:
    """Time two functions in alternating turns, and return their seconds per call for each round.

    Each turn begins with an untimed call that warms the caches.
    """
    counts = []
    for step in (first, second):
        step()
        counts.append(max(1, round(TURN_S / max(1e-6, seconds_of(step, 3, threads)))))
    found = []
    for number in range(rounds):
        turns = [(first, counts[0], 0), (second, counts[1], 1)]
        seconds = [0.0, 0.0]
        for step, count, which in turns if number % 2 else reversed(turns):
            step()
            seconds[which] = seconds_of(step, count, threads)
        found.append((seconds[0], seconds[1]))
    return found
