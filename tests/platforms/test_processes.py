"""Tests that starting processes, stopping them and piping to them works the same on all operating systems."""

import contextlib
import os
import site
import subprocess
import sys
import threading
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossip
from gossip.platforms import IS_WINDOWS
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.pipes import PipeReader, PipeWriter, pass_to_child
from gossip.platforms.process.processes import end_processes, wait_until
from gossip.platforms.processes import process_start_time, spawn, terminate

SAVE_ON_SIGTERM_SCRIPT = """
import os, signal, sys, time
from gossip.platforms.signals import on_signals
received = []
with on_signals(lambda number, frame: received.append(number), signal.SIGTERM):
    print("ready", flush=True)
    {}
    while not received:
        time.sleep(0.01)
print("saved")
"""


@contextlib.contextmanager
def running(code: str, **options: object) -> Iterator[subprocess.Popen[bytes]]:
    with spawn([sys.executable, "-c", code], "group", stdout=subprocess.PIPE, bufsize=0, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_process_that_is_asked_to_stop_can_save() -> None:
    with running(SAVE_ON_SIGTERM_SCRIPT.format("")) as process:
        process.stdout.readline()
        terminate(process)
        assert process.stdout.read().strip() == b"saved" and process.wait() == 0


@pytest.mark.skipif(not IS_WINDOWS, reason="needs Windows or Wine")
@pytest.mark.parametrize("event", [1, 2], ids=["Ctrl-Break", "closed console"])
def test_console_event_leaves_time_to_save(event: int) -> None:
    """Windows delivers a console event by starting a thread at kernel32's CtrlRoutine, so the test does the same."""
    send = f"import ctypes; k = ctypes.windll.kernel32; k.CreateThread(None, 0, k.CtrlRoutine, {event}, 0, None)"
    with running(SAVE_ON_SIGTERM_SCRIPT.format(send)) as process:
        assert process.stdout.read().split() == [b"ready", b"saved"]


def test_process_that_does_not_stop_is_killed() -> None:
    with running(SAVE_ON_SIGTERM_SCRIPT.format("time.sleep(600)")) as process:
        process.stdout.readline()
        assert end_processes([process.pid], 0.2) == [process.pid]
        assert not process_start_time(process.pid)


def test_process_without_a_signal_handler_exits_immediately() -> None:
    with running("import time; print(flush=True); time.sleep(600)") as process:
        process.stdout.readline()
        assert end_processes([process.pid], 300) == []


def test_spawn_bypasses_the_venv_launcher(tmp_path: Path) -> None:
    """uv and pipx install into a virtual environment, whose python.exe on Windows only launches another process."""
    venv.create(tmp_path, symlinks=not IS_WINDOWS)
    child = "import os, sys; print(os.getpid(), sys.prefix)"
    code = "import sys; from gossip.platforms.processes import spawn; "
    code += f"p = spawn([sys.executable, '-c', {child!r}], stdout=1); p.wait(); print(p.pid, sys.prefix)"
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(Path(gossip.__file__).parents[1]), *site.getsitepackages()])
    }
    python = tmp_path / ("Scripts/python.exe" if IS_WINDOWS else "bin/python")
    inner, outer = subprocess.check_output([python, "-c", code], env=environment, text=True).splitlines()
    assert inner == outer


def test_guarded_command_and_its_children_end_with_the_guard() -> None:
    child = "import os, time; print(os.getpid(), flush=True); time.sleep(600)"
    with ChildGuard() as guard:
        code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}], stdout=1)"
        process = guard.start([sys.executable, "-c", code], keeps_output=True)
        pid = int(process.stdout.readline())
        assert process_start_time(pid)
    process.communicate()
    assert wait_until(lambda: not process_start_time(pid), 300)


def test_child_inherits_a_pipe() -> None:
    reader, writer = os.pipe()
    number, options = pass_to_child(writer)
    code = f"import os; from gossip.platforms.pipes import from_parent; os.write(from_parent({number}), b'a\\n')"
    with running(code, **options), contextlib.closing(PipeReader(reader)) as pipe:
        os.close(writer)
        os.close(reader)
        assert b"".join(iter(pipe.read, b"")) == b"a\n"


def test_full_pipe_neither_blocks_nor_loses_bytes() -> None:
    reader, writer = os.pipe()
    pipe = PipeWriter(writer)
    written = 0
    with pytest.raises(BlockingIOError):
        while True:
            written += pipe.write(b"x" * 65_536)
    threading.Thread(target=lambda: (pipe.finish(b"end"), os.close(writer))).start()
    with os.fdopen(reader, "rb") as file:
        assert file.read() == b"x" * written + b"end"
