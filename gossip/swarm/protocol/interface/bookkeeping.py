"""Helpers for per-peer state: exponential back-off, smoothed response times and size-limited tables."""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass

REPORTS_FOR_MEDIAN_MIN = 3  # with fewer reports, a single false one can determine the median


def put_newest[K, V](table: dict[K, V], key: K, value: V, limit: int) -> None:
    """Inserts `key` as the newest entry of `table`, and evicts the oldest entry if the size exceeds `limit`."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]


@dataclass(slots=True)
class Backoff:
    """Exponential back-off: the wait before the next attempt doubles with each failure."""

    wait_s: float  # the wait that the next failure will cause
    until: float = -math.inf  # earliest time of the next attempt

    def fail(self, now: float, wait_max_s: float, jitter: random.Random | None = None) -> None:
        """Record a failure: postpone the next attempt, and double the wait.

        Args:
            now: The current time in seconds.
            wait_max_s: Upper limit of the doubled wait.
            jitter: If given, randomises the wait, so that nodes that failed together do not retry together.
        """
        self.until = now + self.wait_s * (jitter.uniform(0.5, 1.5) if jitter else 1.0)
        self.wait_s = min(wait_max_s, 2 * self.wait_s)


@dataclass(slots=True)
class SmoothedTime:
    """A response time, smoothed as TCP smooths round-trip times (RFC 6298). It is 0 before the first measurement."""

    mean_s: float = 0.0
    deviation_s: float = 0.0

    def measure(self, seconds: float) -> None:
        if self.mean_s == 0.0:
            self.mean_s = seconds
            self.deviation_s = seconds / 2
        else:
            self.deviation_s += (abs(seconds - self.mean_s) - self.deviation_s) / 4
            self.mean_s += (seconds - self.mean_s) / 8

    @property
    def timeout_estimate_s(self) -> float:
        """The time within which nearly all answers come."""
        return 2 * self.mean_s + 4 * self.deviation_s


def lower_median(values: Iterable[float]) -> float:
    """Returns the lower median, or 0 if there are no values. If one of two values is inflated, it has no effect."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2] if ordered else 0.0
