"""Tests that no command deletes a rented machine with the only copy of a model, and what `collect` says of models.

The machines are those of the fake clouds. Their disks are folders, in which the tests write what a run would leave.
"""

import json
import shlex
import sys
import time
from pathlib import Path
from typing import Any

import fake_cloud
import pytest
from click.testing import Result
from test_rented import HOSTS, User, user  # noqa: F401

from gossip.deploy.rented import waking
from gossip.deploy.ssh import status_table
from gossip.deploy.ssh.common_model import CommonModel
from gossip.deploy.ssh.deployment import StateFolder
from gossip.deploy.ssh.operations import Operations

GOOGLE, AMAZON, AZURE = (line.replace("count=2", "count=1") for line in HOSTS.splitlines())
each_cloud = pytest.mark.parametrize("line", [GOOGLE, AMAZON, AZURE], ids=["gcp", "aws", "azure"])
FINISHED = {"outcome": "finished", "model_digest": "aa"}
SSH = """#!/bin/bash
for word; do case $word in -O) exit ;; HostName=*) address=${{word#*=}} ;; esac; done
if [ -e {disks}/"${{@: -2:1}}".silent ] || ! ping "$address"; then
    echo 'ssh: connect to host: Connection timed out' >&2; exit 255
fi
HOME={disks} exec sh -c "${{@: -1}}"
"""


class Renter:
    """A user whose program has run on rented machines, with one member on each."""

    def __init__(self, cloud_user: User, folder: Path) -> None:
        self.user = cloud_user
        self.disks = folder / "disks"
        self.state = StateFolder(folder / "state", "project")
        self.options = ["--hosts", str(cloud_user.hosts), "--yes", "--python", sys.executable]
        self.options += ["--ssh-option", "ControlPath=none"]

    def up(self, *options: str) -> Result:
        return self.user.invoke("up", *self.options, *options, "--", "true")

    def rent(self, *lines: str, result: dict[str, Any] = FINISHED) -> None:
        """Rent machines while ssh fails, so that nothing is installed, and then let them answer."""
        self.user.hosts.write_text("\n".join(lines))
        self.up()
        deployment = self.state.load()
        deployment.unreached = []
        self.state.save(deployment)
        for number in range(len(lines)):
            self.end_member(number, result)
        ping = fake_cloud.PROGRAM.format(name="ping", port=self.user.clouds.server_address[1])
        for name, text in ("ping", ping), ("ssh", SSH.format(disks=shlex.quote(str(self.disks)))):
            (self.user.programs / name).write_text(text)
            (self.user.programs / name).chmod(0o755)

    def end_member(self, number: int, result: dict[str, Any], **program: str) -> None:
        node = self.disks / f".gossip/project/{self.state.load().hosts[number].label}/nodes/n{number}"
        (node / "run").mkdir(parents=True, exist_ok=True)
        (node / "run/run.json").write_text(json.dumps({"result": result}))
        (node / "run/final.weights.h5").write_text(f"weights {result.get('model_digest')}")
        (node / "program.json").write_text(json.dumps(program or {"outcome": "finished"}))

    def silence(self, number: int) -> Path:
        (marker := self.disks / f"{self.state.load().hosts[number].target}.silent").touch()
        return marker

    def change_machines(self, **fields: bool) -> None:
        self.user.set_state(machines={name: each | fields for name, each in self.machines().items()}, commands=[])

    def machines(self) -> dict[str, Any]:
        return self.user.state()["machines"]

    def commands(self) -> str:
        return "\n".join(map(" ".join, self.user.state()["commands"]))

    def collected_weights(self, node: str = "n0") -> str:
        self.user.invoke("collect", "results")
        return Path(f"results/{node}/gossip-run/final.weights.h5").read_text()


