"""Tests that commands and scripts still print the JSON keys of earlier releases.

Each test runs in a copy of the files that the git commit `release` wrote. test_resuming.py covers the commands that
need running nodes.
"""

import json
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossip.apps.volunteer.status import VolunteerStatus
from gossip.node.observe import read_events
from gossip.swarm.net.findings import OK, Finding
from tests.released.archives import ANY_PORT
from tests.released.comparing import assert_events, assert_keys
from tests.released.readers import gossip, output
from tests.released.settings import released
from tests.released.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files")]

CHECKOUT = Path(__file__).resolve().parents[2]
# The release whose files a command gets, the name of its output in interface/outputs.json, and the command.
COMMANDS = [
    ("57cecc6", "predict", "predict runs/finished pictures/top/0.png"),
    ("57cecc6", "export", "export --onnx runs/finished model.onnx"),
    ("57cecc6", "lr-find", "lr-find short.toml --steps 60"),
    ("8b88276", "plan", "plan endless.toml --measured deployments/lab/measured.json --seconds 0.1"),
    ("57cecc6", "sweep", "sweep short.toml --grid train.momentum=0.5,0.9 --samples 500 --folder sweep"),
    ("8b88276", "data-look", "data look prepared/pictures --sheet sheet.png"),
    ("8b88276", "data-prepare", "data prepare table.csv --out again"),
    ("8b88276", "data-prepare-pictures", "data prepare pictures --size 8 --out again"),
    ("6f590ca9", "data-look-table", "data look other.csv --group home"),
    ("b820ec1", "thanks", "thanks runs/stopped"),
    ("b17fee4", "eval", "eval runs/finished"),
    ("b17fee4", "predict-many", "predict runs/finished other.csv --out classes.csv"),
]


@pytest.mark.parametrize(("release", "name", "command"), COMMANDS, ids=[name for _, name, _ in COMMANDS])
def test_command_keeps_its_json_keys(name: str, command: str) -> None:
    if name == "export":
        pytest.importorskip("onnx")
    assert_keys(name, gossip(*command.split()))


@pytest.mark.parametrize("release", ["57cecc6"])
@pytest.mark.parametrize("script", [name for name in released("outputs") if name.endswith(".py")])
def test_script_keeps_its_json_keys(
    script: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", [script, "runs/simulated", "--json"])
    runpy.run_path(str(CHECKOUT / script))["main"]()
    assert_keys(script, json.loads(capsys.readouterr().out.splitlines()[-1]))


@pytest.mark.parametrize("release", ["57cecc6"])
def test_a_live_run_keeps_its_result_and_events() -> None:
    spec = Path("short.toml")
    spec.write_text(spec.read_text().replace("[model]", '[model]\ninit = "format-1.safetensors"') + 'backup = "backup"')
    assert_keys("train", gossip("train", "short.toml", "--nodes", "1", "--alone-steps", "10", "--run-dir", "new"))
    events = list(read_events(Path("new/nodes/n0/events.jsonl")))
    assert_events(events, "started", "started_from", "prepared", "ready", "settling", "backup_made", "finished")


@pytest.mark.parametrize("release", ["57cecc6"])
def test_a_simulation_keeps_its_result_and_events() -> None:
    """Events of rare faults are checked only if they occur with this seed."""
    args = "simulate short.toml --nodes 5 --preset hostile --step 2s --run-dir new"
    assert_keys("simulate", gossip(*args.split()))
    events = list(read_events(Path("new/events.jsonl")))
    assert_events(events, "training", "status", "pacing", "evaluated", "checkpoint_saved", "leaving")
    assert_events(events, "link_up", "link_down", "member_alive", "member_suspect", "reachability")
    assert_events(events, "exchange_answered", "exchange_mixed", "fragment_given", "donors_compared", "state_received")
    assert_events(events, "mean_planned", "final_model")
    assert_events(events, *released("events").keys() & {event["event"] for event in events})


@pytest.mark.parametrize("release", ["57cecc6"])
def test_detached_node_and_stop_keep_their_json_keys() -> None:
    log = Path("runs/stopped/events.jsonl")
    log.write_text("")
    command = f"-m gossip node --run-dir runs/stopped --listen {ANY_PORT} --detach --json"
    started = json.loads(subprocess.check_output([sys.executable, *command.split()]).splitlines()[-1])
    try:
        wait_until(lambda: list(read_events(log, names=["status"])))
    finally:
        stopped = gossip("stop", "runs/stopped", "--patience", "100", "--kill")
    assert_keys("stop", stopped)
    assert_keys("node --detach", started)


@pytest.mark.parametrize("release", ["57cecc6"])
def test_doctor_command_keeps_its_json_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks of `gossip doctor` are mocked, because their results depend on the machine."""
    checkup = Mock(findings=[Finding("port", OK, "free")])
    monkeypatch.setattr("gossip.swarm.net.network_check.check_network", Mock(return_value=checkup))
    for check in ("check_machine", "check_firewall"):
        monkeypatch.setattr(f"gossip.deploy.doctor.{check}", Mock(return_value=[]))
    assert_keys("doctor", gossip("doctor", "--listen", ANY_PORT))


@pytest.mark.parametrize("release", ["b820ec1"])
def test_volunteer_status_keeps_its_json_keys() -> None:
    assert_keys("volunteer", VolunteerStatus(state="resting").event())


@pytest.mark.parametrize("release", ["8b88276"])
def test_stored_queue_can_be_modified_and_keeps_its_json_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    # Pretend that a scheduler is running, so that no real scheduler starts.
    monkeypatch.setattr("gossip.apps.queue.scheduler.is_running", lambda: True)
    output("queue", "cancel", "4")
    output("queue", "add", "--", "true")
    printed = gossip("queue")
    assert_keys("queue", printed)
    states = {job["id"]: job["state"] for job in printed["jobs"]}
    assert states == {1: "done", 2: "failed", 3: "cancelled", 4: "cancelled", 5: "waiting"}


@pytest.mark.parametrize("release", ["8b88276"])
@pytest.mark.usefixtures("local_ssh")
def test_the_stored_deployment_is_inspected_and_collected() -> None:
    shutil.copytree("runs/stopped", ".gossip/lab/one.invalid/nodes/n0/run")
    assert_keys("deploy-status", gossip("deploy", "status", "--name", "lab"))
    collected = gossip("deploy", "collect", "collected", "--name", "lab")
    assert_keys("deploy-collect", collected)
    assert collected["best"] == "n0"
