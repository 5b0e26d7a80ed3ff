"""Tests remote jobs against a real sshd and a real Slurm cluster, both in network namespaces."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from cluster import slurm
from laboratory import SSHD, LabMachine, make_key, poll
from namespaces import Machine, machines
from starlette.testclient import TestClient

from gossip.apps.board.app import application
from gossip.apps.queue.store import Job, Store
from harness.live.processes import is_running, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]


class Queue:
    """Runs `gossip queue` commands on one simulated machine, and inspects that machine's queue."""

    def __init__(self, machine: Machine, folder: Path, **variables: str) -> None:
        self._machine = machine
        self.folder = folder
        self._variables = os.environ | {"GOSSIP_QUEUE": str(folder / "queue.sqlite")} | variables

    def __call__(self, *args: str, wrapper: tuple[str, ...] = ()) -> str:
        """Run `gossip queue` with the arguments, under the command `wrapper` if given, and return its output."""
        command = [*self._machine.prefix, *wrapper, sys.executable, "-P", "-m", "gossip", "queue", *args]
        result = subprocess.run(
            command, cwd=self.folder, env=self._variables, capture_output=True, text=True, check=False, timeout=120
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def jobs(self) -> dict[int, Job]:
        with Store(self.folder / "queue.sqlite") as store:
            return {job.id: job for job in store.jobs()}

    def wait_for_end(self, job_id: int) -> None:
        """Wait until the job's command has exited, which may be later than its cancellation."""
        poll(lambda: self.jobs()[job_id].pid == 0, f"the command of job {job_id} has ended")

    def wait_for(self, states: dict[int, str]) -> None:
        try:
            poll(lambda: {job_id: job.state for job_id, job in self.jobs().items()} == states, f"jobs are {states}")
        except BaseException:
            print(*self.jobs().values(), sep="\n")
            raise


def on_board(runs: Path, name: str) -> tuple[dict[str, Any], str]:
    """Return what a job's page gets from the board, and its log."""
    client = TestClient(application(runs, "key"), base_url="http://localhost")
    client.get("/?key=key")
    return client.get(f"/api/run?id={name}").json(), client.get(f"/api/log?id={name}").json()["output.log"]


# A program that saves its state on SIGTERM. Its parent shell exits on SIGTERM without waiting for the program.
SAVE_ON_TERM = (
    'sh -c \'trap "sleep 1; echo saved >> log; exit" TERM; echo $$ > pid.new; mv pid.new pid; '
    "while true; do sleep 0.1; done'; echo over"
)


def test_ssh_jobs_run_in_order_and_save_before_ending(tmp_path: Path) -> None:
    """Metrics reach the local run. A remote job saves and ends when it is cancelled or the connection drops."""
    if SSHD is None:
        pytest.skip("needs sshd (openssh-server)")
    Path("/run/sshd").mkdir(exist_ok=True)  # sshd's privilege separation directory
    key = make_key(tmp_path / "key")
    (tmp_path / "lab" / "home" / "my work").mkdir(parents=True)
    (tmp_path / "ssh_config").write_text(
        f"IdentityFile {key}\nIdentitiesOnly yes\nUserKnownHostsFile {tmp_path}/known_hosts\n"
    )
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "ssh").write_text(f'#!/bin/sh\nexec /usr/bin/ssh -F {tmp_path}/ssh_config "$@"\n')
    (tmp_path / "bin" / "ssh").chmod(0o700)
    with machines(2) as (user, machine):
        host = LabMachine(machine, tmp_path / "lab", key.with_suffix(".pub"))
        try:
            host.wait_for_sshd()
            queue = Queue(user, tmp_path, PATH=f"{tmp_path}/bin:{os.environ['PATH']}")
            add_remote = ("add", "--on", f"root@{host.ip}")
            queue(*add_remote, "--name", "one", "--folder", "~/my work", "--", "sh", "-c", "echo loss=0.5; pwd; exit 3")
            queue(*add_remote, f"cd; echo step=7 loss=0.25; {SAVE_ON_TERM}")
            wait_until((host.home / "pid").exists, 60.0, "the second job runs there")
            assert [job["state"] for job in json.loads(queue("--json"))["jobs"]] == ["running", "failed"]
            assert f"{host.home}/my work" in queue("log", "1")
            shown, log = on_board(tmp_path / "runs", "one")
            assert (shown["state"], shown["curves"][0]["y"]) == ("failed", [0.5])
            assert shown["why"].startswith("exit status 3") and f"{host.home}/my work" in log
            pid = int((host.home / "pid").read_text())
            assert is_running(pid)
            queue("cancel", "2")
            queue.wait_for_end(2)
            assert not is_running(pid) and (host.home / "log").read_text() == "saved\n"

            (host.home / "pid").unlink()
            # Discard the job's output, because writing to the closed connection would kill it with SIGPIPE.
            queue(*add_remote, f"cd; exec >/dev/null 2>&1; {SAVE_ON_TERM}")
            wait_until((host.home / "pid").exists, 60.0, "the third job runs there")
            pid = int((host.home / "pid").read_text())
            host.end_sshd()  # tests/platforms/process/test_remote_process.py covers a connection that goes silent
            poll(lambda: not is_running(pid), "the third job has ended there")
            assert (host.home / "log").read_text() == "saved\n" * 2
            queue.wait_for({3: "failed", 2: "cancelled", 1: "failed"})
        finally:
            host.end_sshd()


