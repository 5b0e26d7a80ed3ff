"""Tests a program's second run: when `up` begins one, where the first one's results go, and what it reuses."""

import json
import os
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from laboratory import laboratory, poll
from test_rented import user  # noqa: F401
from test_saving import AMAZON, GOOGLE, Renter, renter  # noqa: F401

from gossip.commands.cli import cli
from gossip.deploy.ssh.next_run import begins_new_run
from gossip.deploy.ssh.operations import Operations
from gossip.deploy.ssh.remote.files import read_json
from gossip.deploy.ssh.remote.folders import Home
from gossip.deploy.ssh.remote.reusing import reuse_environment, reuse_kernels
from gossip.errors import SpecError
from gossip.platforms.process.processes import process_record
from gossip.swarm.description import RunDescription

DESCRIPTION = RunDescription.of_program("project", 1000, ("weight 4",), "members")
SITE = "lib/python3.14/site-packages"
KERNEL = f"{SITE}/gossip/kernels/__pycache__/blocks.add-1.py314.nbi"
STAMP = {"wheel": "w", "wheelhouse": [], "system_site_packages": False, "python": "python3", "requirements": "r"}


@pytest.mark.parametrize(
    ("states", "change", "expected"),
    [
        ("finished finished", "command", True),
        ("finished failed", "files", True),
        ("finished finished", "", False),
        ("finished finished", "command continue", False),
        ("training finished", "command", "still trains"),
        ("queued", "command", "still trains"),
        ("left died", "command", "has stopped before its end"),
        ("training training", "files", False),
        ("left left", "files", False),
        ("failed left", "command", False),
        ("training", "fresh", True),
        ("", "fresh", False),
    ],
)
def test_only_a_finished_run_is_replaced_without_being_asked(states: str, change: str, expected: bool | str) -> None:
    nodes = [{"state": state, "pid": int(state == "training"), "has_state": True} for state in states.split()]
    choice: Any = next((word for word in change.split() if word in ("fresh", "continue")), "")
    if isinstance(expected, bool):
        assert begins_new_run(nodes, "command" in change, "files" in change, choice) == expected
    else:
        with pytest.raises(SpecError, match=f"{expected}.*--fresh.*--continue"):
            begins_new_run(nodes, True, False, choice)


def up_with_other_command(renter: Renter, monkeypatch: pytest.MonkeyPatch) -> Any:  # noqa: F811
    monkeypatch.setattr(Operations, "bring_up", lambda operations, only: operations.status())
    return renter.user.invoke("up", *renter.options, "--", "true", "again")


