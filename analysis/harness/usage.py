"""The time and the memory that a benchmark's work takes."""

import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np


def repeat(work: Callable[[], object], seconds: float, clock: Callable[[], float] = time.perf_counter) -> np.ndarray:
    """Call `work` again and again for so long. Returns the seconds of each call, by that clock."""
    until, ends = time.monotonic() + seconds, [clock()]
    while time.monotonic() < until:
        work()
        ends.append(clock())
    return np.diff(ends)


def peak_mb() -> float:
    """The largest resident memory of this process so far."""
    if sys.platform == "linux":  # where ru_maxrss begins at the parent's peak
        return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6
    import resource  # not on Windows

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6
