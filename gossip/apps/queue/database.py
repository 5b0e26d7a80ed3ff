"""Opens the queue's SQLite file so that it survives power cuts, even on a network file system.

A write-ahead log does not work over a network (sqlite.org/wal.html), so a rollback journal is used. SQLite's fcntl(2)
locks serialise access. On file systems without them, such as some Lustre mounts, we use our own lock.
"""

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

BUSY_TIMEOUT_S = 30.0  # how long to wait for another process's transaction
LOCK_RETRY_INTERVAL_S = 0.01


class QueryResult(NamedTuple):
    """The result of an SQL statement."""

    rows: list[sqlite3.Row]
    changed: int  # the number of modified rows
    last_id: int  # the id of the inserted row


class Database:
    """A connection on which each call is one durable transaction. Not thread-safe."""

    def __init__(self, path: Path, schema: str) -> None:
        """Open or create the database and apply the schema. Raises OSError or sqlite3.Error on failure."""
        # Only the owner may read the file, because commands and environments can hold passwords. An existing file is
        # not opened here: closing it would release other threads' SQLite locks (sqlite.org/howtocorrupt.html).
        with contextlib.suppress(FileExistsError):
            os.close(open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        self._path = path
        self._has_locks = has_record_locks(path.parent)
        vfs_option = "" if self._has_locks else "?vfs=unix-none"
        file_uri = f"file:{quote(os.fsencode(path))}{vfs_option}"
        self._db = sqlite3.connect(file_uri, uri=True, timeout=BUSY_TIMEOUT_S, isolation_level=None)
        self._db.row_factory = sqlite3.Row
        with self._exclusive():
            self._switch_to_rollback_journal()
            self._db.execute("pragma synchronous = full")
            self._db.executescript(schema)

    def _switch_to_rollback_journal(self) -> None:
        """Switch to a rollback journal if possible.

        Earlier versions used a write-ahead log. While one of their processes has the file open, SQLite refuses to
        switch and keeps using that log.
        """
        with contextlib.suppress(sqlite3.OperationalError):
            self._db.execute("pragma journal_mode = truncate").fetchall()

    def execute(self, statement: str, values: Sequence[Any] = ()) -> QueryResult:
        """Execute one statement as a transaction. Raises sqlite3.Error on failure."""
        with self._exclusive():
            cursor = self._db.execute(statement, values)
            return QueryResult(cursor.fetchall(), cursor.rowcount, cursor.lastrowid or 0)

    def version(self) -> tuple[int, int]:
        """Return a value that changes whenever any process modifies the database. Reads at most one page."""
        (data_version,) = self.execute("pragma data_version").rows[0]
        return data_version, self._db.total_changes

    def close(self) -> None:
        self._db.close()

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Lock out the other processes of this machine, if SQLite's own locks are unavailable."""
        with contextlib.ExitStack() as stack:
            if not self._has_locks:
                stack.callback(self._lock().release)
            yield

    def _lock(self) -> Lock:
        deadline = time.perf_counter() + BUSY_TIMEOUT_S
        while True:
            try:
                return Lock(open_descriptor(self._path, os.O_RDWR))
            except BlockingIOError as error:
                if time.perf_counter() > deadline:
                    raise sqlite3.OperationalError("database is locked") from error
                time.sleep(LOCK_RETRY_INTERVAL_S)
