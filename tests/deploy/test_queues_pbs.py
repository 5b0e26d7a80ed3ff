"""Tests submitting, listing and stopping PBS jobs, against the fake PBS of fake_pbs.py."""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fake_pbs
import msgspec
import pytest
from node_inputs import spec_text

from gossip.deploy.queued_node import QueuedNode
from gossip.deploy.queued_swarm import QueuedSwarm
from gossip.deploy.ssh.remote.jobs import QueueHome, start_jobs, stop_jobs
from gossip.node.observe import read_events
from gossip.platforms.process.batch_systems import run_batch_command
from gossip.platforms.process.errors import MachineError
from harness.live.processes import wait_until

# Replaces the environment's Python with a fake node. It reads its configuration, and on SIGURG takes a moment to save
# and exit. It ignores SIGURG if the file `ignore_leave` exists.
NODE = """#!/bin/sh
exec {python} -S -c '
import os, signal, sys, time
number = os.environ["GOSSIP_NODE"]
def leave(*_):
    signal.signal(signal.SIGURG, signal.SIG_IGN)
    time.sleep(0.2)
    open(number + ".saved", "w").close()
    sys.exit()
open(number + ".config", "w").write(sys.stdin.read())
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGURG, signal.SIG_IGN if os.path.exists("ignore_leave") else leave)
while True:
    signal.pause()
'
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> QueueHome:
    """A deployment's folder on a cluster's login machine, with a fake gossip installed."""
    fake_pbs.install(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    queue = {"system": "pbs", "cpus": 2, "hours": 1.0, "options": {"queue": "flux"}}
    queue_home = QueueHome(str(tmp_path / "home"), queue)
    queue_home.python.parent.mkdir(parents=True)
    queue_home.python.write_text(NODE.format(python=sys.executable))
    queue_home.python.chmod(0o700)
    return queue_home


def request(*nodes: str) -> dict[str, Any]:
    configs = {node: {"port": 7700, "shard": 0, "advertise": ""} for node in nodes}
    return {"nodes": configs, "files": {"spec.toml": ""}, "data_dir": "", "ticket": ""}


def states(answer: dict[str, Any]) -> dict[str, str]:
    return {node["node"]: node["state"] for node in answer["nodes"]}


def calls(home: QueueHome, name: str) -> list[list[str]]:
    lines = (home.path.parent / "bin" / "calls").read_text().splitlines()
    return [call for call in map(json.loads, lines) if call[0] == name]


@pytest.mark.slow
def test_pbs_jobs_are_submitted_once_and_all_stopped(home: QueueHome) -> None:
    """Two jobs run and one is pending. Stopping lets the running ones save, and deletes the pending one."""
    start_jobs(home, request("n0", "n1"))
    (home.path.parent / "bin" / "full").touch()  # from now on, the fake PBS leaves new jobs pending
    answer = start_jobs(home, request("n0", "n1", "n2"))
    assert states(answer) == {"n0": "starting", "n1": "starting", "n2": "queued"}
    assert answer["nodes"][2]["why"] == "Not Running: No available resources on nodes"
    assert len(calls(home, "qsub")) == 3
    # "goodbye_s" is the time that the nodes get to save and exit before they are killed.
    assert stop_jobs(home, {"goodbye_s": 20.0, "purge": False}) == {"stopped": ["n0", "n1"], "killed": []}
    assert sorted(path.name for path in home.path.glob("*.saved")) == ["0.saved", "1.saved"]
    assert stop_jobs(home, {"goodbye_s": 20.0, "purge": True}) == {"stopped": [], "killed": []}
    assert run_batch_command("pbs", ["qselect"]).split() == [] and not home.path.exists()


@pytest.mark.slow
def test_real_node_saves_when_its_job_is_stopped(home: QueueHome) -> None:
    """The signal must not end the job's shell, or PBS would kill the node before it has saved."""
    home.python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    start_request = request("n0")
    start_request["files"]["spec.toml"] = spec_text(node_checkpoint_every_s=3600)
    start_jobs(home, start_request)
    log = home.nodes / "n0" / "run" / "events.jsonl"

    def has_made_a_step() -> bool:
        """Return whether the node has trained. Its first status event has step 0, when there is nothing to save."""
        return log.exists() and any(event["step"] > 0 for event in read_events(log, names=("status",)))

    wait_until(has_made_a_step, 120.0, "it trains")
    assert stop_jobs(home, {"goodbye_s": 60.0, "purge": False}) == {"stopped": ["n0"], "killed": []}
    finish_events = [event for event in read_events(log) if event["event"] == "finished"]
    assert [event["outcome"] for event in finish_events] == ["left"]
    assert list((home.nodes / "n0" / "run" / "checkpoints").iterdir())


@pytest.mark.slow
def test_node_that_does_not_leave_is_killed(home: QueueHome) -> None:
    home.path.joinpath("ignore_leave").touch()
    start_jobs(home, request("n0"))
    assert stop_jobs(home, {"goodbye_s": 0.2, "purge": False}) == {"stopped": ["n0"], "killed": ["n0"]}
    assert home.jobs() == {}


def test_unknown_pbs_queue_is_explained(home: QueueHome) -> None:
    """Nothing is submitted, and the error says what to write into the hostfile."""
    home.queue["options"]["queue"] = "nowhere"
    with pytest.raises(MachineError, match=r"Unknown queue .*say which with queue="):
        start_jobs(home, request("n0"))
    assert home.jobs() == {}


@pytest.fixture
def job(home: QueueHome) -> Iterator[QueuedNode]:
    """A QueuedNode whose job is about to reach its time limit."""
    start_jobs(home, request("n0", "n1"))
    config = json.loads(home.swarm_file.read_text())
    config["queue"]["hours"] = 0.0001
    previous_handlers = {
        number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGALRM)
    }
    yield QueuedNode(msgspec.convert(config, QueuedSwarm, strict=False), 1)
    for number, handler in previous_handlers.items():
        signal.signal(number, handler)
    stop_jobs(home, {"goodbye_s": 20.0, "purge": True})


@pytest.mark.slow
def test_pbs_job_stops_before_its_limit_and_resubmits_itself(
    home: QueueHome, job: QueuedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PBS sends no warning before the time limit, and does not let users requeue a running job."""
    with pytest.raises(SystemExit), job._leave_before_time_limit():
        time.sleep(20.0)
    monkeypatch.chdir(home.path)
    (home.path.parent / "bin" / "full").touch()  # the fake PBS leaves the resubmitted job pending
    job._requeue()
    assert job._is_out_of_time and len(calls(home, "qsub")) == 3
    resubmitted = json.loads((home.path.parent / "bin" / "3.job").read_text())
    assert (
        dict(resubmitted["options"])["-v"] == "GOSSIP_NODE=1"
        and dict(resubmitted["options"])["-o"] == "nodes/n1/job.log"
    )
