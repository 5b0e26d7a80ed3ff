"""Keeps the histories of all folders of one run current, without reading more than a page can wait for."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from gossip.node.history import RunHistory, older_files
from gossip.node.run_row import file_mtime_ns

# The first folder's log and the newest are always read. The others are read while all take no more than this together,
# which is parsed in about half a second.
LOGS_BYTES_MAX = 8 << 20


class SwarmLog:
    """The histories of a run's folders, which `update` keeps current. Not thread-safe."""

    def __init__(self) -> None:
        self._histories: dict[Path, RunHistory] = {}

    def update(self, folders: Sequence[Path]) -> list[RunHistory]:
        """Read what is new, and return the histories in the order of their folders."""
        logs = [folder / "events.jsonl" for folder in folders]
        needed = {*logs[:1], *sorted(logs, key=lambda log: file_mtime_ns(str(log)))[-1:], *self._histories}
        room_bytes = LOGS_BYTES_MAX - sum(map(_size, needed))
        for log in logs:
            if log in needed or (room_bytes := room_bytes - _size(log)) >= 0:
                with contextlib.suppress(FileNotFoundError):  # a run that is being prepared has no log yet
                    self._histories.setdefault(log, RunHistory(log)).update()
        return [self._histories[log] for log in logs if log in self._histories]


def _size(log: Path) -> int:
    size = 0
    for file in (log, *older_files(log)):
        with contextlib.suppress(OSError):
            size += file.stat().st_size
    return size
