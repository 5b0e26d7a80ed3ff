"""Tests that Ctrl-C, SIGTERM or a dead launcher stop a node promptly in every phase, and that it saves its work.

The launcher is the `gossip train` process, which starts several nodes. A node logs "exchange_mixed" after an exchange.
"""

import json
import os
import re
import shutil
import signal
import socket
import time
from pathlib import Path
from typing import Any

import pytest
from node_inputs import PACED_NODES, Start, WriteSpec

import gossip
from gossip.node.observe import read_events
from gossip.platforms import IS_WINDOWS
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import mint
from harness.live.processes import GossipProcess, is_running, scaled_timeout, wait_until

# This timeout can be generous, because the operations that must not delay an exit would hang for minutes.
EXIT_TIMEOUT_S = 10.0


def check_saved(run: Path) -> None:
    assert (run / "model.safetensors").stat().st_size > 0
    assert json.loads((run / "run.json").read_text())["result"]["steps"] > 0


def signal_and_wait(process: GossipProcess, signal_number: int) -> int:
    """Send a signal, and return the exit status. The process must exit within `EXIT_TIMEOUT_S`."""
    process.interrupt(signal_number)
    return process.wait(EXIT_TIMEOUT_S)


def wait_for_node_pids(launcher: GossipProcess, count: int) -> list[int]:
    """Wait until `count` of the launcher's nodes have exchanged, and return their process ids.

    The `training` event is not enough: a node that is stopped before its first step has nothing to save.
    """

    def pids_if_all_exchanged() -> list[int] | None:
        logs = sorted((launcher.cwd / "runs").glob("*/nodes/*/events.jsonl"))
        events_by_node = [{event["event"]: event for event in read_events(log)} for log in logs]
        pids = [events["started"]["pid"] for events in events_by_node if "exchange_mixed" in events]
        assert launcher.process.poll() is None, launcher.diagnostics()
        return pids if len(pids) == count else None

    return wait_until(pids_if_all_exchanged, 30.0, f"{count} nodes train\n{launcher.diagnostics()}")


def uncompiled_copy(folder: Path) -> str:
    """Copy the package without its compiled kernels, and return the folder for PYTHONPATH."""
    source = Path(gossip.__file__).parent
    copy = folder / "cold"
    shutil.copytree(source, copy / "gossip", ignore=shutil.ignore_patterns("*.nbi", "*.nbc"))
    shutil.copytree(source.parent / "datasets", copy / "datasets")
    return str(copy)


def test_signal_makes_a_training_node_leave_and_save(start_node: Start, write_spec: WriteSpec) -> None:
    """The node exits with status 0, writes its model, and notifies its peers immediately."""
    first = start_node(write_spec(), "--json", name="first")
    second = start_node("--join", first.ticket(), "--json", name="second")
    second.wait_for("exchange_mixed")
    assert signal_and_wait(second, signal.SIGINT) == 0
    first.wait_for("member_left")
    assert not first.all("member_dead")
    assert signal_and_wait(first, signal.SIGTERM) == 0
    for node, name in ((first, "SIGTERM"), (second, "SIGTERM" if IS_WINDOWS else "SIGINT")):
        assert node.json()["why"] == f"stopped by {name}"
        check_saved(node.run)


