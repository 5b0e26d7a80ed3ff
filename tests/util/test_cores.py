"""Tests that independent nodes on one machine divide its cores among them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossip.platforms.limits import Cores
from gossip.util import limits

NAME = f"test-{os.getpid()}"  # other nodes may run on this machine
needs_linux = pytest.mark.skipif(not Path("/proc/self/comm").exists(), reason="needs Linux's /proc")


@contextmanager
def another_node(**environment: str) -> Iterator[subprocess.Popen[str]]:
    """Start a process that counts as a node until it is killed."""
    code = "import sys; from gossip.platforms.limits import Cores\n"
    code += "with Cores('auto', sys.argv[1]): print('here', flush=True); sys.stdin.read()"
    words = [sys.executable, "-c", code, NAME]
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | environment
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "here\n"
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def _six_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "available_cores", lambda: 6)
    monkeypatch.setattr(limits, "COUNT_EVERY_S", 0.0)


def test_a_node_alone_has_all_cores() -> None:
    before = Path("/proc/self/comm").read_text() if Path("/proc/self/comm").exists() else ""
    with Cores("auto", NAME) as mine:
        assert mine.threads() == 6
    assert not before or Path("/proc/self/comm").read_text() == before


@needs_linux
def test_nodes_share() -> None:
    """A killed node's cores become available even while it is still a zombie."""
    with Cores("auto", NAME) as mine, another_node() as second:
        assert mine.threads() == 3
        with another_node():
            assert mine.threads() == 2
        second.send_signal(signal.SIGKILL)
        os.waitid(os.P_PID, second.pid, os.WEXITED | os.WNOWAIT)
        assert mine.threads() == 6


@needs_linux
def test_nodes_share_that_have_no_folder_in_common(tmp_path: Path) -> None:
    """A systemd unit has a private /tmp, and XDG_RUNTIME_DIR disappears at logout."""
    (tmp_path / "runtime").mkdir()
    with (
        Cores("auto", NAME) as mine,
        another_node(XDG_RUNTIME_DIR=str(tmp_path / "runtime")),
        another_node(XDG_RUNTIME_DIR="", TMPDIR=str(tmp_path)),
    ):
        assert mine.threads() == 2


def test_what_somebody_asks_for_is_not_shared() -> None:
    with Cores(5, NAME) as mine, another_node():
        assert mine.threads() == 5


def test_more_nodes_than_cores_have_one_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "available_cores", lambda: 1)
    with Cores("auto", NAME) as mine, another_node():
        assert mine.threads() == 1


@pytest.mark.posix("process names")
def test_without_proc_nodes_are_known_by_their_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS has no /proc. Without this fallback, every node would use all cores."""
    commands = (["/env/Python", "-m", "gossip", "node"], ["python3", "/env/gossip", "node", "--join", "-"])
    others = (["python3", "-m", "gossip", "board"], ["time", "gossip", "node"], None)
    processes = [SimpleNamespace(pid=-1, info={"cmdline": words}) for words in (*commands, *others)]
    monkeypatch.setattr("psutil.process_iter", lambda names: processes)
    monkeypatch.setattr(limits, "_OWN_NAME", tmp_path / "proc/self/comm")
    with Cores("auto", NAME) as mine:
        assert mine.threads() == 2
