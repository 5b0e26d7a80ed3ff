"""The backends that run a job's command: this machine, a host reached by ssh, or a Slurm cluster.

With every backend, a local process represents the command: it relays the output and exits with the same status.

A job's supervisor is the process that starts the job's command and records its result.
"""

import contextlib
import functools
import math
import shlex
import subprocess
import time

from gossip.apps.queue.store import Job
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.process.batch_systems import SYSTEMS, run_batch_command
from gossip.platforms.process.errors import MachineError
from gossip.platforms.process.remote_process import (
    REMOTE_EXIT_WAIT_S,
    SIGTERM_GRACE_S,
    ssh_with_heartbeats,
    supervised_command,
    supervised_shell_line,
)

SLURM_JOBS_MAX = 64  # limits the jobs submitted at once, because each needs local processes
# How long to wait for a job to end after SIGKILL; Slurm may list the job for longer if its compute node is unreachable.
SLURM_ENDS_WITHIN_S = 60.0
POLL_EVERY_S = 1.0
# The remote host ends the command when the connection is lost. With these options the local ssh client times out later
# than the host does, so the remote command has ended by the time ssh exits.
SSH_KEEPALIVE_OPTIONS = ("ServerAliveInterval=10", "ServerAliveCountMax=6")


class LocalBackend:
    """Runs jobs on this machine. Also the base class of the other backends."""

    name = ""  # jobs whose backends have the same name share its capacity
    slots = 0  # the maximum number of concurrent jobs; unused locally, where cores and memory set the limit
    is_local = True  # whether jobs use this machine's cores and memory
    shares_file_system = True  # whether jobs see this machine's file system
    # Whether the backend applies the time limit itself, counted from the job's actual start.
    enforces_time_limit = False

    def command_line(self, job: Job) -> list[str]:
        """Return the command line of the local process. That process and the job always end together."""
        return list(job.command)

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        """Send the job's command SIGTERM. Returns how many seconds to wait for its end."""
        ChildGuard.ask_to_end(process)
        return SIGTERM_GRACE_S

    def ensure_terminated(self, job: Job, after_grace: bool = False) -> None:
        """Terminate a job that may still be running although its local process is gone.

        Args:
            job: The job.
            after_grace: Whether the job has already had time to save its state. If so, kill it and wait for its end.
        """

    def has_ended(self, job: Job, seconds: float) -> bool:
        """Return whether the job's command has ended, `seconds` after its supervisor died."""
        return True


class SshBackend(LocalBackend):
    """Runs jobs over ssh. The host ends a command itself if the connection drops (process/remote_process.py)."""

    is_local = shares_file_system = False

    def __init__(self, line: str) -> None:
        """Parse a hostfile line such as "lab1 slots=2". Raises SpecError if it is invalid."""
        from gossip.deploy.ssh.hostfile import parse_host  # slow to import, and most jobs are local

        self._host = parse_host([line], "--on")
        self.name = self._host.label.lower()
        self.slots = self._host.slots

    def command_line(self, job: Job) -> list[str]:
        from gossip.deploy.ssh.connection import Ssh, shell_word

        remote_command = supervised_shell_line(job.folder and shell_word(job.folder), shlex.join(job.command))
        return ssh_with_heartbeats(
            [*Ssh(SSH_KEEPALIVE_OPTIONS).command_args(self._host, keep_open=False), remote_command]
        )

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        super().ask_to_end(job, process)
        return REMOTE_EXIT_WAIT_S

    def has_ended(self, job: Job, seconds: float) -> bool:
        return seconds > REMOTE_EXIT_WAIT_S


class SlurmBackend(LocalBackend):
    """Runs jobs on a Slurm cluster with srun. A job keeps running there if srun or this machine dies.

    With sbatch, we would have to follow an output file written by another machine, and get the exit status from Slurm's
    accounting, which many clusters lack.
    """

    name = "slurm"
    slots = SLURM_JOBS_MAX
    is_local = False
    enforces_time_limit = True

    def command_line(self, job: Job) -> list[str]:
        # Without --ntasks, srun fills its allocation, which may be a whole core or node, with copies of the command.
        argv = [*SYSTEMS["slurm"].run, "--nodes=1", "--ntasks=1", f"--cpus-per-task={job.cores}"]
        argv.append(f"--job-name={_slurm_name(job)}")
        if job.memory:
            argv.append(f"--mem={math.ceil(job.memory / 2**20)}M")
        if job.gpus:
            argv.append(f"--gpus={job.gpus}")
        if job.limit_s:
            argv.append(f"--time={math.ceil(job.limit_s / 60)}")
        return [*argv, "--", *supervised_command(job.command)]

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        _cancel(job, "--signal=TERM", "--state=RUNNING")  # signalling srun instead would make it SIGKILL its tasks
        _cancel(job, "--state=PENDING")
        return REMOTE_EXIT_WAIT_S  # the remote shell kills the command before this timeout

    def ensure_terminated(self, job: Job, after_grace: bool = False) -> None:
        if after_grace:
            _cancel(job, "--signal=KILL", "--state=RUNNING")
        _cancel(job)
        deadline = time.perf_counter() + SLURM_ENDS_WITHIN_S
        while after_grace and _is_in_slurm(job) and time.perf_counter() < deadline:
            time.sleep(POLL_EVERY_S)

    def has_ended(self, job: Job, seconds: float) -> bool:
        return not _is_in_slurm(job) or seconds > SLURM_ENDS_WITHIN_S


def _slurm_name(job: Job) -> str:
    """Return a Slurm job name that is unique even across the queues of several machines."""
    return f"{job.name}.{job.id}.{int(job.added)}"


def _cancel(job: Job, *options: str) -> None:
    _run_slurm_command([*SYSTEMS["slurm"].cancel, *options, f"--name={_slurm_name(job)}"])


def _is_in_slurm(job: Job) -> bool:
    return bool(_run_slurm_command(["squeue", "--noheader", "--format=%i", f"--name={_slurm_name(job)}"]).strip())


def _run_slurm_command(argv: list[str]) -> str:
    """Run a Slurm command and return its output, or "" if it fails."""
    with contextlib.suppress(MachineError):
        return run_batch_command("slurm", argv, raises_on_failure=False)
    return ""


BACKENDS: dict[str, LocalBackend] = {"": LocalBackend(), "slurm": SlurmBackend()}


@functools.cache
def get_backend(text: str) -> LocalBackend:
    """Return the backend for a job's `place`, a key of BACKENDS or a host. Raises SpecError if it is invalid."""
    return BACKENDS.get(text) or SshBackend(text)
