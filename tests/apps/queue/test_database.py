"""Tests the queue's database on limited file systems, and with files from earlier versions."""

import contextlib
import errno
import os
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from gossip.apps.queue.store import SCHEMA, WAITING, Store


def journal_mode(path: Path) -> str:
    with contextlib.closing(sqlite3.connect(path)) as db:
        return db.execute("pragma journal_mode").fetchone()[0]


def open_in_wal_mode(path: Path) -> sqlite3.Connection:
    db = sqlite3.connect(path, timeout=10, isolation_level=None)
    assert db.execute("pragma journal_mode = wal").fetchone() == ("wal",)
    db.executescript(SCHEMA)
    return db


def add(path: Path, command: str = "true") -> int:
    with Store(path) as store:
        return store.add([command], folder="/", cores=1)


def test_database_uses_no_write_ahead_log(tmp_path: Path) -> None:
    """A write-ahead log needs shared memory, which network file systems cannot provide."""
    path = tmp_path / "50% of #1?" / "queue.sqlite"
    with Store(path) as store:
        store.add(["true"], folder="/", cores=1)
        assert not list(path.parent.glob("*-wal")) and not list(path.parent.glob("*-shm"))
    assert journal_mode(path) != "wal"


def test_wal_database_of_earlier_version_loses_no_jobs(tmp_path: Path) -> None:
    """The write-ahead log stays while an old process has the file open, and is switched off afterwards."""
    path = tmp_path / "queue.sqlite"
    old_connection = open_in_wal_mode(path)
    insert = "insert into jobs (name, command, folder, cores, added) values ('old', '[\"old\"]', '/', 1, 0)"
    old_connection.execute(insert)
    assert add(path) == 2 and journal_mode(path) == "wal"
    old_connection.execute(insert)
    assert [row[0] for row in old_connection.execute("select id from jobs order by id")] == [1, 2, 3]
    old_connection.close()
    assert add(path) == 4 and journal_mode(path) != "wal"
    with Store(path) as store:
        # Simulates an earlier version that is still in use in another terminal.
        second_old_connection = open_in_wal_mode(path)
        second_old_connection.execute(insert)
        assert [(job.id, job.state) for job in store.jobs()] == [(number, WAITING) for number in range(1, 6)]
        second_old_connection.close()


def test_concurrent_writes_work_without_file_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lustre can be mounted without locks. Our own lock then serialises this machine's processes."""
    fcntl = pytest.importorskip("fcntl", reason="needs POSIX")

    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "lockf", refuse)
    monkeypatch.setattr(fcntl, "flock", refuse)
    path = tmp_path / "queue.sqlite"
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: add(path), range(40))) == list(range(1, 41))
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert db.execute("pragma integrity_check").fetchone() == ("ok",)


def test_opening_the_store_keeps_existing_locks(tmp_path: Path) -> None:
    """Closing a file releases all of a process's locks on it, including other threads' (fcntl(2))."""
    path = tmp_path / "queue.sqlite"
    add(path)
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("begin immediate")
        with Store(path) as store:
            assert len(store.jobs()) == 1
        script = f"import sqlite3; sqlite3.connect({str(path)!r}, timeout=0).execute('begin immediate')"
        result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
        assert "database is locked" in result.stderr
        db.execute("rollback")
