"""Tests that a killed node resumes from its run folder with the same identity, and tests its backups.

A node's incarnation number counts its restarts. A node logs "exchange_mixed" after an exchange.
"""

import contextlib
import json
import random
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from kill_in_swarm import Swarm, kill_and_restart_victim, kill_in_swarm
from kill_often import kill_often
from lives import CHECKPOINT_INTERVAL_S, SLACK_S
from node_inputs import Start, WriteSpec

from gossip.node.checkpoint import Checkpoints, read_checkpoint
from gossip.node.history import Event
from gossip.node.swarmfile import read_swarm_file
from gossip.platforms.files import is_private
from harness.live.paced import PACED
from harness.live.processes import ENDLESS, GossipProcess, scaled_timeout, wait_until

SETTINGS = {"train_warmup": 0.0, "node_checkpoint_every_s": 1, "node_listen": "tcp://127.0.0.1:0"}


def wait_for_checkpoint(process: GossipProcess) -> int:
    """Wait until this process has saved a checkpoint, and return its step."""
    return process.wait_for("checkpoint_saved", when=lambda e: e["t"] > process.began_at)["step"]


def wait_for_new_event(process: GossipProcess, name: str) -> Event:
    """Wait for an event of this process, ignoring those of earlier processes in the same run folder."""
    return process.wait_for(name, when=lambda e: e["t"] > process.began_at)


def has_saved_members(process: GossipProcess) -> bool:
    file = read_swarm_file(process.run)
    return file is not None and bool(file.members)


def kill(process: GossipProcess) -> None:
    process.process.kill()
    process.process.wait()


