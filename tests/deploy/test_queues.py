"""Tests batch queue support without a cluster: job scripts, parsing of queue output, and peer discovery."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from gossip.cli import cli
from gossip.deploy.queued_swarm import JobPlace, QueuedSwarm, is_first, way_in
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.deploy.ssh.remote import PARTS
from gossip.deploy.ssh.remote.job_script import END, job_script
from gossip.deploy.ssh.rental import Queue
from gossip.errors import SpecError
from gossip.live.node_folder import first_swarm_file
from gossip.net.tickets import mint, swarm_id
from gossip.process import batch_systems
from gossip.process.batch_systems import BatchJob, batch_error, pbs_jobs_in
from gossip.runs.swarmfile import write_swarm_file
from gossip.spec import load

EXPERIMENT = load("mnist-mlp")
SHELLCHECK = Path(sys.executable).with_name("shellcheck")


def swarm_at(folder: Path, line: str = "slurm:login count=3", **changes: Any) -> QueuedSwarm:
    (host,) = parse_hostfile(line, "hosts")
    assert host.queue is not None
    nodes = {number: JobPlace(port=7700 + number, shard=number) for number in range(host.slots)}
    fields: dict[str, Any] = {"name": "gossip-1a2b3c4d", "queue": host.queue, "python": "python3", "secret": "5a" * 32}
    return QueuedSwarm(**fields | {"nodes": nodes, "folder": str(folder), "files": {}} | changes)


def script_of(line: str, numbers: list[int]) -> str:
    return job_script(swarm_at(Path("runs"), line).told(), numbers, "runs/n%a.log")


def test_the_script_for_slurm() -> None:
    """The script also asks for requeueing, and for a signal before the time limit."""
    line = "slurm:login count=9 partition=cpu cpus=4 hours=1.5 mem=8G account=nets qos=low constraint=avx2&ib"
    options = [part.split()[1] for part in script_of(line, [0, 1, 2, 7]).splitlines() if part.startswith("#SBATCH")]
    assert options == [
        "--job-name=gossip-1a2b3c4d",
        "--array=0-2,7",
        "--output=runs/n%a.log",
        "--ntasks=1",
        "--cpus-per-task=4",
        "--time=90",
        "--partition=cpu",
        "--mem=8G",
        "--account=nets",
        "--qos=low",
        "--constraint=avx2&ib",
        "--requeue",
        "--signal=B:USR1@120",
    ]


def test_the_script_for_pbs() -> None:
    """It uses the old form of -l, which Torque and PBS Professional both read."""
    text = script_of("pbs:login count=2 queue=flux ppn=4 hours=4 mem=8G account=nets", [1])
    options = [part.removeprefix("#PBS ") for part in text.splitlines() if part.startswith("#PBS")]
    assert options == [
        "-N gossip-1a2b3c4d",
        "-S /bin/bash",
        "-l nodes=1:ppn=4",
        "-r y",
        "-j oe",
        "-l walltime=04:00:00",
        "-l mem=8gb",
        "-q flux",
        "-A nets",
        "-o runs/n1.log",
        "-v GOSSIP_NODE=1",
    ]


@pytest.mark.parametrize("line", ["slurm:login count=3 hours=1", "pbs:login hours=1"])
def test_what_a_script_hands_over_is_never_a_command(line: str, tmp_path: Path) -> None:
    """Text full of shell metacharacters arrives unchanged, and shellcheck accepts the script."""
    evil = f"$(touch {tmp_path}/x) `touch {tmp_path}/x` \\ ' \" \n{END}\ntouch {tmp_path}/x\n"
    echo = tmp_path / "python3"
    echo.write_text("#!/bin/sh\nexec cat\n")
    echo.chmod(0o700)
    swarm = swarm_at(tmp_path, line, files={"spec.toml": evil}, python=str(echo))
    text = job_script(swarm.told(), [0], "out")
    said = subprocess.run(["bash"], input=text, capture_output=True, text=True, check=True, cwd=tmp_path).stdout
    assert msgspec.json.decode(said, type=QueuedSwarm) == swarm
    assert not (tmp_path / "x").exists()
    found = subprocess.run([SHELLCHECK, "-"], input=text, capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stdout


TORQUE = """\
Job Id: 548.moab
    Job_Name = gossip-1a2b3c4d
    job_state = R
    exec_host = n003/0-1
    Resource_List.walltime = 01:30:00
    Variable_List = PBS_O_QUEUE=batch,PBS_O_HOME=/users/ada,PBS_O_LOGNAME=ada,
