"""Runs a user's command so that it never outlives the process that started it, however that process ends.

The command is started by a guard process, which runs this file: `python child_guard.py WORD ...`. The guard's
standard input is a pipe to which nothing is ever written. When the starting process closes its end of the pipe, or
ends in any way, the kernel closes the pipe. The guard then kills its process group: itself, the command, and the
command's own child processes.

So no process id has to be recorded, and there is no moment at which the command runs unguarded. A process that leaves
the group (setsid) is not killed. On Windows a job object takes the place of the group.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any, BinaryIO

# Exit statuses, by the convention of shells.
NOT_FOUND = 127
KILLED = 128  # plus the signal's number
PASS_THROUGH = "--through"  # guard option: pass the command's output through instead of capturing it


class ChildGuard:
    """Starts commands that are killed when this object is closed, or when this process ends."""

    def __init__(self) -> None:
        reader, writer = os.pipe()  # child processes inherit neither end; the guard is given the reading end
        self._reader: BinaryIO = os.fdopen(reader, "rb")
        self._writer: BinaryIO = os.fdopen(writer, "wb")

    def start(self, argv: Sequence[str], *, keeps_output: bool = False, **options: Any) -> subprocess.Popen[bytes]:
        """Start a command under a guard process.

        Args:
            argv: The command and its arguments.
            keeps_output: If true, standard output and error are both read from the returned process's `stdout`, in the
                order in which they were written. Otherwise output is discarded, and errors are read from `stderr`.
            **options: `cwd` and `env`, as for Popen.

        Returns:
            The guard process. Its exit status is the command's, 127 if the command cannot be run, or 128 + N if signal
            N ended it. It exits once the command has ended and no process holds the command's standard error any more,
            or immediately after `close`.
        """
        from gossip.platforms.processes import spawn

        # On POSIX the guard starts in 10 ms, because it loads neither site packages nor gossip modules.
        guard = ["-P", "-m", __name__] if sys.platform == "win32" else ["-I", "-S", __file__]
        return spawn(
            [sys.executable, *guard, *([PASS_THROUGH] if keeps_output else []), *argv],
            "group",
            stdin=self._reader,
            stdout=subprocess.PIPE if keeps_output else subprocess.DEVNULL,
            stderr=subprocess.STDOUT if keeps_output else subprocess.PIPE,
            **options,
        )

    @staticmethod
    def ask_to_end(process: subprocess.Popen[bytes]) -> None:
        """Send SIGTERM to a command started with `keeps_output`, and to its children, to let them exit cleanly."""
        from gossip.platforms.processes import ask_to_stop

        with contextlib.suppress(OSError):
            ask_to_stop(process.pid, with_group=True)

    @staticmethod
    def kill_leftovers(process: subprocess.Popen[bytes]) -> None:
        """Kill the processes that a command has left running.

        Call this right after the command has ended, before its process group id can be reused.
        """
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


def _signal_pipe() -> int:
    """Return a pipe that receives the signal's number whenever SIGINT, SIGTERM or SIGHUP arrives.

    A Python signal handler is not enough. It runs only when the main thread wakes, and a signal that is delivered to
    another thread does not wake the main thread.
    """
    assert sys.platform != "win32"
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    return reader


def _kill_group_on_eof_or_signal(signals: int, pass_through: bool) -> None:
    """Kill the process group when standard input closes, or when a signal would end the guard."""
    assert sys.platform != "win32"
    while 0 not in select.select([0, signals], [], [])[0]:  # descriptor 0 becomes readable when its pipe closes
        # With `pass_through` the whole group has received SIGTERM, and the command may shut down by itself.
        if os.read(signals, 1)[0] != signal.SIGTERM or not pass_through:
            break
    os.killpg(0, signal.SIGKILL)


def _exit_on_eof(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(KILLED + signal.SIGTERM)


def _run_guard(argv: list[str]) -> int:
    """Run the command to its end, or until the pipe closes. Returns the exit status."""
    pass_through = argv[0] == PASS_THROUGH
    # Start watching the pipe before the command starts, so that the command is always guarded.
    if sys.platform == "win32":
        from gossip.platforms import pipes, windows

        windows.kill_descendants_on_exit()
        threading.Thread(target=_exit_on_eof, args=(pipes.take_standard_input(),), daemon=True).start()
    else:
        threading.Thread(target=_kill_group_on_eof_or_signal, args=(_signal_pipe(), pass_through), daemon=True).start()
    command = argv[1:] if pass_through else argv
    try:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=None if pass_through else subprocess.PIPE)
    except OSError as error:
        print(f"cannot be run ({error.strerror})", file=sys.stderr)
        return NOT_FOUND
    _, errors = process.communicate()
    with contextlib.suppress(OSError):
        os.write(2, (errors or b"")[-4096:])
    # Popen's return code is -N if signal N ended the command.
    return process.returncode if process.returncode >= 0 else KILLED - process.returncode


if __name__ == "__main__":
    sys.exit(_run_guard(sys.argv[1:]))