@pytest.mark.soak
def test_starting_node_exits_immediately(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """Ctrl-C while kernels compile or Numba is imported causes no traceback and no delay."""
    compiling = start_node(write_spec(), name="compiling", prefix=(), PYTHONPATH=uncompiled_copy(tmp_path))
    compiling.wait_for("started")
    importing = start_node(write_spec(), name="importing", prefix=(), forks=None)
    maps = Path(f"/proc/{importing.process.pid}/maps")
    wait_until(lambda: "llvmlite" in maps.read_text(), 10.0, "the compiler is being imported")
    for process in (compiling, importing):
        assert signal_and_wait(process, signal.SIGINT) == -signal.SIGINT
        assert "Traceback" not in process.err.read_text()
        assert not (process.run / "model.safetensors").exists()


@pytest.mark.slow
def test_joining_node_exits_immediately_on_sigterm(start_node: Start) -> None:
    """It does not wait for the timeout of a member that does not answer."""
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        silent_server.settimeout(scaled_timeout(10.0))
        seed = (f"127.0.0.1:{silent_server.getsockname()[1]}", KeyPair.new().public)
        joiner = start_node("--join", mint(b"k" * 32, [seed], 600.0, now=time.time()).text())
        silent_server.accept()
        assert signal_and_wait(joiner, signal.SIGTERM) == -signal.SIGTERM
    assert "Traceback" not in joiner.err.read_text()


@pytest.mark.slow
def test_step_that_takes_minutes_does_not_hold_up_ctrl_c(start_node: Start, write_spec: WriteSpec) -> None:
    """The node does not wait for the current step."""
    node = start_node(write_spec(), name="slow", PACED_STEP_S="300")
    started_at = node.wait_for("training")["t"]
    node.wait_for("status", when=lambda event: event["t"] > started_at + 0.5)
    assert signal_and_wait(node, signal.SIGINT) == 0


@pytest.mark.slow
def test_node_leaves_gracefully_during_final_averaging(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """Ctrl-C interrupts the final model averaging ("settling"), in which the node waits for a suspended peer."""
    first = start_node(write_spec(exchange_every_steps=4), name="first")
    second = start_node("--join", first.ticket(), name="second")
    second.wait_for("status", when=lambda event: event["step"] > 0)
    os.kill(first.process.pid, signal.SIGSTOP)
    start("stop", "--run", second.ticket(), "--owner-key", first.run / "owner.key")
    second.wait_for("settling", 30.0)
    assert signal_and_wait(second, signal.SIGINT) == 0
    check_saved(second.run)


@pytest.mark.slow
def test_ctrl_c_stops_a_swarm_gracefully(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """All nodes save, their results are combined, and no process is left.

    The experiment's [node] settings apply to every node, so each node makes a backup. No command line reveals the
    secret join ticket. Without a terminal, progress is printed as plain lines.
    """
    spec = write_spec(node_backup="copies", node_checkpoint_every_s=1)
    launcher = start("train", spec, "--nodes", 2, "--json", forks=None)  # forks have no command line of their own
    pids = wait_for_node_pids(launcher, 2)
    lines = [Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0") for pid in pids]
    assert [line[line.index(b"--join") + 1] for line in lines if b"--join" in line] == [b"-"]
    wait_until(lambda: len(list((tmp_path / "copies").glob("*/run.json"))) == 2, 30.0, "two copies")
    progress = re.compile(r"(?m)^ *\d+%  \d nodes? training  worst accuracy .* samples/s")
    wait_until(lambda: progress.search(launcher.out.read_text()), 30.0, "a line of progress")
    launcher.interrupt()
    result = launcher.result()
    assert not {*b"\x1b\r"} & {*launcher.out.read_bytes()} and not launcher.err.read_text()
    assert [node["end"] for node in result["nodes"]] == ["left", "left"]
    assert not any(map(is_running, pids))
    run = tmp_path / "runs" / "test"
    assert {"model.safetensors", "run.json", "accuracy.svg"} <= {path.name for path in run.iterdir()}
    for name in ("n0", "n1"):
        check_saved(run / "nodes" / name)


def hanging_backup(pipe: Path) -> dict[str, Any]:
    """Return settings for a backup that never ends, and whose processes keep a FIFO open while they live."""
    os.mkfifo(pipe)
    return {"node_backup": f"sh -c 'exec 3>{pipe}; echo begun >&3; sleep 600; true' {{file}}"}


@pytest.mark.slow
def test_backup_that_hangs_does_not_hold_up_ctrl_c(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The node saves its own files, waits a few seconds, and prints one warning."""
    node = start_node(write_spec(node_checkpoint_every_s=1, **hanging_backup(tmp_path / "pipe")), name="node")
    with (tmp_path / "pipe").open() as fifo:
        fifo.readline()
        node.interrupt()
        assert node.wait(EXIT_TIMEOUT_S) == 0
        fifo.read()  # end of file means that all the backup's processes are gone
    check_saved(node.run)
    assert node.out.read_text().count("the last backup was not finished") == 1
    assert "no backup could be made" not in node.out.read_text()


@pytest.mark.slow
def test_ctrl_c_twice_kills_the_backup(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The second Ctrl-C arrives during the final backup."""
    node = start_node(write_spec(node_checkpoint_every_s=1, **hanging_backup(tmp_path / "pipe")), name="node")
    with (tmp_path / "pipe").open() as fifo:
        fifo.readline()
        node.interrupt()
        node.wait_for("finished")
        node.interrupt()
        assert node.wait(EXIT_TIMEOUT_S) == 130
        fifo.read()


@pytest.mark.slow
def test_no_backup_outlives_a_node_that_was_killed(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The backup's guard process notices by itself that the node has died."""
    node = start_node(write_spec(node_checkpoint_every_s=1, **hanging_backup(tmp_path / "pipe")), name="node")
    with (tmp_path / "pipe").open() as fifo:
        fifo.readline()
        node.interrupt(signal.SIGKILL)
        fifo.read()


@pytest.mark.slow
def test_ctrl_c_skips_the_backup_of_a_finished_run(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """Otherwise the node would wait up to ten minutes for the backup."""
    node = start_node(write_spec(train_samples=1_000, **hanging_backup(tmp_path / "pipe")), name="node")
    with (tmp_path / "pipe").open() as fifo:
        fifo.readline()
        assert node.wait_for("finished")["outcome"] == "finished"
        node.interrupt()
        assert node.wait(EXIT_TIMEOUT_S) == 0
        fifo.read()
    assert node.out.read_text().count("the last backup was not finished") == 1


@pytest.mark.slow
def test_ctrl_c_twice_ends_a_swarm_and_its_backups(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """This holds whether the nodes exit in time or are killed."""
    spec = write_spec(node_checkpoint_every_s=1, **hanging_backup(tmp_path / "pipe"))
    launcher = start("train", spec, "--nodes", 2, **PACED_NODES)
    with (tmp_path / "pipe").open() as fifo:
        pids = wait_for_node_pids(launcher, 2)
        fifo.readline()
        launcher.interrupt()
        launcher.wait_for_text("stopping")
        launcher.interrupt()
        assert launcher.wait(EXIT_TIMEOUT_S) in (0, 130)
        fifo.read()
    assert not any(map(is_running, pids))
    assert "Traceback" not in launcher.err.read_text()


@pytest.mark.soak
def test_launcher_exits_immediately_while_compiling(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    launcher = start("train", write_spec(), "--nodes", 2, PYTHONPATH=uncompiled_copy(tmp_path))
    launcher.wait_for_text("data ready")
    assert signal_and_wait(launcher, signal.SIGTERM) == -signal.SIGTERM
    assert "Traceback" not in launcher.err.read_text()


@pytest.mark.slow
def test_launcher_exits_immediately_during_the_baseline(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """After the run, the launcher trains a single-node baseline. The models are saved by then, so it can exit."""
    launcher = start("train", write_spec(train_samples=10_000), "--nodes", 2, "--alone-steps", 10**6)
    run = tmp_path / "runs" / "test"
    wait_until(lambda: (run / "model.safetensors").exists(), 30.0, "the nodes have ended")
    if launcher.process.poll() is None:
        assert signal_and_wait(launcher, signal.SIGINT) in (-signal.SIGINT, 0)
    assert "Traceback" not in launcher.err.read_text()


@pytest.mark.slow
def test_nodes_do_not_outlive_a_launcher_that_was_killed(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """The nodes notice that their standard input has closed, and save before they exit."""
    launcher = start("train", write_spec(), "--nodes", 2, **PACED_NODES)
    pids = wait_for_node_pids(launcher, 2)
    launcher.process.kill()
    wait_until(lambda: not any(map(is_running, pids)), EXIT_TIMEOUT_S, "the nodes are gone")
    for name in ("n0", "n1"):
        check_saved(tmp_path / "runs" / "test" / "nodes" / name)
