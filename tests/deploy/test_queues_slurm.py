"""End-to-end tests of `gossip deploy` on a real Slurm cluster, with real nodes as its jobs."""

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import Cluster, slurm
from laboratory import SITE, LabMachine, Laboratory, laboratory, poll, preinstall, wait_for_members, write_spec
from namespaces import machines
from tiny_backbone import write_experiment

from gossip.node.observe import read_events
from harness.live.processes import GOSSIP, scaled_timeout

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]
SEED = 7


@pytest.mark.soak
def test_slurm_deployment_lifecycle(tmp_path: Path) -> None:
    """Covers invalid options, a repeated `up`, preemption, the time limit, and cleanup after killed commands."""
    with laboratory(tmp_path, 1, spare=2) as lab:
        (login,) = lab.hosts
        preinstall(login.home, f"slurm_{login.ip}")
        with slurm(tmp_path / "slurm", login.machine, lab.spare, "MaxTime=120") as cluster:
            login.home.joinpath(".bashrc").write_text(f"export SLURM_CONF={cluster.configuration}\n")
            try:
                run_lifecycle(lab, login, cluster, write_spec(tmp_path, 2))
            except BaseException:
                for log in login.home.glob(".gossip/*/*/nodes/*/**/*.log"):
                    print(f"--- {log.relative_to(login.home)}\n{log.read_text(errors='replace')[-2000:]}")
                raise


def run_lifecycle(lab: Laboratory, login: LabMachine, cluster: Cluster, spec: Path) -> None:
    def up(args: str) -> list[str]:
        return lab.up_args(spec, lab.hostfile(f"slurm:{login.ip} count=2 {args}"))

    assert "say which with partition=" in lab.swarm(*up("partition=gpu"), status=1)
    assert "lower hours=" in lab.swarm(*up("hours=99"), status=1)
    assert cluster.jobs() == []

    lab.swarm(*up("hours=1"))
    nodes = {"n0": login, "n1": login}
    wait_for_members(**nodes)
    jobs = cluster.jobs("%i")  # in squeue's format, %i is a job's id and %N is its machine
    lab.swarm(*up("hours=1"))
    assert cluster.jobs("%i") == jobs and len(jobs) == 2

    # An urgent job preempts both nodes. They resume on the other machine with the same keys.
    poll(lambda: all(login.checkpoint_step(node) for node in nodes), "each has a checkpoint")
    (machine,) = set(cluster.jobs("%N"))
    urgent = ("--partition=urgent", f"--nodelist={machine}", "--cpus-per-task=4", "--output=/dev/null")
    cluster.ask("sbatch", *urgent, stdin_text="#!/bin/sh\nexec sleep 600\n")
    poll(lambda: all(login.events(node, "restored") for node in nodes), "both nodes resume")
    wait_for_members(**nodes)
    assert cluster.jobs("%N").count(machine) == 1
    assert all(len({event["key"] for event in login.events(node, "started")}) == 1 for node in nodes)

    # Shorten one job's time limit. Its node must save and exit, and the job must be requeued.
    (job,) = [job for job in cluster.jobs("%i") if job.endswith("_1")]
    earlier_finishes = len(login.events("n1", "finished"))
    run_time = re.search(r"RunTime=00:(\d+):", cluster.ask("scontrol", "--oneliner", "show", "job", job))
    assert run_time is not None
    cluster.ask("scontrol", "update", f"JobId={job}", f"TimeLimit={int(run_time[1]) + 2}")
    poll(lambda: "PENDING" in cluster.jobs(), "n1 is back in the queue")
    cluster.ask("scontrol", "update", f"JobId={job}", "StartTime=now+1hour")
    assert [event["outcome"] for event in login.events("n1", "finished")[earlier_finishes:]] == ["left"]
    assert lab.nodes()["n1"]["state"] == "queued"

    cluster.ask("scancel", "--partition=urgent")
    assert "n0 left the swarm" in lab.swarm("down")
    assert cluster.jobs() == []
    assert {node["state"] for node in lab.nodes().values()} == {"left"}

    # If `up` and `down` are killed at random moments, a later `down` still cleans up everything.
    rng = random.Random(SEED)
    for args in (up("hours=1"), ["down"]):
        interrupted = lab.start(*args)
        with contextlib.suppress(subprocess.TimeoutExpired):
            interrupted.communicate(timeout=scaled_timeout(rng.uniform(0.5, 2.0)))
        with contextlib.suppress(ProcessLookupError):
            os.killpg(interrupted.pid, signal.SIGKILL)
        interrupted.communicate()
    lab.swarm("down", "--purge")
    assert cluster.jobs() == []
    assert not (login.home / ".gossip").exists()


def test_manually_submitted_jobs_form_a_swarm_without_a_shared_folder(tmp_path: Path) -> None:
    """Each compute machine has its own disk, so the jobs find each other through the queue.

    The jobs read precomputed features from the user's cache folder, although GOSSIP_CACHE points elsewhere in the jobs.
    """
    private = tmp_path / "own"
    private.mkdir()
    command = [
        *GOSSIP,
        "deploy",
        "script",
        "slurm",
        write_experiment(tmp_path / "user"),
        "count=2",
        "cpus=4",
        f"python={sys.executable}",
    ]
    user_env = os.environ | {"GOSSIP_CACHE": str(tmp_path / "user" / "cache")}
    script = subprocess.run(command, env=user_env, capture_output=True, text=True, check=True).stdout
    with (
        machines(3) as (login, *compute_machines),
        slurm(tmp_path / "slurm", login, compute_machines, private=private) as cluster,
    ):
        cluster.ask(
            "env", f"PYTHONPATH={SITE}", f"GOSSIP_CACHE={private}/cache", "sbatch", stdin_text=script, folder=private
        )

        def members() -> list[int]:
            logs = [
                log for folder in cluster.private_folders() for log in folder.glob("runs/*/nodes/*/run/events.jsonl")
            ]
            member_counts = [
                [event["members"] for event in read_events(log) if event["event"] == "status"] for log in logs
            ]
            return [counts[-1] for counts in member_counts if counts]

        poll(lambda: members() == [2, 2], "both nodes are in one swarm")
        cluster.ask("scancel", "--user=0")
        poll(lambda: cluster.jobs() == [], "all have left")