@pytest.fixture
def renter(user: User, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Renter:  # noqa: F811
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("COLUMNS", "300")
    monkeypatch.setattr(waking, "POLL_EVERY_S", 0.0)
    monkeypatch.setattr(status_table, "WATCH_EVERY_S", 0.0)
    return Renter(user, tmp_path)


@pytest.mark.soak
@each_cloud
def test_collect_wakes_a_machine_at_its_new_address_and_stops_it_again(renter: Renter, line: str) -> None:
    renter.rent(line)
    renter.change_machines(is_off=True)
    assert "USD a month, until gossip deploy down" in renter.user.invoke("status").output
    began_at = time.time()
    assert renter.collected_weights() == "weights aa"
    assert [(machine["is_off"], machine["starts"]) for machine in renter.machines().values()] == [(True, 1)]
    before_start = renter.commands().partition(" start")[0]
    ends = [time.strftime("--time %H%M", time.gmtime(at + 3600)) for at in (began_at, time.time())]
    assert line == AMAZON or any(limit in before_start for limit in ("--max-run-duration=3600s", *ends))
    assert renter.user.invoke("down").exit_code == 0
    assert renter.commands().count(" start") == 1 and renter.machines() == {}


@pytest.mark.slow
def test_watch_saves_the_results_so_that_they_outlive_the_machine(renter: Renter) -> None:
    renter.rent(GOOGLE)
    watched = renter.user.invoke("status", "--watch")
    assert watched.exit_code == 0 and "n0/run/final.weights.h5" in watched.output
    renter.user.set_state(machines={})
    assert renter.collected_weights() == "weights aa"


@pytest.mark.slow
def test_watch_prints_its_json_after_it_has_saved(renter: Renter) -> None:
    renter.rent(GOOGLE)
    renter.change_machines(is_off=True)
    assert json.loads(renter.user.invoke("status", "--watch", "--json").stdout.splitlines()[-1])["name"] == "project"
    assert renter.state.is_saved(renter.state.load().hosts[0].label)


@pytest.mark.soak
def test_watch_notices_that_the_machine_has_stopped_meanwhile(renter: Renter, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user's laptop has slept through the end of the hours."""
    renter.rent(GOOGLE)
    real_status = Operations.status

    def training_for_the_last_time(operations: Operations) -> Any:
        outcome = real_status(operations)
        outcome.nodes()[0].update(pid=1, state="training")
        monkeypatch.setattr(Operations, "status", real_status)
        renter.change_machines(is_off=True)
        return outcome

    monkeypatch.setattr(Operations, "status", training_for_the_last_time)
    watched = renter.user.invoke("status", "--watch")
    assert watched.exit_code == 0 and "n0/run/final.weights.h5" in watched.output


@pytest.mark.soak_except("gcp")
@pytest.mark.slow
@each_cloud
def test_down_deletes_only_the_machines_that_it_has_saved(renter: Renter, line: str) -> None:
    """The firewall and Azure's group must stay too, since the kept machine goes with them."""
    renter.rent(line, line)
    resources, marker = renter.user.state()["resources"], renter.silence(1)
    down = renter.user.invoke("down")
    assert down.exit_code == 1 and "1 of 2 hosts could not be saved" in down.output
    assert [name[-2:] for name in renter.machines()] == ["n1"] and renter.user.state()["resources"] == resources
    marker.unlink()
    assert renter.user.invoke("down").exit_code == 0
    assert (renter.machines(), renter.user.state()["resources"]) == ({}, [])
    assert renter.collected_weights("n1") == "weights aa"


@pytest.mark.slow
def test_down_saves_a_stopped_machine_as_soon_as_it_can_be_started(renter: Renter) -> None:
    renter.rent(AMAZON)
    renter.change_machines(is_off=True)
    renter.user.set_state(refusals=[("start-instances", "(InsufficientInstanceCapacity)")])
    for command in ["collect", "results"], ["down"]:
        refused = renter.user.invoke(*command)
        assert refused.exit_code == 1 and "is sold out" in refused.output and renter.machines()
    renter.user.set_state(refusals=[])
    assert "n0/run/final.weights.h5" in renter.user.invoke("down").output and renter.machines() == {}


@pytest.mark.parametrize("fields", [{"is_starting": True}, {"is_off": True}, {}], ids=["no address", "off", "on"])
def test_only_purge_deletes_a_machine_that_never_answers(renter: Renter, fields: dict[str, bool]) -> None:
    renter.rent(AZURE)
    renter.silence(0)
    renter.change_machines(**fields)
    assert renter.user.invoke("down").exit_code == 1
    assert [machine.get("is_off") for machine in renter.machines().values()] == [fields.get("is_off")]
    renter.user.invoke("down", "--purge")
    assert renter.machines() == {}


def test_up_keeps_a_stopped_machine_that_it_cannot_save_unless_it_gets_purge(renter: Renter) -> None:
    renter.rent(AZURE, result={"outcome": "left"})
    renter.silence(0)
    renter.change_machines(is_off=True)
    assert "add --purge to replace it" in renter.up().output and "vm delete" not in renter.commands()
    renter.up("--purge")
    assert "vm delete" in renter.commands() and "vm create" in renter.commands()


@pytest.mark.soak_except("finished")
@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["left", "finished"])
def test_up_saves_a_stopped_machine_and_replaces_it_unless_the_run_is_over(
    renter: Renter, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    renter.rent(AMAZON, result={"outcome": outcome})
    renter.change_machines(is_off=True)
    monkeypatch.setattr(Operations, "bring_up", lambda operations, only: operations.status())
    renter.up()
    assert list(renter.state.backups.glob("*/nodes/n0/run/final.weights.h5"))
    assert [machine.get("is_off", False) for machine in renter.machines().values()] == [outcome == "finished"]
    assert ("run-instances" in renter.commands()) == (outcome == "left")


@pytest.mark.slow
def test_backup_counts_as_incomplete_once_a_node_is_started(renter: Renter) -> None:
    renter.rent(GOOGLE, result={"outcome": "left"})
    renter.user.invoke("status", "--watch")
    operations = Operations(renter.state)
    (host,) = operations.deployment.hosts
    assert renter.state.is_saved(host.label)
    operations.call = lambda *_, **__: {"nodes": []}
    operations._start_on(host, operations.deployment.nodes, "")
    renter.silence(0)
    assert renter.user.invoke("down").exit_code == 1 and renter.machines()


@pytest.mark.soak_except("finished-own model-program0")
@pytest.mark.slow
@pytest.mark.parametrize("program", [{"outcome": "finished"}, {"outcome": "failed", "reason": "no-common-model"}])
@pytest.mark.parametrize(("outcome", "state"), [("cut off", "cut off"), ("finished", "own model")])
def test_member_without_the_common_model_is_named(
    renter: Renter, program: dict[str, str], outcome: str, state: str
) -> None:
    renter.rent(GOOGLE, GOOGLE)
    renter.end_member(0, {"outcome": outcome, "model_digest": None}, **program)
    status, collected = renter.user.invoke("status").output, renter.user.invoke("collect", "results").output
    assert [state in line for line in status.splitlines() if "gcp-" in line] == [True, False]
    assert all("n0 has ended without the common model" in output for output in (status, collected))
    assert "the common model is in results/n1" in collected and "results/n0" not in collected
    assert "results/n1/gossip-run/final.weights.h5  10 bytes, the final weights" in collected


@pytest.mark.parametrize(
    ("results", "holders", "missed"),
    [
        ([FINISHED | {"model_digest": "bb"}, FINISHED, FINISHED], [1, 2], [0]),
        ([FINISHED | {"model_digest": "bb"}, FINISHED], [], [0, 1]),
        ([{"outcome": "cut off", "model_digest": "bb"}, FINISHED], [1], [0]),
        ([FINISHED | {"outcome": "cut off"}, FINISHED], [0, 1], []),
        ([{"outcome": "left"}, {}, FINISHED], [2], []),
        ([{"outcome": "finished"}] * 2, [], []),
    ],
    ids=["split", "halves", "mean of one", "cut off afterwards", "not at the end", "no digests"],
)
def test_common_model_is_that_of_most_members(results: list[dict], holders: list[int], missed: list[int]) -> None:
    common = CommonModel.of({str(number): result for number, result in enumerate(results)})
    assert (list(map(int, common.holders)), list(map(int, common.missed))) == (holders, missed)
