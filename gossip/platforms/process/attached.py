"""Runs child processes that exchange lines of text with this process, and exit when it does.

Each child reads lines from its standard input, and exits when that pipe closes. The kernel closes the pipe whenever the
parent exits, even by a crash. Each child has its own process group, so Ctrl-C reaches only the parent.
"""

import contextlib
import selectors
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

from gossip.platforms.pipes import PipeReader
from gossip.platforms.process.processes import env_with_thread_limit
from gossip.platforms.processes import spawn


class AttachedProcesses:
    """A group of named child processes whose output is read line by line."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._partial_lines: dict[str, bytes] = {}

    def start(
        self, name: str, argv: Sequence[str], errors: Path, threads: int, *, own_session: bool = False
    ) -> subprocess.Popen[bytes]:
        """Start a child process and return it.

        Args:
            name: Identifies the process in `read`.
            argv: The command and its arguments.
            errors: The file for its standard error.
            threads: The thread limit for numerical libraries.
            own_session: Start a new session, not only a process group. Linux divides CPU time between sessions.

        Raises:
            OSError: If the process cannot be started.
        """
        with errors.open("wb") as file:
            process = spawn(
                argv,
                "session" if own_session else "group",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                env=env_with_thread_limit(threads),
            )
        assert process.stdout is not None
        self._selector.register(PipeReader(process.stdout.fileno()), selectors.EVENT_READ, name)
        self._processes[name] = process
        return process

    def read(self, timeout_s: float) -> Iterator[tuple[str, bytes | None]]:
        """Yield (name, line) for each line of output, and (name, None) for each process that has ended.

        Waits at most `timeout_s` for the first output.
        """
        if not self._selector.get_map():  # on Windows, select() fails with an empty set of sockets
            time.sleep(max(0.0, timeout_s))
            return
        for key, _ in self._selector.select(timeout_s):
            name = key.data
            reader = cast(PipeReader, key.fileobj)
            data = reader.read()
            *lines, self._partial_lines[name] = (self._partial_lines.get(name, b"") + data).split(b"\n")
            for line in lines:
                yield name, line
            if not data:
                self._selector.unregister(reader)
                reader.close()
                self._processes.pop(name).wait()
                yield name, None

    def kill(self) -> None:
        """Kill all processes and close their pipes."""
        for process in self._processes.values():
            process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout):
                with contextlib.suppress(OSError):
                    if stream:
                        stream.close()
        self._processes.clear()
        for key in (self._selector.get_map() or {}).values():
            cast(PipeReader, key.fileobj).close()
        self._selector.close()


def send_line(process: subprocess.Popen[bytes], line: bytes) -> None:
    """Write a line to a process's standard input. Errors are ignored: `AttachedProcesses.read` reports the exit."""
    assert process.stdin is not None
    with contextlib.suppress(OSError):
        process.stdin.write(line + b"\n")
        process.stdin.flush()