@pytest.mark.slow
def test_killed_node_resumes_from_its_checkpoint(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """A restart from the run folder keeps the node's key and address, and continues from the checkpoint's step.

    The folder's lock keeps a second process out, and is released when the first process dies.
    """
    first = start_node(write_spec(**SETTINGS), name="node")
    saved_step = wait_for_checkpoint(first)
    second = start_node("--run-dir", first.run, name="second")
    assert second.wait() == 1
    assert "another process runs in this folder; stop it, or choose another --run-dir" in second.err.read_text()
    kill(first)
    first_start = first.all("started")[0]
    restarted = start("node", "--run-dir", first.run, name="node", prefix=PACED)
    assert restarted.wait_for_text("resuming ").startswith(f"{restarted.run} at step ")
    restored = wait_for_new_event(restarted, "restored")
    started = wait_for_new_event(restarted, "started")
    assert restored["step"] >= saved_step
    assert (started["key"], started["address"]) == (first_start["key"], first_start["address"])
    assert (first_start["incarnation"], started["incarnation"]) == (0, 1)
    status = wait_for_new_event(restarted, "status")
    assert status["step"] >= restored["step"] and status["swarm_samples"] > 0
    assert wait_for_checkpoint(restarted) > restored["step"]
    for secret in ("node.key", "swarm.json", "owner.key"):
        assert is_private(restarted.run / secret)
    restarted.interrupt()
    restarted.wait()


@pytest.mark.slow
def test_same_command_resumes_an_unfinished_run(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """With --fresh, or after the run has finished, it starts a new run instead."""
    spec = write_spec(**SETTINGS)
    runs = tmp_path / "runs"
    for name, args, folder in (("a", (), "test"), ("b", (), "test"), ("c", ("--fresh",), "test-2")):
        node = start("node", spec, *args, name=name, prefix=PACED)
        wait_until(lambda folder=folder: Checkpoints(runs / folder / "checkpoints").paths(), 30.0, "a checkpoint")
        node.ticket()
        node.interrupt()
        node.wait()
        assert ("resuming runs/test at step" in node.out.read_text()) == (name == "b")
    for folder in ("test", "test-2"):
        run_info = json.loads((runs / folder / "run.json").read_text())
        run_info["result"]["outcome"] = "finished"
        (runs / folder / "run.json").write_text(json.dumps(run_info))
    last = start("node", spec, name="d", prefix=PACED)
    last.ticket()
    assert (runs / "test-3").is_dir()


@pytest.mark.slow
def test_mismatched_run_folder_is_refused(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """Covers another experiment, another key, a finished run and a missing run. Each error says what to do."""
    node = start_node(write_spec(**SETTINGS), name="node")
    wait_for_checkpoint(node)
    node.interrupt()
    node.wait()
    other = write_spec("other.toml", train_learning_rate=0.01, **SETTINGS)
    finished = tmp_path / "finished"
    shutil.copytree(node.run, finished)
    run_info = json.loads((finished / "run.json").read_text())
    run_info["result"]["outcome"] = "finished"
    (finished / "run.json").write_text(json.dumps(run_info))
    for args, expected in (
        ((other, "--run-dir", node.run), "and the experiment given is"),
        (("--run-dir", node.run, "--key", tmp_path / "x.key"), "no key there"),
        (("--run-dir", node.run, "--fresh"), "holds a run already; choose another --run-dir or remove it"),
        (("--run-dir", finished), "this run is finished"),
        (("--run-dir", tmp_path / "nothing"), "no run there to resume"),
    ):
        refused = start_node(*args, name=f"refused-{len(expected)}")
        assert refused.wait() == (3 if "finished" in expected else 1)  # 3 tells systemd not to restart
        assert expected in refused.err.read_text() and "Traceback" not in refused.err.read_text()


@pytest.mark.slow
def test_killed_member_rejoins_with_the_same_key(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The restarted node needs no ticket, its peer recognizes it, and exchanges continue."""
    first = start_node(write_spec(**SETTINGS), name="first")
    second = start_node("--join", first.ticket(), name="second")
    key = second.wait_for("started")["key"]
    second.wait_for("exchange_mixed")
    # The joiner's first checkpoint is a minute away, so this kill loses its model but not its identity.
    kill(second)
    first.wait_for("member_dead", when=lambda e: e["peer"] == key)
    restarted = start("node", "--run-dir", second.run, name="second", prefix=PACED)
    restarted.wait_for("state_received", when=lambda e: e["t"] > restarted.began_at)
    wait_for_new_event(restarted, "exchange_mixed")
    assert wait_for_new_event(restarted, "started")["key"] == key
    first.wait_for("member_alive", when=lambda e: e["peer"] == key and e["t"] > restarted.began_at)
    wait_until(lambda: has_saved_members(first), 20.0, "the founder noted its members")
    restarted.interrupt()
    restarted.wait()
    assert Checkpoints(restarted.run / "checkpoints").paths()
    # The founder can rejoin too, because it has saved the members' addresses.
    kill(first)
    third = start("node", "--run-dir", second.run, name="second", prefix=PACED)
    returning = start("node", "--run-dir", first.run, name="first", prefix=PACED)
    wait_for_new_event(returning, "exchange_mixed")
    wait_for_new_event(third, "exchange_mixed")


@pytest.mark.slow
def test_corrupt_checkpoint_falls_back_to_the_older_one(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """If both checkpoints are corrupt, the node fails instead of starting over.

    Half-written files of the killed process are removed, or they would fill the disk. The user's files stay.
    """
    first = start_node(write_spec(**SETTINGS), name="node")
    wait_until(lambda: len(first.all("checkpoint_saved")) >= 2, 30.0, "two checkpoints")
    kill(first)
    newer, older = Checkpoints(first.run / "checkpoints").paths()[:2]
    newer.write_bytes(newer.read_bytes()[:-100])
    step = read_checkpoint(older).step
    leftovers = [
        first.run / name for name in (".model.safetensors.123", ".swarm.json.7", "checkpoints/checkpoint-1.damaged")
    ]
    user_files = [first.run / ".hidden", first.run / "mine.1"]
    for path in (*leftovers, *user_files):
        path.touch()
    restarted = start("node", "--run-dir", first.run, name="node", prefix=PACED)
    assert wait_for_new_event(restarted, "restored")["step"] == step
    assert newer.name in wait_for_new_event(restarted, "checkpoint_refused")["why"]
    assert not any(path.exists() for path in leftovers) and all(path.exists() for path in user_files)
    kill(restarted)
    for path in Checkpoints(first.run / "checkpoints").paths():
        path.write_bytes(b"rotten")
    last = start("node", "--run-dir", first.run, name="node", prefix=PACED)
    assert last.wait() == 1
    assert "damaged" in last.err.read_text() and "start a new run with --fresh" in last.err.read_text()


@pytest.mark.soak
def test_full_disk_is_reported_once_and_training_continues(start_node: Start, write_spec: WriteSpec) -> None:
    """A 600 kB file size limit imitates a full disk. Checkpoints need twice that, but the final model still fits."""
    file_size_limit: dict[str, Any] = {"prefix": ("bash", "-c", 'ulimit -f 600; exec "$@"', "bash", *PACED)}
    node = start_node(write_spec(model_preset="mlp", **SETTINGS), name="node", **file_size_limit)
    failed = node.wait_for("checkpoint_failed")
    assert failed["kind"] == "EFBIG"
    step = node.wait_for("status", when=lambda e: e["t"] > failed["t"])["step"]
    node.wait_for("status", when=lambda e: e["t"] > failed["t"] + 2.5 and e["step"] > step)  # two more attempts
    assert len(node.all("checkpoint_failed")) == 1
    assert node.out.read_text().count("no checkpoint could be written") == 1
    # Poll, because another attempt to write a checkpoint may be in progress.
    wait_until(lambda: not list((node.run / "checkpoints").iterdir()), 10.0, "no half-written file is left")
    node.interrupt(signal.SIGTERM)
    assert node.wait() == 0
    assert (node.run / "model.safetensors").stat().st_size > 0


@pytest.mark.soak
def test_member_that_is_killed_at_random_moments_comes_back_each_time(tmp_path: Path, forks: ForkServer) -> None:
    """Each restart has the same key and the newest checkpoint, and finds its swarm."""
    with contextlib.closing(Swarm(tmp_path / "swarm", ["victim", "calm0", "calm1"], ENDLESS, forks)) as swarm:
        report = kill_and_restart_victim(swarm, random.Random(11), kills=3)
    print(report)
    # "calm" nodes are never killed, so none of them may be declared dead.
    assert report["incarnation"] >= 2 and report["deaths_of_calm_nodes"] == 0


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_repeatedly_killed_node_matches_an_undisturbed_one(tmp_path: Path) -> None:
    """Uses three kills; `kill_often.py --kills 200` does many more."""
    report = kill_often(tmp_path, kills=3, seed=11, samples=1_400_000)
    assert report["kills"] == 3 and report["restored"] >= 2
    assert report["longest_lost_s"] < scaled_timeout(CHECKPOINT_INTERVAL_S + SLACK_S)
    assert abs(report["accuracy_killed"] - report["accuracy_calm"]) < 0.005


@pytest.mark.soak
@pytest.mark.parametrize("founds", [True, False], ids=["founder", "joiner"])
def test_repeatedly_killed_member_matches_an_undisturbed_swarm(tmp_path: Path, founds: bool) -> None:
    """Uses three kills in a swarm of three; `kill_often.py --kills 30 --others 2` does more, in longer runs."""
    report = kill_in_swarm(tmp_path, kills=3, seed=11, others=2, founds=founds)
    assert report["longest_lost_s"] < scaled_timeout(CHECKPOINT_INTERVAL_S + SLACK_S)
    control_accuracies = report["accuracy_calm"].values()
    for name, accuracy in report["accuracy_killed"].items():
        assert abs(accuracy - sum(control_accuracies) / len(control_accuracies)) < 0.005, (name, report)


@pytest.mark.slow
def test_backup_can_be_evaluated_and_holds_no_key(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """Backups start with the first checkpoint."""
    spec = write_spec(node_backup="copies", **SETTINGS)
    node = start_node(spec, name="node")
    node.wait_for("backup_made")
    node.wait_for("status", when=lambda e: e["step"] > 150)
    node.interrupt()
    assert node.wait() == 0
    (copy,) = (node.cwd / "copies").iterdir()
    assert copy.name.startswith("node-node-")
    report = start("eval", copy, "--json", name="eval").result()
    assert report["accuracy"] == json.loads((copy / "run.json").read_text())["result"]["accuracy"] > 0.5
    assert sorted(path.name for path in copy.iterdir()) == ["checkpoints", "model.safetensors", "run.json", "spec.toml"]


@pytest.mark.slow
def test_failed_backup_is_reported_once_and_training_continues(start_node: Start, write_spec: WriteSpec) -> None:
    node = start_node(write_spec(node_backup="no-such-command {file}", **SETTINGS), name="node")
    failed = node.wait_for("backup_failed")
    assert "no-such-command: cannot be run" in failed["why"]
    node.wait_for("checkpoint_saved", when=lambda e: e["t"] > failed["t"])
    node.interrupt()
    assert node.wait() == 0
    assert len(node.all("backup_failed")) == 1
    assert node.out.read_text().count("no backup could be made") == 1


@pytest.mark.soak
def test_unwritable_model_fails_the_run_cleanly(start_node: Start, write_spec: WriteSpec) -> None:
    """The node logs a `finished` event with the reason, and prints no traceback."""
    spec = write_spec(model_preset="mlp", **SETTINGS)
    node = start_node(spec, name="node", prefix=("bash", "-c", 'ulimit -f 300; exec "$@"', "bash", *PACED))
    node.wait_for("checkpoint_failed")
    node.interrupt()
    assert node.wait() == 1
    (finished,) = node.all("finished")
    assert finished["outcome"] == "failed" and "model.safetensors: cannot be written" in finished["why"]
    assert "Traceback" not in node.err.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("gives_up", [False, True])
def test_finished_node_keeps_its_model_until_it_can_write(
    gives_up: bool, start_node: Start, write_spec: WriteSpec
) -> None:
    """A folder in the model file's place imitates a full disk."""
    node = start_node(write_spec(**SETTINGS | {"train_time": "3 s"}), name="node")
    node.wait_for("status")
    obstacle = node.run / "model.safetensors"
    obstacle.mkdir()
    wait_until(lambda: "this node keeps the model" in node.out.read_text(), 30.0, "the node waits for room")
    if gives_up:
        node.interrupt()
        assert node.wait() == 1 and "train on from the last checkpoint" in node.err.read_text()
    else:
        obstacle.rmdir()
        assert node.wait() == 0 and obstacle.is_file() and node.all("finished")[0]["outcome"] == "finished"


def latest_status(process: GossipProcess) -> Event:
    wait_for_new_event(process, "status")
    return process.all("status")[-1]


def wait_for_progress(process: GossipProcess, share: float, within_s: float = 60.0) -> None:
    """Wait until the run has advanced by the fraction `share`."""
    goal = latest_status(process)["progress"] + share
    process.wait_for("status", within_s, when=lambda e: e["progress"] > goal)


def assert_caught_up(returning: GossipProcess) -> None:
    """Assert that a restarted node has kept its identity and downloaded the swarm's model."""
    restored = wait_for_new_event(returning, "restored")
    starts = returning.all("started")
    assert starts[0]["key"] == starts[1]["key"] and starts[1]["incarnation"] == starts[0]["incarnation"] + 1
    behind_event = wait_for_new_event(returning, "far_behind")
    received = wait_for_new_event(returning, "state_received")
    training = returning.wait_for("training", when=lambda e: e["t"] >= received["t"])
    assert behind_event["step"] >= restored["step"] > 0 and training["progress"] >= behind_event["progress"] - 0.001
    status = returning.wait_for("status", when=lambda e: e["t"] > training["t"])
    assert status["samples"] >= restored["samples"] and status["swarm_samples"] > restored["samples"]


@pytest.mark.soak
def test_node_far_behind_downloads_the_swarms_model(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The restarted node's stale model is replaced, not averaged in, and all nodes end with the same accuracy."""
    first = start_node(write_spec(train_time="100 s", **SETTINGS), name="first")
    others = [start_node("--join", first.ticket(), "--json", name=name) for name in ("second", "third")]
    for node in others:
        node.wait_for("exchange_mixed")
    wait_until(lambda: has_saved_members(first), 20.0, "the founder noted its members")
    wait_for_checkpoint(first)
    kill(first)
    wait_for_progress(others[0], 0.04)
    returning = start("node", "--run-dir", first.run, "--json", name="first", prefix=PACED)
    assert_caught_up(returning)
    assert start("stop", "--run", first.run, "--json").result()["missing"] == []
    results = [node.result(90.0) for node in (returning, *others)]
    assert [result["outcome"] for result in results] == 3 * ["finished"]
    accuracies = [result["accuracy"] for result in results]
    assert max(accuracies) - min(accuracies) < 0.005 and min(accuracies) > 0.5


@pytest.mark.slow
def test_node_catches_up_with_a_swarm_that_answers_late(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The only peer is suspended during the restart. The node trains alone until it learns that it is far behind."""
    first = start_node(write_spec(train_samples=250_000, **SETTINGS), name="first")
    second = start_node("--join", first.ticket(), name="second")
    second.wait_for("exchange_mixed")
    wait_until(lambda: has_saved_members(first), 20.0, "the founder noted its members")
    wait_for_checkpoint(first)
    kill(first)
    wait_for_progress(second, 0.05)
    second.interrupt(signal.SIGSTOP)
    # The node trains slowly, so that its peer answers before it has done 2% of the run. Beyond that point, it would
    # keep its own model.
    returning = start("node", "--run-dir", first.run, name="first", prefix=PACED, PACED_STEP_S="0.1")
    training_event = wait_for_new_event(returning, "training")
    second.interrupt(signal.SIGCONT)
    assert_caught_up(returning)
    assert wait_for_new_event(returning, "far_behind")["t"] > training_event["t"]
    wait_for_new_event(returning, "exchange_mixed")
