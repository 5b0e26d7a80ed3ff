"""Opens the queue's SQLite file so that it survives power cuts, also in a home folder on a network file system.

There a write-ahead log does not work (sqlite.org/wal.html): changes go through a rollback journal. SQLite's own locks
keep processes apart (fcntl(2)). Where the file system has none, such as Lustre mounted without them, ours do.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from gossip.platforms.files import open_descriptor
from gossip.platforms.locks import Lock, has_record_locks

BUSY_S = 30.0  # that a process waits for another one's transaction
TRY_EVERY_S = 0.01


class Answer(NamedTuple):
    """What a statement has found, or done."""

    rows: list[sqlite3.Row]
    changed: int  # rows
    last_id: int  # of the row that it has added


class Database:
    """The file, open. Each call is a transaction of its own, which is on the disk when it returns. For one thread."""

    def __init__(self, path: Path, schema: str) -> None:
        """Raises OSError and sqlite3.Error."""
        # Only its owner may read it: commands and environments hold passwords. A file that is there is never opened
        # here: to close it would end the locks that other threads have through SQLite (sqlite.org/howtocorrupt.html).
        with contextlib.suppress(FileExistsError):
            os.close(open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        self._path, self._has_locks = path, has_record_locks(path.parent)
        system = "" if self._has_locks else "?vfs=unix-none"
        place = f"file:{quote(os.fsencode(path))}{system}"
        self._db = sqlite3.connect(place, uri=True, timeout=BUSY_S, isolation_level=None)
        self._db.row_factory = sqlite3.Row
        with self._alone():
            self._choose_journal()
            self._db.execute("pragma synchronous = full")
            self._db.executescript(schema)

    def _choose_journal(self) -> None:
        """A file that an earlier version made has a write-ahead log. While a process of that version has it open, it
        keeps the log: SQLite refuses the change then, and goes on with what there is."""
        with contextlib.suppress(sqlite3.OperationalError):
            self._db.execute("pragma journal_mode = truncate").fetchall()

    def do(self, statement: str, values: Sequence[Any] = ()) -> Answer:
        """Raises sqlite3.Error."""
        with self._alone():
            cursor = self._db.execute(statement, values)
            return Answer(cursor.fetchall(), cursor.rowcount, cursor.lastrowid or 0)

    def version(self) -> tuple[int, int]:
        """Differs from an earlier one if the file has changed since, by whomever. Reads a page of it, at most."""
        (others,) = self.do("pragma data_version").rows[0]
        return others, self._db.total_changes

    def close(self) -> None:
        self._db.close()

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Keep other processes of this machine out, where SQLite cannot."""
        with contextlib.ExitStack() as held:
            if not self._has_locks:
                held.callback(self._lock().release)
            yield

    def _lock(self) -> Lock:
        deadline = time.perf_counter() + BUSY_S
        while True:
            try:
                return Lock(open_descriptor(self._path, os.O_RDWR))
            except BlockingIOError as error:
                if time.perf_counter() > deadline:
                    raise sqlite3.OperationalError("database is locked") from error
                time.sleep(TRY_EVERY_S)
