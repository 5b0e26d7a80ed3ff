"""Tests that independent training processes ("nodes") on one machine divide its cores among them."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossip.platforms import limits
from gossip.platforms.limits import CoreAllocator

# Nodes find each other by process name. A unique name keeps unrelated nodes on this machine from being counted.
NAME = f"test-{os.getpid()}"
needs_linux = pytest.mark.skipif(not Path("/proc/self/comm").exists(), reason="needs Linux's /proc")


@contextmanager
def another_node(**environment: str) -> Iterator[subprocess.Popen[str]]:
    """Start a process that counts as a node until it is killed."""
    code = "import sys; from gossip.platforms.limits import CoreAllocator\n"
    code += "with CoreAllocator('auto', sys.argv[1]): print('here', flush=True); sys.stdin.read()"
    argv = [sys.executable, "-c", code, NAME]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | environment
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "here\n"
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def _six_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "training_cores", lambda: 6)
    monkeypatch.setattr(limits, "COUNT_EVERY_S", 0.0)


def test_node_alone_has_all_cores() -> None:
    original_name = Path("/proc/self/comm").read_text() if Path("/proc/self/comm").exists() else ""
    with CoreAllocator("auto", NAME) as cores:
        assert cores.threads() == 6
    assert not original_name or Path("/proc/self/comm").read_text() == original_name


@needs_linux
def test_cores_are_divided_among_running_nodes() -> None:
    """A killed node's cores become available even while it is still a zombie."""
    with CoreAllocator("auto", NAME) as cores, another_node() as second:
        assert cores.threads() == 3
        with another_node():
            assert cores.threads() == 2
        second.send_signal(signal.SIGKILL)
        os.waitid(os.P_PID, second.pid, os.WEXITED | os.WNOWAIT)
        assert cores.threads() == 6


@needs_linux
def test_cores_are_divided_without_a_shared_folder(tmp_path: Path) -> None:
    """Counting nodes must not rely on a shared folder, because there may be none.

    A systemd unit has a private /tmp, and XDG_RUNTIME_DIR disappears at logout.
    """
    (tmp_path / "runtime").mkdir()
    with (
        CoreAllocator("auto", NAME) as cores,
        another_node(XDG_RUNTIME_DIR=str(tmp_path / "runtime")),
        another_node(XDG_RUNTIME_DIR="", TMPDIR=str(tmp_path)),
    ):
        assert cores.threads() == 2


def test_explicit_thread_count_is_not_reduced() -> None:
    with CoreAllocator(5, NAME) as cores, another_node():
        assert cores.threads() == 5


def test_each_node_gets_at_least_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "training_cores", lambda: 1)
    with CoreAllocator("auto", NAME) as cores, another_node():
        assert cores.threads() == 1


@pytest.mark.posix("process names")
def test_nodes_are_detected_by_command_line_without_procfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS has no /proc. Without this fallback, every node would use all cores."""
    commands = (["/env/Python", "-m", "gossip", "node"], ["python3", "/env/gossip", "node", "--join", "-"])
    other_commands = (["python3", "-m", "gossip", "board"], ["time", "gossip", "node"], None)
    processes = [SimpleNamespace(pid=-1, info={"cmdline": argv}) for argv in (*commands, *other_commands)]
    monkeypatch.setattr("psutil.process_iter", lambda names: processes)
    monkeypatch.setattr(limits, "_OWN_NAME", tmp_path / "proc/self/comm")
    with CoreAllocator("auto", NAME) as cores:
        assert cores.threads() == 2
