"""Processes of this machine that end with us, and talk with us in lines.

Each reads lines from its standard input, and ends when that closes. The kernel closes it when we end, however that is.
Each has a process group of its own, so Ctrl-C reaches only us.
"""

from __future__ import annotations

import contextlib
import selectors
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

from gossip.platforms.pipes import PipeReader
from gossip.platforms.processes import spawn
from gossip.process.processes import with_threads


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
            process = spawn(
                words,
                "session" if own_session else "group",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                env=with_threads(threads),
            )
        assert process.stdout is not None
        self._selector.register(PipeReader(process.stdout.fileno()), selectors.EVENT_READ, name)
        self._processes[name] = process
        return process

    def read(self, timeout_s: float) -> Iterator[tuple[str, bytes | None]]:
        """(name, line) for each line that they have written, (name, None) for each that has ended.

        Waits for the first one, timeout_s at most.
        """
        if not self._selector.get_map():  # Windows cannot select on nothing
            time.sleep(max(0.0, timeout_s))
            return
        for key, _ in self._selector.select(timeout_s):
            name, reader = key.data, cast(PipeReader, key.fileobj)
            data = reader.read()
            *lines, self._unread[name] = (self._unread.get(name, b"") + data).split(b"\n")
            for line in lines:
                yield name, line
            if not data:
                self._selector.unregister(reader)
                reader.close()
                self._processes.pop(name).wait()
                yield name, None

    def kill(self) -> None:
        """Kill all."""
        for process in self._processes.values():
            process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout):
                with contextlib.suppress(OSError):
                    stream.close() if stream else None
        self._processes.clear()
        for key in (self._selector.get_map() or {}).values():
            cast(PipeReader, key.fileobj).close()
        self._selector.close()


def tell(process: subprocess.Popen[bytes], line: bytes) -> None:
    """Write a line to a process. Nothing happens if it has ended: `read` says so next."""
    assert process.stdin is not None
    with contextlib.suppress(OSError):
        process.stdin.write(line + b"\n")
        process.stdin.flush()
