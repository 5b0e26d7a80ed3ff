"""Tests that ChildGuard kills a command whenever its parent ends, and does not affect it otherwise."""

import os
import select
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.platforms.child_guard import ChildGuard
from harness.live.processes import wait_until

# A script that keeps a FIFO open as long as it or one of its children lives.
HOLD_FIFO_SCRIPT = "exec 3>{pipe}; echo ready >&3; sleep 600 & sleep 600; true"

pytestmark = pytest.mark.posix("sh and FIFOs")


def fifo_holder_command(pipe: Path) -> list[str]:
    os.mkfifo(pipe)
    return ["sh", "-c", HOLD_FIFO_SCRIPT.format(pipe=shlex.quote(str(pipe)))]


def run_guarded(argv: list[str]) -> tuple[int, str]:
    """Run a guarded command to completion, and return its exit status and standard error."""
    with ChildGuard() as guard:
        process = guard.start(argv)
        _, errors = process.communicate()
    return process.returncode, errors.decode()


def test_guard_passes_arguments_exit_status_and_stderr_through() -> None:
    """The command behaves as if it had been started directly, with empty standard input."""
    assert run_guarded(["sh", "-c", 'read line; echo "$1" >&2; exit 7', "sh", "two; $HOME"]) == (7, "two; $HOME\n")
    assert run_guarded(["sh", "-c", "kill -TERM $$"]) == (128 + signal.SIGTERM, "")
    assert run_guarded(["true"]) == (0, "")
    status, stderr = run_guarded(["no-such-command"])
    assert status == 127 and "cannot be run" in stderr


def test_guard_waits_for_background_children(tmp_path: Path) -> None:
    """A child that still holds standard error, such as a background copy, may yet report a failure."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with ChildGuard() as guard:
        process = guard.start(["sh", "-c", '(read line < "$1"; echo late >&2) & exit 0', "sh", str(pipe)])
        pipe.write_text("go\n")
        assert process.communicate() == (None, b"late\n")
    assert process.returncode == 0


def test_close_kills_the_command_and_its_children(tmp_path: Path) -> None:
    argv = fifo_holder_command(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(argv)
        with (tmp_path / "pipe").open() as fifo:
            assert fifo.readline() == "ready\n"
            guard.close()
            assert fifo.read() == ""
        assert process.communicate() == (None, b"")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, 1])  # 1: SIGHUP
def test_signal_to_the_guard_kills_the_command(tmp_path: Path, number: int) -> None:
    """systemd sends such a signal to every process of a unit."""
    argv = fifo_holder_command(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(argv)
        with (tmp_path / "pipe").open() as fifo:
            fifo.readline()
            process.send_signal(number)
            fifo.read()
        process.communicate()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a signal be aimed at a thread by its id")
def test_signal_to_a_secondary_thread_kills_the_command(tmp_path: Path) -> None:
    """Python runs handlers on the main thread, which stays blocked if the signal is delivered to another thread."""
    argv = fifo_holder_command(tmp_path / "pipe")
    with ChildGuard() as guard:
        process = guard.start(argv)
        with (tmp_path / "pipe").open() as fifo:
            fifo.readline()
            main = Path(f"/proc/{process.pid}/stat")
            wait_until(lambda: main.read_text().rpartition(")")[2].split()[0] == "S", 30.0, "the main thread sleeps")
            (thread,) = {int(task.name) for task in (main.parent / "task").iterdir()} - {process.pid}
            os.kill(thread, signal.SIGINT)
            assert select.select([fifo], [], [], 30.0)[0] and fifo.read() == ""
        process.communicate()


@pytest.mark.slow
def test_close_during_startup_leaves_no_process(tmp_path: Path) -> None:
    """Varying delays close the guard before its process runs, while it starts the command, and just afterwards."""
    argv = fifo_holder_command(tmp_path / "pipe")
    fifo = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)  # opening a FIFO for writing needs a reader
    os.set_blocking(fifo, True)
    for busy_loop_iterations in (0, 0, 0, *range(0, 400_000, 25_000)):
        with ChildGuard() as guard:
            process = guard.start(argv)
            for _ in range(busy_loop_iterations):
                pass
            guard.close()
            process.communicate()
        while os.read(fifo, 4096):  # end of file means that every process that held the FIFO has exited
            pass
    os.close(fifo)


@pytest.mark.parametrize("number", [9, signal.SIGTERM, signal.SIGSEGV])  # 9: SIGKILL
def test_command_dies_with_its_parent(tmp_path: Path, number: int) -> None:
    """A killed parent never calls `close`.

    The guard notices anyway, because the kernel closes the pipe between them.
    """
    argv = fifo_holder_command(tmp_path / "pipe")
    program = (
        "import sys; from gossip.platforms.child_guard import ChildGuard as G; it = G(); it.start(sys.argv[1:]).wait()"
    )
    parent = subprocess.Popen([sys.executable, "-c", program, *argv])
    with (tmp_path / "pipe").open() as fifo:
        fifo.readline()
        parent.send_signal(number)
        fifo.read()
    assert parent.wait() == -number
