"""Tests batch queue support without a cluster: job scripts, parsing of queue output, and peer discovery.

Each job runs one node.
"""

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

from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.deploy.queued_swarm import JobPlace, QueuedSwarm, is_oldest_job, ticket_for_job
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.deploy.ssh.remote import PARTS
from gossip.deploy.ssh.remote.job_script import HEREDOC_END, job_script
from gossip.deploy.ssh.rental import Queue
from gossip.errors import SpecError
from gossip.node.previous_run import first_swarm_file
from gossip.node.swarmfile import write_swarm_file
from gossip.platforms.process import batch_systems
from gossip.platforms.process.batch_systems import BatchJob, batch_error, parse_pbs_jobs
from gossip.swarm.net.tickets import mint, swarm_id

EXPERIMENT = load("mnist-mlp")
SHELLCHECK = Path(sys.executable).with_name("shellcheck")


def make_swarm(folder: Path, line: str = "slurm:login count=3", **changes: Any) -> QueuedSwarm:
    (host,) = parse_hostfile(line, "hosts")
    assert host.queue is not None
    nodes = {number: JobPlace(port=7700 + number, shard=number) for number in range(host.slots)}
    fields: dict[str, Any] = {"name": "gossip-1a2b3c4d", "queue": host.queue, "python": "python3", "secret": "5a" * 32}
    return QueuedSwarm(**fields | {"nodes": nodes, "folder": str(folder), "files": {}} | changes)


def make_script(line: str, numbers: list[int]) -> str:
    return job_script(make_swarm(Path("runs"), line).to_job_config(), numbers, "runs/n%a.log")


def test_slurm_script_has_the_hostfile_options() -> None:
    """The script also asks for requeueing, and for a signal before the time limit."""
    line = "slurm:login count=9 partition=cpu cpus=4 hours=1.5 mem=8G account=nets qos=low constraint=avx2&ib"
    options = [part.split()[1] for part in make_script(line, [0, 1, 2, 7]).splitlines() if part.startswith("#SBATCH")]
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


def test_pbs_script_has_the_hostfile_options() -> None:
    """The script uses the old "-l nodes=" syntax, which both Torque and PBS Professional accept."""
    text = make_script("pbs:login count=2 queue=flux ppn=4 hours=4 mem=8G account=nets", [1])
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


