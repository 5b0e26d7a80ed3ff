"""Writes and reads RUN/node.pid, the process id of the node that runs in a run folder.

The process that wrote the file holds a lock on it. A file without a lock was left behind by a killed process, even if
its process id has since been reused.
"""

import contextlib
import os
from pathlib import Path

from gossip.platforms.files import open_descriptor
from gossip.platforms.locks import Lock, is_locked

NAME = "node.pid"


class PidFile:
    """A context manager that creates and locks node.pid, and removes it on exit. I/O errors are ignored."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / NAME
        self._lock: Lock | None = None

    def __enter__(self) -> PidFile:
        with contextlib.suppress(OSError):
            fd = open_descriptor(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            self._lock = Lock(fd, wait=True)  # `running_pid` of another process may hold the lock for a moment
            os.ftruncate(fd, 0)
            os.write(fd, f"{os.getpid()}\n".encode())
        return self

    def __exit__(self, *_: object) -> None:
        if self._lock is not None:
            with contextlib.suppress(OSError):  # the folder may be read-only by now
                self._path.unlink(missing_ok=True)
            self._lock.release()


def running_pid(folder: Path) -> int:
    """Return the id of the process that runs this folder's node, or 0 if the node is not running."""
    try:
        with (folder / NAME).open("rb") as file:
            return int(file.read(32) or 0) if is_locked(file.fileno()) else 0
    except OSError, ValueError:
        return 0
