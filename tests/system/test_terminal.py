"""Tests output on a real terminal: tables fit its width, and the cursor is restored."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import struct
import subprocess
from pathlib import Path

import pytest
from node_inputs import WriteSpec

from gossip.observe import read_events
from harness.live.processes import GOSSIP, ONE_THREAD, wait_until

COLUMNS = 80
HIDE_CURSOR = "\x1b[?25l"
SHOW_CURSOR = "\x1b[?25h"
ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def run_on_terminal(args: list[str], cwd: Path, until: str = "") -> tuple[str, int]:
    """Run a command on an 80-column terminal, and return its output and exit status.

    If `until` is given, send Ctrl-C as soon as the output contains that text.
    """
    termios = pytest.importorskip("termios", reason="needs POSIX")
    pty = pytest.importorskip("pty", reason="needs POSIX")
    fcntl = pytest.importorskip("fcntl", reason="needs POSIX")
    parent_fd, child_fd = pty.openpty()
    fcntl.ioctl(child_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 24, COLUMNS, 0, 0))
    env = os.environ | ONE_THREAD | {"TERM": "xterm"}
    env.pop("COLUMNS", None)
    process = subprocess.Popen(
        [*GOSSIP, *args], cwd=cwd, stdin=child_fd, stdout=child_fd, stderr=child_fd, env=env, process_group=0
    )
    os.close(child_fd)
    os.set_blocking(parent_fd, False)
    text = bytearray()

    def has_ended() -> bool:
        nonlocal until
        with contextlib.suppress(OSError):  # nothing there yet, or the other end is closed
            text.extend(os.read(parent_fd, 65_536))
        if until and until.encode() in text:
            until = ""
            process.send_signal(signal.SIGINT)
        return process.poll() is not None

    try:
        wait_until(has_ended, 60.0, f"{args} ends; {text.decode()[-2000:]}")
        with contextlib.suppress(OSError):
            while data := os.read(parent_fd, 65_536):
                text.extend(data)
    finally:
        process.kill()
        process.wait()
        os.close(parent_fd)
    return text.decode(), process.returncode


def has_made_a_step(run: Path) -> bool:
    """Return whether the node has made a step. The "training" event comes too early, before there is a model."""
    log = run / "events.jsonl"
    return log.exists() and any(event["event"] == "status" and event["step"] > 0 for event in read_events(log))


def rows(screen: str) -> list[str]:
    """Return the visible lines, except for join commands and paths, which are left unwrapped for copying."""
    plain = [ESCAPE.sub("", line).rsplit("\r", 1)[-1] for line in screen.replace("\r\n", "\n").split("\n")]
    return [line for line in plain if not line.startswith(("gossip node --join", "run folder", "picture"))]


@pytest.mark.slow
def test_swarm_table_fits_the_terminal(write_spec: WriteSpec, tmp_path: Path) -> None:
    spec = write_spec(train_samples=150_000)
    screen, status = run_on_terminal(["train", str(spec), "--nodes", "2", "--alone-steps", "50", "--json"], tmp_path)
    assert status == 0, screen
    assert HIDE_CURSOR in screen, "the table was never drawn"
    assert screen.rindex(SHOW_CURSOR) > screen.rindex(HIDE_CURSOR), "the cursor stayed hidden"
    table = rows(screen)
    assert any(line.startswith("n0") and "training" in line for line in table), screen
    *table_lines, last = [line for line in table if line.strip()]
    assert json.loads(last)["nodes"]
    assert [line for line in table_lines if len(line) > COLUMNS] == []
    assert "…" not in screen, "a column was cut short"


@pytest.mark.slow
def test_node_leaves_gracefully_when_its_terminal_closes(write_spec: WriteSpec, tmp_path: Path) -> None:
    """Users often just close the window. Peers must still be notified, and the model saved."""
    pty = pytest.importorskip("pty", reason="needs POSIX")
    spec = str(write_spec())
    run = tmp_path / "run"
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(tmp_path)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup, which ignores it
        os.execvpe(
            GOSSIP[0], [*GOSSIP, "node", spec, "--listen", "tcp://127.0.0.1:0", "--run-dir", str(run)], os.environ
        )
    text = bytearray()
    while b"samples/s" not in text and b"training" not in text:
        text.extend(os.read(terminal, 65_536))
    os.close(terminal)
    wait_until(lambda: os.waitpid(pid, os.WNOHANG)[0], 30.0, "the node has left")
    result = json.loads((run / "run.json").read_text())["result"]
    assert (result["outcome"], result["why"]) == ("left", "stopped by SIGHUP")


@pytest.mark.slow
def test_stopped_node_restores_the_cursor(write_spec: WriteSpec, tmp_path: Path) -> None:
    screen, status = run_on_terminal(
        ["node", str(write_spec()), "--listen", "tcp://127.0.0.1:0"], tmp_path, until="training"
    )
    assert status == 0, screen
    assert screen.rindex(SHOW_CURSOR) > screen.rindex(HIDE_CURSOR)
    assert "leaving: stopped by SIGINT" in screen


@pytest.mark.slow
def test_node_saves_its_model_after_stdout_closes(write_spec: WriteSpec, tmp_path: Path) -> None:
    """In `gossip node ... | tee log`, Ctrl-C ends tee immediately, while the node still prints during shutdown.

    The test also uses a run folder whose name cannot be encoded in the node's ASCII output.
    """
    run = tmp_path / "läuft ☃"
    args = ["node", str(write_spec()), "--listen", "tcp://127.0.0.1:0", "--run-dir", str(run)]
    env = os.environ | ONE_THREAD | {"PYTHONIOENCODING": "ascii"}
    node = subprocess.Popen(
        [*GOSSIP, *args], cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=env, process_group=0
    )
    assert node.stdout is not None
    try:
        wait_until(lambda: node.poll() is not None or has_made_a_step(run), 60, "a step")
        node.stdout.close()
        node.send_signal(signal.SIGINT)
        stderr = node.communicate(timeout=60)[1].decode()
    finally:
        node.kill()
        node.wait()
    assert (node.returncode, stderr) == (0, "")
    assert (run / "model.safetensors").exists()
    for command in ("status", "eval"):
        result = subprocess.run([*GOSSIP, command, str(run)], env=env, capture_output=True, timeout=60, check=False)
        assert (result.returncode, result.stderr) == (0, b""), command
        assert b"\\xe4uft" in result.stdout or command == "eval"
