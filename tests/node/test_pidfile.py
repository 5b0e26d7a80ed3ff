"""Tests that node.pid identifies a running node, and that a stale file is ignored."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.node.folder import RunLock
from gossip.node.pidfile import PidFile, running_pid

HOLDER_SCRIPT = "import sys; from gossip.node.pidfile import PidFile; from pathlib import Path\n"
HOLDER_SCRIPT += "with PidFile(Path(sys.argv[1])): print('ready', flush=True); sys.stdin.read()"


def test_running_pid_ignores_file_left_by_killed_process(tmp_path: Path) -> None:
    """A killed process leaves node.pid behind, and its pid may have been reused."""
    assert running_pid(tmp_path) == 0
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER_SCRIPT, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert running_pid(tmp_path) == process.pid
        process.kill()
        process.wait()
    assert (tmp_path / "node.pid").exists()
    assert running_pid(tmp_path) == 0
    with PidFile(tmp_path):
        assert running_pid(tmp_path) == os.getpid()
    assert not (tmp_path / "node.pid").exists()


def test_pid_file_and_run_lock_work_without_flock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`gossip stop` must find a node even on NFS without a lock server."""
    fcntl = pytest.importorskip("fcntl", reason="needs POSIX")

    def flock(fd: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    assert running_pid(tmp_path) == 0
    with PidFile(tmp_path):
        assert running_pid(tmp_path) == os.getpid()
        (tmp_path / "other").mkdir()
        assert running_pid(tmp_path / "other") == 0
    lock = RunLock.take(tmp_path)
    with pytest.raises(BlockingIOError):
        RunLock.take(tmp_path)
    lock.release()
    RunLock.take(tmp_path).release()
