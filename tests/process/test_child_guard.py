"""Tests that ChildGuard kills a command whenever its parent ends, and does not affect it otherwise."""

from __future__ import annotations

import os
import select
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.platforms.child_guard import ChildGuard
from tests.system.processes import wait_until

# A script that keeps a FIFO open as long as it or one of its children lives.
HOLDING = "exec 3>{pipe}; echo ready >&3; sleep 600 & sleep 600; true"

pytestmark = pytest.mark.posix("sh and FIFOs")


def holding(pipe: Path) -> list[str]:
    os.mkfifo(pipe)
    return ["sh", "-c", HOLDING.format(pipe=shlex.quote(str(pipe)))]


def ended(words: list[str]) -> tuple[int, str]:
    """Run a guarded command to completion, and return its exit status and standard error."""
    with ChildGuard() as guard:
        process = guard.start(words)
        _, errors = process.communicate()
    return process.returncode, errors.decode()


def test_a_command_is_told_nothing_and_heard_out() -> None:
    """The command behaves as if it had been started directly, with empty standard input."""
    assert ended(["sh", "-c", 'read line; echo "$1" >&2; exit 7', "sh", "two; $HOME"]) == (7, "two; $HOME\n")
    assert ended(["sh", "-c", "kill -TERM $$"]) == (128 + signal.SIGTERM, "")
    assert ended(["true"]) == (0, "")
    status, words = ended(["no-such-command"])
    assert status == 127 and "cannot be run" in words


def test_what_it_leaves_running_is_waited_for(tmp_path: Path) -> None:
    """A child that still holds standard error, such as a background copy, may yet report a failure."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with ChildGuard() as guard:
        process = guard.start(["sh", "-c", '(read line < "$1"; echo late >&2) & exit 0', "sh", str(pipe)])
        pipe.write_text("go\n")
        assert process.communicate() == (None, b"late\n")
    assert process.returncode == 0


def test_a_closed_guard_ends_it_and_what_it_has_started(tmp_path: Path) -> None:
    words = holding(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(words)
        with (tmp_path / "pipe").open() as held:
            assert held.readline() == "ready\n"
            guard.close()
            assert held.read() == ""
        assert process.communicate() == (None, b"")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, 1])  # 1: SIGHUP
def test_a_signal_to_the_guard_ends_it_all(tmp_path: Path, number: int) -> None:
    """systemd sends such a signal to every process of a unit."""
    words = holding(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(words)
        with (tmp_path / "pipe").open() as held:
            held.readline()
            process.send_signal(number)
            held.read()
        process.communicate()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a signal be aimed at a thread by its id")
def test_it_does_not_matter_which_thread_gets_the_signal(tmp_path: Path) -> None:
    """The main thread waits for the command, and would not wake to call a handler."""
    words = holding(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(words)
        with (tmp_path / "pipe").open() as held:
            held.readline()
            main = Path(f"/proc/{process.pid}/stat")
            wait_until(lambda: main.read_text().rpartition(")")[2].split()[0] == "S", 30.0, "the main thread sleeps")
            (thread,) = {int(task.name) for task in (main.parent / "task").iterdir()} - {process.pid}
            os.kill(thread, signal.SIGINT)
            assert select.select([held], [], [], 30.0)[0] and held.read() == ""
        process.communicate()


@pytest.mark.slow
def test_there_is_no_moment_at_which_it_is_out_of_reach(tmp_path: Path) -> None:
    """The guard is closed before it runs, while it starts the command, and just afterwards."""
    words = holding(tmp_path / "pipe")
    held = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)  # opening a FIFO for writing needs a reader
    os.set_blocking(held, True)
    for spins in (0, 0, 0, *range(0, 400_000, 25_000)):
        with ChildGuard() as guard:
            process = guard.start(words)
            for _ in range(spins):
                pass
            guard.close()
            process.communicate()
        while os.read(held, 4096):  # until nobody holds the other end
            pass
    os.close(held)


@pytest.mark.parametrize("number", [9, signal.SIGTERM, signal.SIGSEGV])  # 9: SIGKILL
def test_it_does_not_outlive_whoever_started_it(tmp_path: Path, number: int) -> None:
    """The parent is killed and never calls `close`, so the kernel has to close the pipe."""
    words = holding(tmp_path / "pipe")
    program = (
        "import sys; from gossip.platforms.child_guard import ChildGuard as G; it = G(); it.start(sys.argv[1:]).wait()"
    )
    owner = subprocess.Popen([sys.executable, "-c", program, *words])
    with (tmp_path / "pipe").open() as held:
        held.readline()
        owner.send_signal(number)
        held.read()
    assert owner.wait() == -number