def test_slurm_job_ends_with_the_queue_job(tmp_path: Path) -> None:
    """The Slurm job must end if the queued job is cancelled, and also if the local process that watches it dies."""
    with machines(2) as (login, node), slurm(tmp_path / "slurm", login, [node]) as cluster:
        folder = tmp_path / "work"
        folder.mkdir()
        queue = Queue(login, folder, SLURM_CONF=str(cluster.configuration))
        add_remote = ("add", "--on", "slurm", "--cores")
        queue(*add_remote, "2", "--name", "one", "echo loss=0.5 on $SLURM_CPUS_PER_TASK in $PWD")
        queue.wait_for({1: "done"})
        # Check only the last line, because srun may first print that it is waiting for resources.
        assert queue("log", "1").splitlines()[-1] == f"loss=0.5 on 2 in {folder}"
        shown, log = on_board(folder / "runs", "one")
        assert (shown["state"], shown["curves"][0]["y"]) == ("finished", [0.5]) and "loss=0.5 on 2" in log

        queue(*add_remote, "1", SAVE_ON_TERM)
        queue(*add_remote, "1", "sleep 600")
        poll(lambda: (folder / "pid").exists() and cluster.jobs() == ["RUNNING"] * 2, "both run")
        queue("cancel", "2")
        queue.wait_for_end(2)
        assert (folder / "log").read_text() == "saved\n" and cluster.jobs() == ["RUNNING"]
        os.kill(queue.jobs()[3].pid, signal.SIGKILL)
        queue.wait_for({1: "done", 2: "cancelled", 3: "interrupted"})
        poll(lambda: cluster.jobs() == [], "nothing is left there")


def test_job_added_inside_slurm_allocation_does_not_inherit_it(tmp_path: Path) -> None:
    """A queued Slurm job gets a new allocation, and a local job does not see the old allocation's SLURM_* variables."""
    with machines(2) as (login, node), slurm(tmp_path / "slurm", login, [node]) as cluster:
        folder = tmp_path / "work"
        folder.mkdir()
        queue = Queue(login, folder, SLURM_CONF=str(cluster.configuration), SLURM_PARTITION="cpu")
        wrapper = ("salloc", "--quiet", "--ntasks=1", "--job-name=outer")
        print_variables = "echo ${SLURM_JOB_ID:-none} ${SLURM_JOB_NAME:-none} $SLURM_PARTITION"
        queue("add", "--on", "slurm", print_variables, wrapper=wrapper)
        queue("add", "--cores", "1", f"while ! [ -e go ]; do sleep 0.1; done; {print_variables}", wrapper=wrapper)
        queue("add", "--after", "2", print_variables, wrapper=wrapper)
        queue.wait_for({1: "done", 2: "running", 3: "waiting"})
        (folder / "go").touch()
        queue.wait_for({1: "done", 2: "done", 3: "done"})
        job_id, name, partition = queue("log", "1").splitlines()[-1].split()  # earlier lines may be srun's messages
        assert int(job_id) > 1 and name != "outer" and partition == "cpu"
        assert queue("log", "3") == "none none cpu\n"
