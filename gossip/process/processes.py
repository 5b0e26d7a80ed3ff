"""Processes of this machine that go on in the background: starts them, finds them again, and stops them.

Each has a session of its own, so it outlives whoever has started it, and the terminal; logout.py has it outlive the
login, too. It is found again by its id and by when it began, since the system gives the ids of ended processes to
later ones.
"""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any

from gossip.platforms.processes import ask_to_stop, boot_id, born_at, kill_process, spawn

POLL_EVERY_S = 0.1  # how often `wait_until` checks its condition
ASK_WITHIN_S = 30.0  # for a short command
LOG_TAIL_BYTES = 16_384  # read from the end of a log, for its last lines
THREAD_LIMITS = ("NUMBA_NUM_THREADS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")


def start_in_background(
    words: Sequence[str], *, given: bytes = b"", output: IO[bytes] | int = subprocess.DEVNULL, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a command. Raises OSError.

    given: its standard input, 64 kB at most; unlike the words, no list of processes shows it. output: where it prints,
    errors too. options: more of Popen's.
    """
    process = spawn(words, "session", stdin=subprocess.PIPE, stdout=output, stderr=output, **options)
    assert process.stdin is not None
    with contextlib.suppress(OSError), process.stdin:  # OSError: it has ended already
        process.stdin.write(given)
    process.stdin = None
    return process


def with_threads(count: int) -> dict[str, str]:
    """Our environment variables, and those that limit the threads of numerical libraries."""
    return {**os.environ, **dict.fromkeys(THREAD_LIMITS, str(count))}


# -- Which process it is ------------------------------------------------------------------------------


def mark_of(pid: int) -> str:
    """What tells a running process from all others on this machine, before and after a reboot; "" where it is gone.

    No time of day is in it: clocks are set, often just after a reboot, and a process that runs would count as ended.
    """
    born = born_at(pid)
    return f"{boot_id()} {born}" if born else ""


def is_alive(pid: int, mark: str) -> bool:
    """Whether the process that had this mark runs."""
    return pid > 0 and mark != "" and mark_of(pid) == mark


def record_of(pid: int) -> dict[str, Any]:
    """The same as plain data for a file, from which `pid_in` finds the process again."""
    return {"pid": pid, "born": born_at(pid), "boot": boot_id()}


def pid_in(record: dict[str, Any]) -> int:
    """The id of the recorded process; 0 where it has ended. Earlier versions did not record the boot."""
    pid = record.get("pid", 0)
    return pid if pid and is_alive(pid, f"{record.get('boot', boot_id())} {record['born']}") else 0


# -- Its end ------------------------------------------------------------------------------------------


def wait_until(
    holds: Callable[[], bool], within_s: float = math.inf, on_poll: Callable[[], None] = lambda: None
) -> bool:
    """Wait until `holds` returns true. False where it does not within the time. on_poll: called after each poll.

    It polls, because what it waits for happens in other processes.
    """
    deadline = time.perf_counter() + within_s
    while not holds():
        if time.perf_counter() > deadline:
            return False
        time.sleep(POLL_EVERY_S)
        on_poll()
    return True


def end_processes(
    pids: Sequence[int],
    patience_s: float,
    *,
    kills: bool = True,
    on_signal: Callable[[], None] = lambda: None,
    on_poll: Callable[[], None] = lambda: None,
) -> list[int]:
    """Send SIGTERM, and after patience_s SIGKILL to those that still run. Returns these.

    kills: False leaves them running. on_signal: called once SIGTERM was sent. on_poll: called again and again while
    this waits. Raises PermissionError for another user's process.
    """
    marks = {pid: mark_of(pid) for pid in pids}

    def running() -> list[int]:
        return [pid for pid, mark in marks.items() if is_alive(pid, mark)]

    for pid in running():
        ask_to_stop(pid)
    on_signal()
    wait_until(lambda: not running(), patience_s, on_poll)
    left = running()
    if kills:
        for pid in left:
            kill_process(pid)
        wait_until(lambda: not running(), math.inf, on_poll)
    return left


# -- What it has printed ------------------------------------------------------------------------------


def run_checked(*words: str, within_s: float = ASK_WITHIN_S) -> str:
    """Run a short command, and return its output. Raises OSError with the last line of its errors."""
    try:
        done = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=within_s, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(f"{words[0]} does not answer") from error
    if done.returncode:
        raise OSError((done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[-1])
    return done.stdout


def output_of(*words: str, within_s: float = ASK_WITHIN_S) -> str:
    """What a short command prints; "" where it fails, or is not there."""
    try:
        return run_checked(*words, within_s=within_s)
    except OSError:
        return ""


def last_lines(log: Path, begin: int = 0) -> list[str]:
    """The last lines of a log that are not empty; [] where there is no log. begin: the position of the first byte."""
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(begin, file.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
        return [line for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    return []


def error_in(lines: Sequence[str]) -> str:
    """The error of gossip in its output, one line; "" where it printed none."""
    own = [line.removeprefix("gossip: ") for line in lines if line.startswith("gossip: ")]
    return own[-1] if own else ""
