"""Limits a process's use of the machine: lowest scheduling priority, CPU affinity and throttling."""

import contextlib
import math
import os
import sys
from pathlib import Path

import psutil

LOWEST_PRIORITY_NICE = 19  # the nice value of the lowest priority
POLL_INTERVAL_MIN_S = 0.001  # shortest time between two polls, in case a timer fires slightly early


def limit_cores(process: psutil.Process, cores: float) -> None:
    """Restrict a process, and the threads that it will start, to `ceil(cores)` cores."""
    with contextlib.suppress(psutil.Error, OSError, AttributeError):  # unsupported, or the process has exited
        process.cpu_affinity(process.cpu_affinity()[: math.ceil(cores)])


def set_lowest_priority(process: psutil.Process) -> None:
    """Give a process the lowest CPU and I/O priority.

    Call this before the process starts threads, so that they inherit it. With autogrouping, Linux compares priorities
    only within a session (sched(7), "The autogroup feature"), so the session gets the lowest priority too.
    """
    if sys.platform == "win32":
        setters = [lambda: process.nice(psutil.IDLE_PRIORITY_CLASS), lambda: process.ionice(psutil.IOPRIO_VERYLOW)]
    else:
        setters = [
            lambda: process.nice(LOWEST_PRIORITY_NICE),
            lambda: _set_session_nice(process.pid, LOWEST_PRIORITY_NICE),
            lambda: process.ionice(psutil.IOPRIO_CLASS_IDLE),
            lambda: os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0)),
        ]
    for setter in setters:
        with contextlib.suppress(psutil.Error, OSError, AttributeError):  # unsupported, or the process has exited
            setter()


def lower_own_priority() -> None:
    """Lower this process's priority, but not so far that it stalls while training occupies all cores."""
    if sys.platform == "win32":
        return  # on Windows, a lower priority class would get almost no CPU time during training
    os.nice(10)


def restore_session_priority(pid: int) -> None:
    """Restore the session priority of a stopping process, so that it exits and frees its memory soon.

    On Linux, this is the only change by `set_lowest_priority` that can be undone without privileges.
    """
    with contextlib.suppress(psutil.Error, OSError):  # the process has exited
        if sys.platform == "win32":
            psutil.Process(pid).nice(psutil.NORMAL_PRIORITY_CLASS)
        _set_session_nice(pid, 0)


def _set_session_nice(pid: int, nice: int) -> None:
    # Change only a session that this process leads. Any other session also contains the user's other programs.
    if sys.platform == "linux" and os.getsid(pid) == pid:
        Path(f"/proc/{pid}/autogroup").write_text(f"{nice}", encoding="ascii")


class CpuThrottle:
    """Limits a process to a fractional number of cores, by suspending it for part of each second.

    Peers do not mistake these suspensions for a crash, because their failure detector waits more than two seconds.
    """

    def __init__(self, process: psutil.Process, cores: float) -> None:
        self._process = process
        self._duty_cycle = cores / math.ceil(cores)
        self._is_suspended = False

    def poll(self, now: float) -> float:
        """Suspend or resume the process, and return the seconds until the next call. `now` is monotonic time."""
        if self._duty_cycle == 1.0:
            return math.inf
        phase_s = now % 1.0
        self._set_suspended(phase_s >= self._duty_cycle)
        return max(POLL_INTERVAL_MIN_S, (1.0 if self._is_suspended else self._duty_cycle) - phase_s)

    def end(self) -> None:
        """Stop throttling, so that the process can save a checkpoint and exit."""
        self._duty_cycle = 1.0
        self._set_suspended(False)

    def _set_suspended(self, is_suspended: bool) -> None:
        if is_suspended != self._is_suspended:
            self._is_suspended = is_suspended
            with contextlib.suppress(psutil.Error):  # the process has exited
                (self._process.suspend if is_suspended else self._process.resume)()
