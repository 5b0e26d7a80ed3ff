"""Tests starting a node in the background with --detach, and stopping it by its run folder."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

from gossip.node.pidfile import running_pid
from gossip.platforms.files import is_private
from harness.live.processes import is_running, wait_until

LOOPBACK = ("--listen", "tcp://127.0.0.1:0")


@pytest.fixture(autouse=True)
def kill_leftover_nodes(tmp_path: Path) -> Iterator[None]:
    yield
    for file in tmp_path.rglob("node.pid"):
        if pid := running_pid(file.parent):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
def test_detached_node_trains_stops_and_resumes(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """When the command returns, the node is training in its own session. It accepts a peer, and stops gracefully."""
    founder = start("node", write_spec(), "--detach", *LOOPBACK, "--json", "--name", "a").result(60)
    run = tmp_path / founder["run"]
    pid = founder["pid"]
    assert founder["began"] == "training"  # "began" is the event that ended the command's wait for the node
    assert running_pid(run) == pid != os.getpid()
    assert os.getsid(pid) == pid
    assert is_private(run / "node.log"), "the log contains the secret join ticket"

    joiner = start("node", "--join", founder["ticket"], "--detach", *LOOPBACK, "--run-dir", "runs/z", "--json").result(
        60
    )
    assert founder["ticket"].encode() not in Path(f"/proc/{joiner['pid']}/cmdline").read_bytes()
    ambiguous_stop = start("stop")
    assert ambiguous_stop.wait() == 1
    assert f"2 nodes run there; name one of them: {founder['run']}, runs/z" in ambiguous_stop.err.read_text()
    assert start("stop", "runs/z", "--json").result(60)["result"]["outcome"] == "left"
    assert not is_running(joiner["pid"])

    stop_report = start("stop", "--json").result(60)  # stops the only node that still runs under runs/
    assert stop_report["pid"] == pid
    assert stop_report["result"]["steps"] > 0
    assert not is_running(pid)
    assert not (run / "node.pid").exists()
    assert "leaving: stopped by SIGTERM" in (run / "node.log").read_text()

    restarted = start("node", "--run-dir", founder["run"], "--detach", "--json").result(60)
    assert "resuming" in (run / "node.log").read_text()
    os.kill(restarted["pid"], signal.SIGKILL)
    wait_until(lambda: not running_pid(run), 10, "the node's end")  # its last thread holds the folder's lock
    failed_stop = start("stop", founder["run"])
    assert failed_stop.wait() == 1
    assert "no node runs directly in this folder" in failed_stop.err.read_text()


@pytest.mark.slow
def test_detach_reports_the_nodes_startup_error(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The message is the same as in the foreground, whether or not the run folder exists yet."""
    spec = write_spec()
    for args, expected in [
        (("--join", "hello, world!"), "not a ticket"),
        ((spec, "--listen", "tcp://192.0.2.1:7700"), "192.0.2.1"),
        ((spec, *LOOPBACK, "--shard", "7"), "this experiment has shards 0 to 1"),
    ]:
        process = start("node", "--detach", *args)
        assert process.wait(60) == 1
        lines = process.err.read_text().splitlines()
        assert len(lines) == 1, process.diagnostics()
        assert expected in lines[0]
    assert not [path for path in tmp_path.rglob("node.pid") if running_pid(path.parent)]


@pytest.mark.slow
def test_unit_command_initializes_a_run_from_an_experiment(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """`gossip unit` runs the node once to create its folder, then prints a systemd unit that resumes from it."""
    process = start("unit", write_spec(), *LOOPBACK, "--run-dir", "kept")
    assert process.wait(60) == 0, process.diagnostics()
    unit = process.out.read_text()
    assert unit.startswith("# Made by: gossip unit.")
    (line,) = [line for line in unit.splitlines() if line.startswith("ExecStart=")]
    assert not running_pid(tmp_path / "kept")
    restarted = start(*line.partition(" -m gossip ")[2].split(), name="again")
    restarted.run = tmp_path / "kept"
    restarted.wait_for("restored")
    restarted.ticket()
    restarted.interrupt(signal.SIGTERM)
    assert restarted.wait(30) == 0
