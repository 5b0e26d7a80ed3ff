"""Runs a user's command so that it never outlives the process that started it, however that process ends.

The command is started by a guard process, which runs this file: `python child_guard.py WORD ...`. The guard's
standard input is a pipe to which nothing is ever written. When the starting process closes its end of the pipe, or
ends in any way, the kernel closes the pipe. The guard then kills its process group: itself, the command, and the
command's own child processes.

So no process id has to be recorded, and there is no moment at which the command runs unguarded. A process that leaves
the group (setsid) is not killed. On Windows a job object takes the place of the group.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any, BinaryIO

# Exit statuses, as shells have them.
NOT_FOUND = 127
KILLED = 128  # plus the signal's number
THROUGH = "--through"  # before the command: whatever it prints goes on as it comes


class ChildGuard:
    """The starting process's end of the pipe. The command may run while it is open."""

    def __init__(self) -> None:
        reader, writer = os.pipe()  # child processes inherit neither end; the guard is given the reading one
        self._reader: BinaryIO = os.fdopen(reader, "rb")
        self._writer: BinaryIO = os.fdopen(writer, "wb")

    def start(self, words: Sequence[str], *, keeps_output: bool = False, **options: Any) -> subprocess.Popen[bytes]:
        """Run a command. Its standard error can be read from the returned process; its output is discarded.

        keeps_output: both can be read from `stdout`, in the order in which they were written. options: cwd and env, as
        Popen has them.

        The returned process is the guard. Its exit status is the command's, 127 where the command cannot be run,
        128 + N where signal N ended it. It ends once the command has ended and no process holds the command's standard
        error any more. After `close` it ends at once.
        """
        from gossip.platforms.processes import spawn

        # On POSIX it starts in 10 ms: no site packages, no gossip modules.
        guard = ["-P", "-m", __name__] if sys.platform == "win32" else ["-I", "-S", __file__]
        return spawn(
            [sys.executable, *guard, *([THROUGH] if keeps_output else []), *words],
            "group",
            stdin=self._reader,
            stdout=subprocess.PIPE if keeps_output else subprocess.DEVNULL,
            stderr=subprocess.STDOUT if keeps_output else subprocess.PIPE,
            **options,
        )

    @staticmethod
    def ask_to_end(process: subprocess.Popen[bytes]) -> None:
        """Send SIGTERM to a command with `keeps_output`, and to its child processes: they may still save something."""
        from gossip.platforms.processes import ask_to_stop

        with contextlib.suppress(OSError):
            ask_to_stop(process.pid, with_group=True)

    @staticmethod
    def end_rest(process: subprocess.Popen[bytes]) -> None:
        """Kill what a command has left running. Called at once after it has ended: its group keeps the number."""
        if sys.platform != "win32":
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill the command and its child processes. Any thread may call this, at any time and repeatedly."""
        self._writer.close()

    def __enter__(self) -> ChildGuard:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
        self._reader.close()


# -- The guard ------------------------------------------------------------------------------------


def _signals_as_bytes() -> int:
    """Returns a pipe from which the numbers of signals that would end us can be read.

    A handler would not do: it waits for the main thread to wake, and a signal may reach another thread.
    """
    assert sys.platform != "win32"
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    return reader


def _end_group_in_time(signals: int, is_through: bool) -> None:
    """When the pipe closes, or at a signal: the command must not outlive its guard either."""
    assert sys.platform != "win32"
    while 0 not in select.select([0, signals], [], [])[0]:
        # With `is_through` the whole group has got SIGTERM: the command may end in its own way.
        if os.read(signals, 1)[0] != signal.SIGTERM or not is_through:
            break
    os.killpg(0, signal.SIGKILL)


def _exit_at_end_of(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(KILLED + signal.SIGTERM)


def _guard(words: list[str]) -> int:
    """Run the command to its end, or until the pipe closes. Returns the exit status."""
    is_through = words[0] == THROUGH
    # Before the command, so that it is always guarded.
    if sys.platform == "win32":
        from gossip.platforms import pipes, windows

        windows.end_descendants_with_us()
        threading.Thread(target=_exit_at_end_of, args=(pipes.take_standard_input(),), daemon=True).start()
    else:
        threading.Thread(target=_end_group_in_time, args=(_signals_as_bytes(), is_through), daemon=True).start()
    try:
        process = subprocess.Popen(
            words[is_through:], stdin=subprocess.DEVNULL, stderr=None if is_through else subprocess.PIPE
        )
    except OSError as error:
        print(f"cannot be run ({error.strerror})", file=sys.stderr)
        return NOT_FOUND
    _, errors = process.communicate()
    with contextlib.suppress(OSError):
        os.write(2, (errors or b"")[-4096:])
    return process.returncode if process.returncode >= 0 else KILLED - process.returncode


if __name__ == "__main__":
    sys.exit(_guard(sys.argv[1:]))
