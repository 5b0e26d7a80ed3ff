"""Tests the state of a deployment that is stored on the user's machine."""

import errno
import json
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from gossip.builtin.spec import load
from gossip.commands.deploy import deploy
from gossip.deploy.ssh.collecting import has_restarted
from gossip.deploy.ssh.deployment import Deployment, Options, StateFolder
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.deploy.ssh.remote.folders import Home
from gossip.errors import SpecError
from gossip.platforms.files import is_private
from gossip.swarm.identity.owner import load_owner_key

DOCS = Path(__file__).parents[2] / "docs"
EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")


def test_deployment_creates_a_private_owner_key(tmp_path: Path) -> None:
    """The key is created once, only the user can read it, and the hosts get only its public half."""
    state = StateFolder(tmp_path, "lab")
    with state.exclusive_lock():
        experiment = state.with_owner_key(EXPERIMENT)
        assert state.with_owner_key(EXPERIMENT) == experiment
        state.write_experiment_files(experiment)
    assert is_private(state.owner_key)
    assert load(state.spec).owner == load_owner_key(state.owner_key).public
    assert load(state.spec).hash == experiment.hash
    secret = state.owner_key.read_text().split()[-1]
    assert not [name for name, text in state.experiment_files().items() if secret in text]


def test_experiment_that_names_its_owner_keeps_that_owner(tmp_path: Path) -> None:
    """The owner's private key may be stored elsewhere, so no new key is created."""
    state = StateFolder(tmp_path, "lab")
    assert state.with_owner_key(EXPERIMENT.owned_by("5a" * 32)).owner == "5a" * 32
    assert not state.owner_key.exists()


def test_locking_succeeds_on_a_file_system_without_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS without a lock server must not block commands, either locally or on a host."""
    fcntl = pytest.importorskip("fcntl", reason="needs POSIX")

    def flock(file: Any, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    with StateFolder(tmp_path, "lab").exclusive_lock(), Home(str(tmp_path / "host")).exclusive_lock():
        pass


def test_experiment_with_initial_model_is_refused(tmp_path: Path) -> None:
    """Only the file's path would reach the hosts, so the first node could not start."""
    model = msgspec.structs.replace(EXPERIMENT.model, init="trained.safetensors", init_sha256="0" * 64)
    with pytest.raises(SpecError, match="is not sent to hosts; begin the swarm here"):
        StateFolder(tmp_path, "lab").write_experiment_files(msgspec.structs.replace(EXPERIMENT, model=model))


def test_commands_explain_an_unknown_deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The errors list the existing deployments and say what to do. The commands create no files."""
    monkeypatch.setenv("GOSSIP_DEPLOY_STATE", str(tmp_path))
    for command in (["down"], ["add", "lab5"], ["status"], ["measure"]):
        for name, expected in (([], "no deployment in"), (["--name", "lba"], "no deployment lba in")):
            result = CliRunner().invoke(deploy, [*command, *name])
            assert result.exit_code == 1 and expected in result.output and "begin" in result.output, result.output
    assert not list(tmp_path.iterdir())

    for name in ("lab", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "state.json").touch()
    assert "known here: lab, other" in CliRunner().invoke(deploy, ["down", "--name", "lba"]).output
    assert "lab, other; say which with --name" in CliRunner().invoke(deploy, ["down"]).output


@pytest.mark.parametrize(("page", "block"), [("deploy", 1), ("reference/clusters", 1), ("reference/clusters", 2)])
def test_hostfiles_in_the_manual_are_valid(page: str, block: int, tmp_path: Path) -> None:
    """Users copy these examples verbatim. `block` selects one of the page's text code blocks, counting from 1."""
    text = (DOCS / f"{page}.md").read_text(encoding="utf-8").split("```text\n")[block].partition("```")[0]
    state = StateFolder(tmp_path, "lab")
    hosts = parse_hostfile(text, page)
    state.path.mkdir()
    assert state.build_plan(state.with_owner_key(EXPERIMENT), Options(), hosts).hosts == hosts


def test_unreached_host_can_be_removed_from_the_plan(tmp_path: Path) -> None:
    """Once a mistyped host name is corrected, its node and shard go to the right machine."""
    deployment = Deployment(name="lab", spec_hash="", options=Options(), hosts=[], nodes=[])
    for host in parse_hostfile("lab1\nlbb2\nlab3 slots=2", "hosts"):
        deployment.plan(host, shards=4)
    deployment.mark_reached(["lab1", "lab3"])
    state = StateFolder(tmp_path, "lab")
    state.save(deployment)
    deployment = state.load()
    assert deployment.unreached == ["lbb2"]

    deployment.forget_unreached(except_for=["lbb2"])  # it is still in the hostfile
    assert len(deployment.hosts) == 3
    deployment.forget_unreached(except_for=["lab1", "lab2", "lab3"])
    for host in parse_hostfile("lab1\nlab2\nlab3 slots=2", "hosts"):
        deployment.plan(host, shards=4)
    placement = {node.name: (node.host, node.slot, node.shard) for node in deployment.nodes}
    assert placement == {"n0": ("lab1", 0, 0), "n1": ("lab2", 0, 1), "n2": ("lab3", 0, 2), "n3": ("lab3", 1, 3)}
    assert deployment.unreached == ["lab2"]


def test_slots_of_a_host_that_never_answered_may_be_corrected() -> None:
    """No nodes run on such a host, so its slots may be reduced. A host that has answered must keep its nodes."""
    deployment = Deployment(name="lab", spec_hash="", options=Options(), hosts=[], nodes=[])
    for host in parse_hostfile("lab1 slots=2\nlab2 slots=2", "hosts"):
        deployment.plan(host, shards=4)
    deployment.mark_reached(["lab1"])
    reduced_hosts = parse_hostfile("lab1\nlab2", "hosts")
    deployment.plan(reduced_hosts[1], shards=4)
    assert [node.host for node in deployment.nodes] == ["lab1", "lab1", "lab2"]
    with pytest.raises(SpecError, match="2 nodes are deployed there"):
        deployment.plan(reduced_hosts[0], shards=4)


def test_restart_after_saving_the_model_is_detected(tmp_path: Path) -> None:
    """If a node restarts, the model that it saved earlier is outdated, and `gossip deploy collect` must know that."""
    for names, expected in ((["started", "finished"], False), (["started", "finished", "started"], True), ([], False)):
        lines = (json.dumps({"t": 1.0, "node": "n0", "event": name}) + "\n" for name in names)
        (tmp_path / "events.jsonl").write_text("".join(lines), encoding="utf-8")
        assert has_restarted(tmp_path) is expected


def test_is_going_down_is_true_during_every_down_command(tmp_path: Path) -> None:
    """Checking for a running `gossip deploy down` must not keep its lock, or a later `down` could not take it."""
    up = StateFolder(tmp_path, "lab")
    down = StateFolder(tmp_path, "lab")
    up.path.mkdir()
    for _ in range(2):
        assert not up.is_going_down()
        with down.going_down():
            assert up.is_going_down()