@pytest.mark.slow
def test_no_run_begins_until_all_results_are_here(renter: Renter, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    renter.rent(GOOGLE, GOOGLE)
    assert renter.collected_weights() == "weights aa"
    marker = renter.silence(1)
    assert "so no other begins" in up_with_other_command(renter, monkeypatch).output
    assert renter.state.load().program.command == ("true",)
    marker.unlink()
    assert "results are in runs/project-1" in up_with_other_command(renter, monkeypatch).output
    assert Path("runs/project-1/n1/gossip-run/final.weights.h5").samefile("results/n1/gossip-run/final.weights.h5")
    assert not list(renter.disks.glob(".gossip/*/*/nodes"))

    renter.end_member(0, {"outcome": "finished", "model_digest": "bb"})
    assert renter.collected_weights() == "weights bb" and not Path("results/n1").exists()
    for folder in "runs/project-1", "results/earlier-1":
        assert Path(folder, "n0/gossip-run/final.weights.h5").read_text() == "weights aa"


@pytest.mark.slow
def test_stopped_machine_is_saved_and_replaced(renter: Renter, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    """The replacement must not be given the finished run."""
    renter.rent(AMAZON)
    renter.change_machines(is_off=True)
    up_with_other_command(renter, monkeypatch)
    assert Path("runs/project-1/n0/gossip-run/final.weights.h5").read_text() == "weights aa"
    assert "run-instances" in renter.commands() and not list(renter.state.backups.glob("*/nodes"))


@pytest.mark.slow
def test_checkpoint_with_more_than_the_weights_is_recognised(renter: Renter) -> None:  # noqa: F811
    renter.rent(GOOGLE, GOOGLE)
    for number, node in enumerate(sorted(renter.disks.glob(".gossip/*/*/nodes/*"))):
        (node / "work").mkdir()
        np.savez(node / "run/final.npz", weight=np.arange(4.0))
        np.savez(node / "work/last.npz", model=np.arange(4.0), momentum=np.full(4, number))
        np.savez(node / "work/best.npz", model=np.arange(4.0) + number)
    lines = renter.user.invoke("collect", "results").output.splitlines()
    assert any("last.npz" in line and "the final weights on both members" in line for line in lines)
    assert any("best.npz" in line and "each member's own version" in line for line in lines)
    assert not any("no final weights" in line for line in lines)


def test_collect_says_that_it_has_not_fetched_the_model_of_an_unfinished_run(renter: Renter) -> None:  # noqa: F811
    renter.rent(GOOGLE, result={})
    (node,) = renter.disks.glob(".gossip/*/*/nodes/*")
    (node / "run/final.weights.h5").unlink()
    (node / "work").mkdir()
    (node / "work/notes.txt").write_text("epoch 1")
    output = renter.user.invoke("collect", "results").output
    assert "notes.txt" in output and "no final weights yet" in output and "gossip deploy stop" in output
    assert "only what the program has saved itself" in " ".join(output.split())


def installed(root: Path, name: str, more_files: dict[str, str]) -> Home:
    home = Home(str(root / name / "lab1"))
    files = {"bin/python": "", "bin/tool": "#!{}/env/bin/python", f"{SITE}/big.py": "", KERNEL: "code"} | more_files
    for path, text in files.items():
        (home.env / path).parent.mkdir(parents=True, exist_ok=True)
        (home.env / path).write_text(text.format(home.path))
    home.stamp.write_text(json.dumps(STAMP))
    return home


@pytest.mark.posix
@pytest.mark.parametrize("is_editable", [False, True])
def test_reused_environment_names_only_its_own_folder(tmp_path: Path, is_editable: bool) -> None:
    first = installed(tmp_path, "a", {f"{SITE}/own.pth": "{}/project/src"} if is_editable else {})
    second = Home(str(tmp_path / "b" / "lab1"))
    reuse_environment(second, STAMP)
    assert (second.env / SITE / "big.py").samefile(first.env / SITE / "big.py")
    for home in first, second:
        assert (home.env / "bin/tool").read_text() == f"#!{home.python}"
        assert not is_editable or (home.env / SITE / "own.pth").read_text() == f"{home.project}/src"
    assert (read_json(second.stamp) == STAMP) != is_editable


@pytest.mark.posix
def test_other_requirements_get_only_the_kernels(tmp_path: Path) -> None:
    installed(tmp_path, "a", {})
    second = Home(str(tmp_path / "b" / "lab1"))
    reuse_environment(second, STAMP | {"requirements": "others"})
    assert not second.env.exists()
    (second.env / SITE / "gossip/kernels").mkdir(parents=True)
    for wheel in "another", "w":
        reuse_kernels(second, wheel)
        assert (second.env / KERNEL).exists() == (wheel == "w")


PROGRAM = """
import sys, time, numpy as np, gossip.arrays
with gossip.arrays.join(np.zeros(4, np.float32), steps=int(sys.argv[1])) as swarm:
    while not swarm.is_over:
        swarm.step(swarm.params + 1)
        swarm.log(loss=0.25)
        time.sleep(0.05)
np.save("weights.npy", swarm.params)
"""


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_runs_follow_each_other_on_a_real_host(tmp_path: Path) -> None:
    """Each step adds 1 to the weights, so they tell which run has made them, and that it began at 0."""
    with laboratory(tmp_path, 1) as lab:
        (host,) = lab.hosts
        (project := tmp_path / "project").mkdir()
        (project / "train.py").write_text(PROGRAM)
        lab.working_folder = project

        def up(steps: int, *options: str) -> str:
            arguments = [*lab.up_args(Path("--name=a"), lab.hostfile(host.ip)), *options]
            return lab.swarm(*arguments, "--", "python", "train.py", str(steps))

        def wait_for_end(name: str) -> float:
            node = host.home / ".gossip" / name / host.ip / "nodes/n0"
            poll(lambda: read_json(node / "program.json").get("outcome") == "finished", "the program has ended")
            return float(np.load(node / "work/weights.npy")[0])

        up(3)
        first = wait_for_end("a")
        assert "installing" not in up(100_000)
        assert np.load(project / "runs/a-1/n0/weights.npy")[0] == first == pytest.approx(3, abs=2)
        poll(lambda: host.last_status("n0").get("loss"), "a loss is logged")
        status = lab.swarm("status")
        assert all(fact in status for fact in ("of 100,000 steps", " left", "mean loss 0.250", "sent in all"))
        up(10, "--fresh")
        assert wait_for_end("a") == pytest.approx(10, abs=2) and (project / "runs/a-2/n0/gossip-run").is_dir()
        output = up(3, "--name=b")
        assert "reusing the environment of a" in output and "installing" not in output
        assert wait_for_end("b") == pytest.approx(3, abs=2)


@pytest.mark.slow
def test_status_shows_the_deployment_of_its_folder(renter: Renter) -> None:  # noqa: F811
    """One member trains, and has heard of a guest; the other has logged nothing, so nothing is known of it."""
    renter.rent(GOOGLE, GOOGLE, result={})
    node = next(renter.disks.glob(".gossip/*/*/nodes/n0"))
    (node / "process.json").write_text(json.dumps(process_record(os.getpid())))
    metrics = {"step": 7, "samples_per_s": 10.0, "worth": 0.75, "swarm_samples": 100, "bytes_sent": 2e6, "run_s": 9.0}
    events = [
        {"event": "status", "phase": "training", "members": 2, "loss": 0.5, "samples_total": 1000, "progress": 0.1},
        {"event": "peer_status", "peer": "abcdabcd", "name": "laptop", "state": "training", "loss": 0.7},
    ]
    lines = (json.dumps({"t": time.time(), "node": "gpu-box"} | event | metrics) for event in events)
    (node / "run/events.jsonl").write_text("\n".join(lines) + "\n")
    environment = {"GOSSIP_DEPLOY_STATE": str(renter.state.path.parent)}
    text = CliRunner().invoke(cli, ["status"], env=environment).output
    rows = [line.split()[1:6] for line in text.splitlines() if "gcp-" in line or "laptop" in line]
    assert rows == [
        ["n0", "gpu-box", "training", "7", "0.500"],
        ["n1", "-", "finished", "-", "-"],
        ["abcdabcd", "laptop", "training", "7", "0.700"],
    ]
    assert all(fact in text for fact in ("about 1 min left", "mean loss 0.600, 4.0 MB sent", "now 1.5 times as fast"))
    (node / "run/run.json").write_text(json.dumps({"spec": json.loads(DESCRIPTION.canonical)}))
    renter.user.invoke("collect", "results")
    saved = CliRunner().invoke(cli, ["status", "results"]).output
    assert all(fact in saved for fact in ("gpu-box", "laptop", "mean loss 0.600, 4.0 MB sent", "was 1.5 times as fast"))
