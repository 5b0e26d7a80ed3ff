"""Starts a real Slurm cluster in network namespaces: a login node with the controller, and compute nodes.

In this file, a node is one of the cluster's machines, as in Slurm.
"""

import contextlib
import os
import secrets
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from harness.live.netlab import Machine
from harness.live.processes import wait_until

# slurm.conf, with short scheduling intervals and preemption by partition priority.
CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}({login})
AuthType=auth/munge
AuthInfo=socket={folder}/munge.sock,cred_expire=5
SlurmUser=root
SlurmdUser=root
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
ProctrackType=proctrack/pgid
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
EnforcePartLimits=ALL
SlurmdParameters=config_overrides
ReturnToService=2
KillWait=10
MailProg=/bin/true
"""
DAEMONS = ("slurmctld", "slurmd", "munged")
SBIN = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"


class Cluster:
    """A running Slurm cluster, on whose login node tests run commands."""

    def __init__(self, login: Machine, folder: Path, private: Path | None) -> None:
        self.login = login
        self.folder = folder
        self.configuration = folder / "slurm.conf"
        self.nodes: list[subprocess.Popen[bytes]] = []  # the slurmd process of each compute node
        self._private = private

    def ask(self, *argv: str, stdin_text: str = "", folder: Path | None = None) -> str:
        """Run a Slurm command on the login node, in `folder`, and return its output and errors."""
        result = subprocess.run(
            [*self.login.prefix, *argv],
            env=os.environ | {"SLURM_CONF": str(self.configuration)},
            input=stdin_text,
            cwd=folder,
            capture_output=True,
            text=True,
            check=False,
        )
        return result.stdout + result.stderr

    def private_folders(self) -> list[Path]:
        """Return the private folders of the compute nodes, as paths that the test process can read."""
        return [Path(f"/proc/{node.pid}/root{self._private}") for node in self.nodes]

    def jobs(self, state: str = "%T") -> list[str]:
        """Return one squeue field, by default the state, for each pending or running job."""
        return self.ask("squeue", "--noheader", "--array", f"--format={state}").split()


@contextlib.contextmanager
def slurm(
    folder: Path, login: Machine, nodes: Sequence[Machine], limits: str = "", private: Path | None = None
) -> Iterator[Cluster]:
    """Run Slurm while the context lasts. Skips the test if Slurm is not installed.

    Args:
        folder: A new folder for the configuration, state and logs.
        login: The machine that runs the controller.
        nodes: The compute nodes, named c1, c2 and so on.
        limits: More settings of the partition `cpu`, such as MaxTime=60.
        private: A folder that is separate on each compute node. The nodes share all other files.
    """
    for name in DAEMONS:
        if shutil.which(name, path=SBIN) is None:
            pytest.skip(f"needs {name} (slurm-wlm, munge)")
    folder.mkdir()
    (folder / "state").mkdir()
    key = folder / "munge.key"
    key.write_bytes(secrets.token_bytes(128))
    key.chmod(0o400)
    lines = [CONFIGURATION.format(host=socket.gethostname(), login=login.ip, folder=folder)]
    for number, machine in enumerate(nodes, 1):
        (folder / f"c{number}").mkdir()
        lines.append(f"NodeName=c{number} NodeAddr={machine.ip} CPUs=4 RealMemory=4000\n")
    lines.append(f"PartitionName=cpu Nodes=c[1-{len(nodes)}] Default=YES PriorityTier=1 State=UP {limits}\n")
    lines.append(f"PartitionName=urgent Nodes=c[1-{len(nodes)}] PriorityTier=9 State=UP\n")
    cluster = Cluster(login, folder, private)
    cluster.configuration.write_text("".join(lines))
    daemons: list[subprocess.Popen[bytes]] = []

    def start(machine: Machine, *argv: str) -> subprocess.Popen[bytes]:
        with (folder / "daemons.log").open("ab") as log:
            nsenter = ("nsenter", f"--net=/run/netns/{machine.name}")  # `ip netns exec` would hide the control groups
            environment = os.environ | {"PATH": SBIN}
            daemons.append(subprocess.Popen([*nsenter, *argv], stdout=log, stderr=log, env=environment))
        return daemons[-1]

    try:
        file_options = [f"--{name}-file={folder}/munge.{name}" for name in ("pid", "log", "seed")]
        start(
            login,
            "munged",
            "--foreground",
            "--force",
            f"--key-file={key}",
            f"--socket={folder}/munge.sock",
            *file_options,
        )
        wait_until((folder / "munge.sock").exists, 10.0, "munged listens")
        start(login, "slurmctld", "-D", "-f", str(cluster.configuration))
        for number, machine in enumerate(nodes, 1):
            slurmd = ("slurmd", "-D", "-N", f"c{number}", "-f", str(cluster.configuration))
            cluster.nodes.append(start(machine, *(_private_folder_prefix(private) if private else ()), *slurmd))

        def node_states() -> list[str]:
            return cluster.ask("sinfo", "--noheader", "--partition=cpu", "--format=%T %D").split()

        wait_until(lambda: node_states() == ["idle", str(len(nodes))], 30.0, "all compute nodes are idle")
        yield cluster
    finally:
        for daemon in reversed(daemons):
            daemon.terminate()
        for daemon in daemons:
            daemon.wait()


def _private_folder_prefix(folder: Path) -> tuple[str, ...]:
    """Return a command prefix that mounts an empty, private file system on `folder`."""
    return ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs "$0" && exec "$@"', str(folder))