\tPBS_O_PATH=/usr/bin:/bin,GOSSIP_NO
\tDE=12,PBS_O_HOST=moab
    start_time = Thu Feb 22 14:27:48 2018

Job Id: 549.moab
    Job_Name = gossip-1a2b3c4d
    job_state = Q
    Variable_List = GOSSIP_NODE=3
    comment = Not Running: Not enough of the right type of nodes are available

Job Id: 550.moab
    Job_Name = gossip-1a2b3c4d
    job_state = C
    Variable_List = GOSSIP_NODE=4

Job Id: 551.moab
    Job_Name = thesis
    job_state = R
"""
PROFESSIONAL = """\
Job Id: 77[].pbs
    Job_Name = gossip-1a2b3c4d
    job_state = B

Job Id: 77[5].pbs
    Job_Name = gossip-1a2b3c4d
    job_state = R
    exec_host = node5/0*4
    stime = Thu Feb  2 04:05:06 2023
"""


def test_what_qstat_prints() -> None:
    """Covers both kinds of PBS, wrapped values, unrelated jobs, completed jobs, and an array's parent entry."""
    running, waiting = pbs_jobs_in(TORQUE, "gossip-1a2b3c4d")
    assert running == BatchJob("548.moab", 12, False, "", "2018-02-22T14:27:48", "n003", 5400)
    assert waiting == BatchJob("549.moab", 3, True, "Not Running: Not enough of the right type of nodes are available")
    (task,) = pbs_jobs_in(PROFESSIONAL, "gossip-1a2b3c4d")
    assert (task.number, task.host, task.began) == (5, "node5", "2023-02-02T04:05:06")


REFUSED = "sbatch: error: Batch job submission failed: "


@pytest.mark.parametrize(
    ("system", "text", "code", "expected"),
    [
        ("slurm", f"sbatch: error: invalid partition specified: gpu\n{REFUSED}Invalid partition name specified",
         "no partition", "invalid partition specified: gpu; `sinfo -s` there lists them: say which with partition="),
        ("slurm", f"{REFUSED}Invalid account or account/partition combination specified",
         "no account", "lists yours: say which with account="),
        ("slurm", f"{REFUSED}Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)",
         "over the limit", "lower count=, cpus= or hours="),
        ("slurm", f"{REFUSED}Requested time limit is invalid (missing or exceeds some limit)",
         "over the limit", "how long a job may take: lower hours="),
        ("pbs", "qsub: Unknown queue MSG=cannot locate queue", "no partition", "say which with queue="),
        ("pbs", "qsub: Job exceeds queue resource limits MSG=cannot satisfy queue max walltime requirement",
         "over the limit", "lower count="),
        ("pbs", "qsub: Job violates queue and/or server resource limits", "over the limit", "lower count="),
        ("pbs", "", "queue", "it gave no reason"),
    ],
)  # fmt: skip
def test_what_a_queue_refuses_is_one_sentence_with_what_to_do(system: str, text: str, code: str, said: str) -> None:
    """The inputs are real error messages of Slurm and PBS."""
    error = batch_error(system, "qsub", text)
    assert error.code == code and said in str(error) and "\n" not in str(error)


def test_a_host_without_the_command() -> None:
    """This happens if the host after "slurm:" is not a login node."""
    with pytest.raises(
        batch_systems.MachineError, match=r"^no sbatch-x there; name the login node of a cluster with Slurm"
    ):
        batch_systems.ask("slurm", ["sbatch-x"])


@pytest.mark.parametrize("word", ["cpu=4", "slots=2", "spot", "type=c7a.xlarge"])
def test_a_wrong_word_about_a_queue(word: str) -> None:
    with pytest.raises(SpecError) as raised:
        parse_hostfile(f"slurm:login count=4 {word}", "hosts")
    assert str(raised.value).startswith(f"hosts:1: {word!r}: a line with slurm: takes count= hours= partition= cpus=")


def test_two_queues_need_somebody_who_begins(tmp_path: Path) -> None:
    """Otherwise each cluster would found a swarm of its own."""
    state = StateFolder(tmp_path, "two")
    queues_only = "slurm:a count=2\npbs:b count=2"
    with state.alone():
        with pytest.raises(SpecError, match="add an ordinary host to start the swarm"):
            state.plan(EXPERIMENT, Options(), parse_hostfile(queues_only, "hosts"))
        state.plan(EXPERIMENT, Options(), parse_hostfile(f"lab1\n{queues_only}", "hosts"))
        deployment = state.load()
    assert (len(deployment.nodes), deployment.is_one_cluster, deployment.tickets_valid) == (5, False, "30 days")


