"""Processes of this machine that end with us, and talk with us in lines.

Each reads lines from its standard input, and ends when that closes. The kernel closes it when we end, however that is.
Each has a process group of its own, so Ctrl-C reaches only us.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from gossip.process.processes import with_threads

READ_BYTES = 65_536


class AttachedProcesses:
    """Processes by name."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._unread: dict[str, bytes] = {}

    def start(
        self, name: str, words: Sequence[str], errors: Path, threads: int, *, own_session: bool = False
    ) -> subprocess.Popen[bytes]:
        """errors: the file for its standard error. threads: limit for numerical libraries. Raises OSError.

        own_session: give it a session, and not only a process group: Linux shares its cores out between sessions.
        """
        with errors.open("wb") as file:
            process = subprocess.Popen(
                words,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                env=with_threads(threads),
                process_group=None if own_session else 0,
                start_new_session=own_session,
            )
        assert process.stdout is not None
        self._selector.register(process.stdout, selectors.EVENT_READ, name)
        self._processes[name] = process
        return process

    def read(self, timeout_s: float) -> Iterator[tuple[str, bytes | None]]:
        """(name, line) for each line that they have written, (name, None) for each that has ended.

        Waits for the first one, timeout_s at most.
        """
        for key, _ in self._selector.select(timeout_s):
            name = key.data
            data = os.read(key.fd, READ_BYTES)
            *lines, self._unread[name] = (self._unread.get(name, b"") + data).split(b"\n")
            for line in lines:
                yield name, line
            if not data:
                self._selector.unregister(key.fileobj)
                self._processes.pop(name).wait()
                yield name, None

    def kill(self) -> None:
        """Kill all."""
        for process in self._processes.values():
            process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout):
                with contextlib.suppress(BrokenPipeError):
                    stream.close() if stream else None
        self._processes.clear()
        self._selector.close()


def tell(process: subprocess.Popen[bytes], line: bytes) -> None:
    """Write a line to a process. Nothing happens if it has ended: `read` says so next."""
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(line + b"\n")
        process.stdin.flush()
