"""Estimates how much of the CPU time of a node's background threads is taken from training."""

import time
from collections.abc import Callable
from typing import NamedTuple

import psutil

from gossip.platforms.limits import available_cores

MEASURE_EVERY_S = 0.5  # the system counts idle time in ticks of 10 ms, so shorter intervals would be too noisy
# The share of an exchange's CPU time in which it holds the GIL. A loop that uses the CPU is assumed to wait for
# that long, even if cores are idle.
GIL_SHARE = 0.5
STREAMED_GIL_SHARE = 0.15  # the kernels of a streamed model's large messages run long without it


class Clocks(NamedTuple):
    """Three totals, in seconds."""

    wall_s: float
    process_s: float  # the CPU time of this process
    idle_s: float  # the idle time of all of the machine's cores together


def read_clocks() -> Clocks:
    return Clocks(time.perf_counter(), time.process_time(), psutil.cpu_times().idle)


def contention(idle_cores: float, training_cores: float, is_streamed: bool) -> float:
    """Return 0 if a core is idle and training hardly uses the CPU, as beside a GPU, and 1 if all are busy."""
    busy_share = min(1.0, max(0.0, training_cores))
    if is_streamed:  # long kernels delay the loop only while it needs a core itself
        return min(1.0, max(1 - idle_cores, STREAMED_GIL_SHARE)) * busy_share
    return min(1.0, max(1 - idle_cores, GIL_SHARE * busy_share))


class Contention:
    """Measures `contention`."""

    def __init__(self, read: Callable[[], Clocks] = read_clocks, cores: int = 0, is_streamed: bool = False) -> None:
        """`cores` is the number that this process may use; 0 asks the system."""
        self._read = read
        self._is_streamed = is_streamed
        self._cores = cores or available_cores()
        self._before = read()
        self._exchange_cpu_s = 0.0
        self._value = 1.0

    def measure(self, exchange_cpu_s: float, now: float) -> float:
        """Return the recent contention, given the total CPU time of exchanges and `time.perf_counter()`."""
        if now >= self._before.wall_s + MEASURE_EVERY_S:
            clocks = self._read()
            wall_s, process_s, idle_s = (after - before for after, before in zip(clocks, self._before, strict=True))
            # A container may see idle cores that it must not use.
            idle_cores = min(idle_s / wall_s, self._cores - process_s / wall_s)
            training_cores = (process_s - (exchange_cpu_s - self._exchange_cpu_s)) / wall_s
            self._value = contention(idle_cores, training_cores, self._is_streamed)
            self._before = clocks
            self._exchange_cpu_s = exchange_cpu_s
        return self._value