def running(*began: str) -> dict[int, BatchJob]:
    return {
        number: BatchJob(f"1_{number}", number, not text, "", text, f"c{number}") for number, text in enumerate(began)
    }


def test_one_job_begins_the_swarm(tmp_path: Path) -> None:
    """Pending jobs never do. If the queue does not answer, the lowest node number does."""
    swarm = swarm_at(tmp_path)
    for jobs, first in ((running("10:02", "10:01", "10:01"), 1), (running("", "", "10:05"), 2), ({}, 0)):
        assert [
            number for number in swarm.nodes if is_first(swarm, number, jobs) and (not jobs or jobs[number].began)
        ] == [first]


def test_without_a_shared_folder_the_queue_says_where_the_others_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every job can derive the others' keys, so it can create a ticket itself."""
    monkeypatch.setattr("gossip.deploy.queued_swarm.address_of", lambda system, host: f"{host}.cluster")
    swarm = swarm_at(tmp_path)
    assert way_in(swarm, 0, running("10:01")) is None
    ticket = way_in(swarm, 2, running("10:02", "10:01", "10:03"))
    assert ticket is not None and ticket.swarm_id == swarm_id(swarm.swarm_key)
    assert ticket.seeds == (("c1.cluster:7701", swarm.keys(1).public), ("c0.cluster:7700", swarm.keys(0).public))


def test_a_swarm_that_began_elsewhere(tmp_path: Path) -> None:
    """The first job uses the external ticket. Later jobs find the swarm's key in the first job's folder."""
    key = b"k" * 32
    outside = mint(key, [("203.0.113.5:7700", b"o" * 32)], now=0)
    swarm = swarm_at(tmp_path, ticket=outside.text())
    assert way_in(swarm, 0, {}) == outside
    swarm.run(1).mkdir(parents=True)
    file = first_swarm_file(EXPERIMENT, key, swarm.keys(1), ())
    write_swarm_file(swarm.run(1), msgspec.structs.replace(file, address="10.0.0.1:9000"))
    ticket = way_in(swarm, 0, {})
    assert ticket is not None and ticket.swarm_id == outside.swarm_id and ticket.ticket_id != outside.ticket_id
    assert ticket.seeds == outside.seeds


def test_the_parts_of_the_program_share_their_names() -> None:
    """The parts are sent as one source text, in which a later definition would shadow an earlier one."""
    names: Counter[str] = Counter()
    for part in PARTS:
        for node in ast.parse(part.read_text()).body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                names[node.name] += 1
            elif isinstance(node, ast.Assign):
                names.update(target.id for target in node.targets if isinstance(target, ast.Name))
    assert [name for name, count in names.items() if count > 1] == []


def test_what_a_job_is_told_is_plain_data(tmp_path: Path) -> None:
    """The login node writes it as JSON, and the job reads it back."""
    swarm = swarm_at(tmp_path)
    assert msgspec.json.decode(json.dumps(swarm.told()), type=QueuedSwarm) == swarm
    assert isinstance(swarm.queue, Queue)


@pytest.mark.parametrize("system", ["slurm", "pbs"])
def test_a_script_to_submit_by_hand(system: str) -> None:
    """The script holds the experiment, keys and ports. The owner's key is derived from its secret."""
    words = ["deploy", "script", system, "mnist-mlp", "count=3", "hours=2", "python=~/my env/bin/python"]
    refused = CliRunner().invoke(cli, words)
    assert refused.exit_code != 0  # hostfile values cannot contain spaces
    result = CliRunner().invoke(cli, [*words[:-1], "python=~/env/bin/python"])
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    swarm = msgspec.json.decode(lines[-2], type=QueuedSwarm)
    assert "exec ~/env/bin/python -P -m gossip.deploy.queued_node <<'END-OF-SWARM'" in lines
    assert len({place.port for place in swarm.nodes.values()}) == 3
    assert f'owner = "{swarm.owner_key.public}"' in swarm.files["spec.toml"]
    assert ("#SBATCH --array=0-2" in lines) == (system == "slurm")
    assert any("qsub -J 0-2 FILE" in line for line in lines) == (system == "pbs")
    by_mistake = subprocess.run(["bash"], input=result.stdout, capture_output=True, text=True, check=False)
    submit = {"slurm": "sbatch FILE", "pbs": "qsub -J 0-2 FILE"}[system]
    assert by_mistake.returncode == 1 and f"submit it with {submit}" in by_mistake.stderr
    found = subprocess.run([SHELLCHECK, "-"], input=result.stdout, capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stdout
