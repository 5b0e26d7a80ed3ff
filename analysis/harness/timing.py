"""Times two functions in alternating turns, so that a drift of the machine's speed affects both."""

import time
from collections.abc import Callable

Step = Callable[[], object]
TURN_S = 0.05  # how long one function runs before the other takes over


def time_calls(step: Step, count: int, threads: int) -> float:
    """Call `step` `count` times, and return the seconds per call: CPU time for one thread, wall time for several."""
    clock = time.thread_time if threads == 1 else time.perf_counter
    start_time = clock()
    for _ in range(count):
        step()
    return (clock() - start_time) / count


def time_alternately(first: Step, second: Step, threads: int, rounds: int) -> list[tuple[float, float]]:
    """Time two functions in alternating turns, and return their seconds per call for each round.

    Each turn starts with an untimed call that warms the caches.
    """
    counts = []
    for step in (first, second):
        step()
        counts.append(max(1, round(TURN_S / max(1e-6, time_calls(step, 3, threads)))))
    timings = []
    for round_number in range(rounds):
        turns = [(first, counts[0], 0), (second, counts[1], 1)]
        seconds = [0.0, 0.0]
        for step, count, index in turns if round_number % 2 else reversed(turns):
            step()
            seconds[index] = time_calls(step, count, threads)
        timings.append((seconds[0], seconds[1]))
    return timings
