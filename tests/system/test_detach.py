"""Tests starting a node in the background with --detach, and stopping it by its run folder."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from processes import Start, WriteSpec, is_running, wait_until

from gossip.platforms.files import is_private
from gossip.runs.pidfile import running_pid

QUIET = ("--listen", "tcp://127.0.0.1:0")


@pytest.fixture(autouse=True)
def no_node_is_left(tmp_path: Path) -> Iterator[None]:
    yield
    for file in tmp_path.rglob("node.pid"):
        if pid := running_pid(file.parent):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
def test_a_life_in_the_background(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """It is training in its own session when the command returns, accepts a newcomer, and stops gracefully."""
    begun = start("node", write_spec(), "--detach", *QUIET, "--json", "--name", "a").result(60)
    run = tmp_path / begun["run"]
    pid = begun["pid"]
    assert begun["began"] == "training"
    assert running_pid(run) == pid != os.getpid()
    assert os.getsid(pid) == pid
    assert is_private(run / "node.log"), "it holds a ticket"

    joined = start("node", "--join", begun["ticket"], "--detach", *QUIET, "--run-dir", "runs/z", "--json").result(60)
    assert begun["ticket"].encode() not in Path(f"/proc/{joined['pid']}/cmdline").read_bytes()
    which = start("stop")
    assert which.wait() == 1
    assert f"2 nodes run there; say which: {begun['run']}, runs/z" in which.err.read_text()
    assert start("stop", "runs/z", "--json").result(60)["result"]["outcome"] == "left"
    assert not is_running(joined["pid"])

    stopped = start("stop", "--json").result(60)  # the only one left under runs/
    assert stopped["pid"] == pid
    assert stopped["result"]["steps"] > 0
    assert not is_running(pid)
    assert not (run / "node.pid").exists()
    assert "leaving: stopped by SIGTERM" in (run / "node.log").read_text()

    again = start("node", "--run-dir", begun["run"], "--detach", "--json").result(60)
    assert "resuming" in (run / "node.log").read_text()
    os.kill(again["pid"], signal.SIGKILL)
    wait_until(lambda: not is_running(again["pid"]), 10, "the node's end")
    nobody = start("stop", begun["run"])
    assert nobody.wait() == 1
    assert "no node runs directly in this folder" in nobody.err.read_text()


@pytest.mark.slow
def test_a_node_that_cannot_begin_says_why(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The message is the same as in the foreground, whether or not the run folder exists yet."""
    spec = write_spec()
    for words, why in [
        (("--join", "hello, world!"), "not a ticket"),
        ((spec, "--listen", "tcp://192.0.2.1:7700"), "192.0.2.1"),
        ((spec, *QUIET, "--shard", "7"), "this experiment has shards 0 to 1"),
    ]:
        process = start("node", "--detach", *words)
        assert process.wait(60) == 1
        lines = process.err.read_text().splitlines()
        assert len(lines) == 1, process.story()
        assert why in lines[0]
    assert not [path for path in tmp_path.rglob("node.pid") if running_pid(path.parent)]


@pytest.mark.slow
def test_a_unit_is_made_of_a_node_that_has_begun_once(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """`gossip unit` starts and stops the node once, and prints only a unit that resumes from its folder."""
    process = start("unit", write_spec(), *QUIET, "--run-dir", "kept")
    assert process.wait(60) == 0, process.story()
    unit = process.out.read_text()
    assert unit.startswith("# Made by: gossip unit.")
    (line,) = [line for line in unit.splitlines() if line.startswith("ExecStart=")]
    assert not running_pid(tmp_path / "kept")
    again = start(*line.partition(" -m gossip ")[2].split(), name="again")
    again.run = tmp_path / "kept"
    again.wait_for("restored")
    again.ticket()
    again.interrupt(signal.SIGTERM)
    assert again.wait(30) == 0