@pytest.mark.parametrize(
    ("line", "version", "expected"),
    [
        ("slurm:login gpus=2", "", ["#SBATCH --gres=gpu:2"]),
        ("slurm:login gpus=a100_1g.5gb:1", "", ["#SBATCH --gres=gpu:a100_1g.5gb:1"]),
        ("pbs:login gpus=2 cpus=4 mem=8G", "pbs_version = 23.06.06", ["#PBS -l select=1:ncpus=4:ngpus=2:mem=8gb"]),
        ("pbs:login gpus=2 cpus=4 mem=8G", "Version: 6.1.2", ["#PBS -l nodes=1:ppn=4:gpus=2", "#PBS -l mem=8gb"]),
    ],
)
def test_gpus_are_requested_in_each_systems_syntax(
    line: str, version: str, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PBS Professional refuses gpus= in "nodes=", and mem= beside "select="."""
    (tmp_path / "qstat").write_text(f"#!/bin/sh\necho '{version}' >&2\n")
    (tmp_path / "qstat").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    requests = [part for part in make_script(line, [0]).splitlines() if part.startswith(("#SBATCH --g", "#PBS -l"))]
    assert requests == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("slurm:login gpus=a100", "like gpus=a100:1"),
        ("slurm:login gpus=0", "from 1 to 64"),
        ("pbs:login gpus=a100:2", "write gpus=2, and choose the type with queue="),
    ],
)
def test_invalid_gpus_are_explained(line: str, expected: str) -> None:
    with pytest.raises(SpecError, match=expected):
        parse_hostfile(line, "hosts")


@pytest.mark.parametrize("line", ["slurm:login count=3 hours=1", "pbs:login hours=1"])
def test_job_script_does_not_execute_its_payload(line: str, tmp_path: Path) -> None:
    """Text full of shell metacharacters arrives unchanged, and shellcheck accepts the script."""
    evil = f"$(touch {tmp_path}/x) `touch {tmp_path}/x` \\ ' \" \n{HEREDOC_END}\ntouch {tmp_path}/x\n"
    echo = tmp_path / "python3"
    echo.write_text("#!/bin/sh\nexec cat\n")
    echo.chmod(0o700)
    swarm = make_swarm(tmp_path, line, files={"spec.toml": evil}, python=str(echo))
    text = job_script(swarm.to_job_config(), [0], "out")
    output = subprocess.run(["bash"], input=text, capture_output=True, text=True, check=True, cwd=tmp_path).stdout
    assert msgspec.json.decode(output, type=QueuedSwarm) == swarm
    assert not (tmp_path / "x").exists()
    shellcheck = subprocess.run([SHELLCHECK, "-"], input=text, capture_output=True, text=True, check=False)
    assert shellcheck.returncode == 0, shellcheck.stdout


# TORQUE and PROFESSIONAL are the output of `qstat -f` from Torque and from PBS Professional.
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


def test_parse_qstat_output() -> None:
    """Covers both kinds of PBS, wrapped values, unrelated jobs, completed jobs, and an array's parent entry."""
    running_job, waiting_job = parse_pbs_jobs(TORQUE, "gossip-1a2b3c4d")
    assert running_job == BatchJob(
        "548.moab", number=12, is_waiting=False, reason="", began="2018-02-22T14:27:48", host="n003", limit_s=5400
    )
    assert waiting_job == BatchJob(
        "549.moab", number=3, is_waiting=True, reason="Not Running: Not enough of the right type of nodes are available"
    )
    (task,) = parse_pbs_jobs(PROFESSIONAL, "gossip-1a2b3c4d")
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
def test_batch_error_gives_one_line_of_advice(system: str, text: str, code: str, expected: str) -> None:
    """The inputs are real error messages of Slurm and PBS."""
    error = batch_error(system, "qsub", text)
    assert error.code == code and expected in str(error) and "\n" not in str(error)


def test_missing_batch_command_is_explained() -> None:
    """This happens if the host after "slurm:" is not a cluster's login machine."""
    with pytest.raises(
        batch_systems.MachineError, match=r"^no sbatch-x there; name the login node of a cluster with Slurm"
    ):
        batch_systems.run_batch_command("slurm", ["sbatch-x"])


@pytest.mark.parametrize("word", ["cpu=4", "slots=2", "spot", "type=c7a.xlarge"])
def test_unknown_queue_option_is_refused(word: str) -> None:
    with pytest.raises(SpecError) as raised:
        parse_hostfile(f"slurm:login count=4 {word}", "hosts")
    assert str(raised.value).startswith(f"hosts:1: {word!r}: a line with slurm: takes count= hours= partition= cpus=")


def test_two_clusters_need_an_ordinary_host(tmp_path: Path) -> None:
    """Jobs in different clusters cannot find each other, so each cluster would start a separate swarm."""
    state = StateFolder(tmp_path, "two")
    queues_only = "slurm:a count=2\npbs:b count=2"
    with state.exclusive_lock():
        with pytest.raises(SpecError, match="add an ordinary host to start the swarm"):
            state.plan(EXPERIMENT, Options(), parse_hostfile(queues_only, "hosts"))
        state.plan(EXPERIMENT, Options(), parse_hostfile(f"lab1\n{queues_only}", "hosts"))
        deployment = state.load()
    assert (len(deployment.nodes), deployment.is_one_cluster, deployment.ticket_lifetime) == (5, False, "30 days")


def jobs_started_at(*start_times: str) -> dict[int, BatchJob]:
    """Return one job for each start time, by node number. An empty start time gives a pending job."""
    return {
        # The fields are id, number, is_waiting, reason, began and host.
        number: BatchJob(f"1_{number}", number, not start_time, "", start_time, f"c{number}")
        for number, start_time in enumerate(start_times)
    }


def test_oldest_running_job_creates_the_swarm(tmp_path: Path) -> None:
    """A pending job is never chosen. If the queue lists no jobs, the lowest node number is chosen."""
    swarm = make_swarm(tmp_path)
    for jobs, first in (
        (jobs_started_at("10:02", "10:01", "10:01"), 1),
        (jobs_started_at("", "", "10:05"), 2),
        ({}, 0),
    ):
        assert [
            number for number in swarm.nodes if is_oldest_job(swarm, number, jobs) and (not jobs or jobs[number].began)
        ] == [first]


def test_ticket_uses_queue_addresses_without_a_shared_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every job can derive the others' keys, so it can create a ticket itself."""
    monkeypatch.setattr("gossip.deploy.queued_swarm.compute_node_address", lambda system, host: f"{host}.cluster")
    swarm = make_swarm(tmp_path)
    assert ticket_for_job(swarm, 0, jobs_started_at("10:01")) is None
    ticket = ticket_for_job(swarm, 2, jobs_started_at("10:02", "10:01", "10:03"))
    assert ticket is not None and ticket.swarm_id == swarm_id(swarm.swarm_key)
    assert ticket.seeds == (("c1.cluster:7701", swarm.keys(1).public), ("c0.cluster:7700", swarm.keys(0).public))


def test_jobs_join_an_external_swarm(tmp_path: Path) -> None:
    """The first job uses the external ticket. Later jobs find the swarm's key in the first job's folder."""
    key = b"k" * 32
    external_ticket = mint(key, [("203.0.113.5:7700", b"o" * 32)], now=0)
    swarm = make_swarm(tmp_path, ticket=external_ticket.text())
    assert ticket_for_job(swarm, 0, {}) == external_ticket
    swarm.run_folder(1).mkdir(parents=True)
    file = first_swarm_file(EXPERIMENT.description, key, swarm.keys(1), ())
    write_swarm_file(swarm.run_folder(1), msgspec.structs.replace(file, address="10.0.0.1:9000"))
    ticket = ticket_for_job(swarm, 0, {})
    assert (
        ticket is not None
        and ticket.swarm_id == external_ticket.swarm_id
        and ticket.ticket_id != external_ticket.ticket_id
    )
    assert ticket.seeds == external_ticket.seeds


def test_remote_program_parts_define_distinct_names() -> None:
    """The parts are sent as one source text, in which a later definition would shadow an earlier one."""
    names: Counter[str] = Counter()
    for part in PARTS:
        for node in ast.parse(part.read_text()).body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                names[node.name] += 1
            elif isinstance(node, ast.Assign):
                names.update(target.id for target in node.targets if isinstance(target, ast.Name))
    assert [name for name, count in names.items() if count > 1] == []


def test_code_for_a_hosts_own_python_has_only_the_syntax_of_the_oldest() -> None:
    package = PARTS[0].parents[1]
    others = ("deploy/rented/watchdog.py", "platforms/endings.py", "platforms/file_view.py")
    for path in (*PARTS, *(package / name for name in others), *(package / "commands/programs/startup").glob("*.py")):
        ast.parse(path.read_text(encoding="utf-8"), path, feature_version=(3, 11))


def test_job_config_round_trips_through_json(tmp_path: Path) -> None:
    """The cluster's login machine writes the configuration as JSON, and the job reads it back."""
    swarm = make_swarm(tmp_path)
    assert msgspec.json.decode(json.dumps(swarm.to_job_config()), type=QueuedSwarm) == swarm
    assert isinstance(swarm.queue, Queue)


@pytest.mark.parametrize("system", ["slurm", "pbs"])
def test_deploy_script_is_self_contained(system: str) -> None:
    """The script holds the experiment, keys and ports. The owner's key is derived from its secret."""
    args = ["deploy", "script", system, "mnist-mlp", "count=3", "hours=2", "python=~/my env/bin/python"]
    refused = CliRunner().invoke(cli, args)
    assert refused.exit_code != 0  # hostfile values cannot contain spaces
    result = CliRunner().invoke(cli, [*args[:-1], "python=~/env/bin/python"])
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    swarm = msgspec.json.decode(lines[-2], type=QueuedSwarm)
    assert "exec ~/env/bin/python -P -m gossip.deploy.queued_node <<'END-OF-SWARM'" in lines
    assert len({place.port for place in swarm.nodes.values()}) == 3
    assert f'owner = "{swarm.owner_key.public}"' in swarm.files["spec.toml"]
    assert ("#SBATCH --array=0-2" in lines) == (system == "slurm")
    assert any("qsub -J 0-2 FILE" in line for line in lines) == (system == "pbs")
    direct_run = subprocess.run(["bash"], input=result.stdout, capture_output=True, text=True, check=False)
    submit = {"slurm": "sbatch FILE", "pbs": "qsub -J 0-2 FILE"}[system]
    assert direct_run.returncode == 1 and f"submit it with {submit}" in direct_run.stderr
    shellcheck = subprocess.run([SHELLCHECK, "-"], input=result.stdout, capture_output=True, text=True, check=False)
    assert shellcheck.returncode == 0, shellcheck.stdout
