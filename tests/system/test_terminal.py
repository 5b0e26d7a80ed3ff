"""Tests output on a real terminal: tables fit its width, and the cursor is restored."""

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from node_inputs import PACED_NODES, Start, WriteSpec

from gossip.node.observe import read_events
from harness.live.processes import GOSSIP, ONE_THREAD, wait_until

COLUMNS = 80
HIDE_CURSOR = "\x1b[?25l"
SHOW_CURSOR = "\x1b[?25h"
ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """A terminal of 80 columns, on which a fork runs a `gossip` command."""

    def __init__(self, forks: ForkServer, cwd: Path, *args: str) -> None:
        termios = pytest.importorskip("termios", reason="needs POSIX")
        self._fd, child_fd = os.openpty()
        termios.tcsetwinsize(child_fd, (24, COLUMNS))
        os.set_blocking(self._fd, False)
        env = os.environ | ONE_THREAD | PACED_NODES | {"TERM": "xterm"}
        env.pop("COLUMNS", None)
        with os.fdopen(child_fd, "wb") as output:
            self.process = forks.start([*GOSSIP, *args], cwd, output, output, env)
        self._output = bytearray()

    def screen(self) -> str:
        """Return all output so far. The command blocks if its output is not read."""
        with contextlib.suppress(OSError):  # nothing is there yet, or the other end is closed
            while data := os.read(self._fd, 65_536):
                self._output.extend(data)
        return self._output.decode(errors="replace")

    def wait_until(self, is_true: Callable[[str], Any], what: str) -> None:
        """Wait until `is_true` holds for the screen."""
        try:
            wait_until(lambda: is_true(self.screen()), 60.0, what)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.screen()[-2000:]}") from None

    def wait_for_success(self) -> str:
        """Wait until the command has exited with status 0, and return the screen."""
        self.wait_until(lambda _: self.process.poll() is not None, "the command ends")
        assert self.process.returncode == 0, self.screen()
        return self.screen()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()
        os.close(self._fd)


def has_made_a_step(run: Path) -> bool:
    """Return whether the node has made a step. The "training" event comes too early, before there is a model."""
    log = run / "events.jsonl"
    return log.exists() and any(event["event"] == "status" and event["step"] > 0 for event in read_events(log))


def rows(screen: str) -> list[str]:
    """Return the visible lines, except for join commands, paths and nodes' notices, which the terminal may wrap."""
    plain = [ESCAPE.sub("", line).rsplit("\r", 1)[-1] for line in screen.replace("\r\n", "\n").split("\n")]
    return [
        line for line in plain if not line.startswith(("gossip node --join", "run folder", "picture", "n0: ", "n1: "))
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
def test_swarm_table_fits_the_terminal(forks: ForkServer, start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The run lasts until the table shows both nodes training."""

    def shows_both_nodes(screen: str) -> bool:
        return all(any(line.startswith(name) and "training" in line for line in rows(screen)) for name in ("n0", "n1"))

    args = ("train", str(write_spec(train_warmup=0.0)), "--nodes", "2", "--alone-steps", "50", "--json")
    with contextlib.closing(Terminal(forks, tmp_path, *args)) as terminal:
        terminal.wait_until(shows_both_nodes, "the table is drawn")
        terminal.wait_until(lambda _: all(map(has_made_a_step, tmp_path.glob("runs/test/nodes/n*"))), "both train")
        stop = start("stop", "--run", "test")
        screen = terminal.wait_for_success()
    assert stop.wait(60) == 0, stop.diagnostics()
    assert HIDE_CURSOR in screen
    assert screen.rindex(SHOW_CURSOR) > screen.rindex(HIDE_CURSOR), "the cursor stayed hidden"
    *table_lines, last = [line for line in rows(screen) if line.strip()]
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
    while not has_made_a_step(run):
        os.read(terminal, 65_536)  # the node redraws its table regularly, and would block if that were not read
    os.close(terminal)
    wait_until(lambda: os.waitpid(pid, os.WNOHANG)[0], 30.0, "the node has left")
    result = json.loads((run / "run.json").read_text())["result"]
    assert (result["outcome"], result["why"]) == ("left", "stopped by SIGHUP")


@pytest.mark.slow
def test_stopped_node_restores_the_cursor(forks: ForkServer, write_spec: WriteSpec, tmp_path: Path) -> None:
    args = ("node", str(write_spec()), "--listen", "tcp://127.0.0.1:0", "--run-dir", "run")
    with contextlib.closing(Terminal(forks, tmp_path, *args)) as terminal:
        terminal.wait_until(lambda screen: HIDE_CURSOR in screen and has_made_a_step(tmp_path / "run"), "it trains")
        terminal.process.send_signal(signal.SIGINT)
        screen = terminal.wait_for_success()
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
