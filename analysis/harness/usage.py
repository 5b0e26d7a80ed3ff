"""Measures the time and the memory that a benchmark takes."""

import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np


def repeat_for(
    work: Callable[[], object], seconds: float, clock: Callable[[], float] = time.perf_counter
) -> np.ndarray:
    """Call `work` repeatedly for `seconds`, and return the duration of each call as measured by `clock`."""
    deadline = time.monotonic() + seconds
    timestamps = [clock()]
    while time.monotonic() < deadline:
        work()
        timestamps.append(clock())
    return np.diff(timestamps)


def peak_mb() -> float:
    """Return the largest resident memory of this process so far."""
    if sys.platform == "linux":  # on Linux, ru_maxrss inherits the parent process's peak
        return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6
    import resource  # not on Windows

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6
