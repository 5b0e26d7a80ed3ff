"""Where a job's command runs: here, on a host that ssh reaches, or in a cluster's queue. Each kind of place is a class.

Wherever it is, a process here stands for the command: it prints what that prints, and ends with its exit status.
"""

from __future__ import annotations

import contextlib
import functools
import math
import shlex
import subprocess
import time

from gossip.apps.queue.store import Job
from gossip.platforms.child_guard import ChildGuard
from gossip.process.batch_systems import SYSTEMS, ask
from gossip.process.errors import MachineError
from gossip.process.remote_process import GONE_S, GRACE_S, line_above, words_above, words_around

SLURM_MAX = 64  # jobs that wait or run there at the same time: each has processes here
SLURM_ENDS_WITHIN_S = 60.0  # after SIGKILL; a compute node that is lost may keep a job for longer
POLL_EVERY_S = 1.0
# ssh takes a connection for dead only after the host does: then nothing runs there any more.
PATIENT = ("ServerAliveInterval=10", "ServerAliveCountMax=6")


class Here:
    """This machine."""

    name = ""  # the same for jobs that share its room
    slots = 0  # jobs that run there at once; here their cores and memory say it
    is_here = True  # jobs take cores and memory of this machine
    has_our_folders = True  # a job's folder is one of this machine's
    keeps_limits = False  # ends a job itself that takes too long, counted from when it begins there

    def words(self, job: Job) -> list[str]:
        """The command to start on this machine. It ends when the job does, and the job when it ends."""
        return list(job.command)

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        """Send the job's command SIGTERM. Returns how many seconds to wait for its end."""
        ChildGuard.ask_to_end(process)
        return GRACE_S

    def make_sure_it_ended(self, job: Job, has_been_asked: bool = False) -> None:
        """End a job that goes on though its process here is gone.

        has_been_asked: it has had its time to save something. Then this waits until nothing is left there.
        """

    def has_ended(self, job: Job, seconds: float) -> bool:
        """Whether the command of a job that lost its supervisor so many seconds ago is over."""
        return True


class Host(Here):
    """A host that ssh reaches. It ends a command by itself, even when unreachable (process/remote_process.py)."""

    is_here = has_our_folders = False

    def __init__(self, line: str) -> None:
        """line: as in a hostfile, "lab1 slots=2". Raises SpecError."""
        from gossip.deploy.ssh.hostfile import parse_host  # not for every job: it takes a while to load

        self._host = parse_host([line], "--on")
        self.name, self.slots = self._host.label.lower(), self._host.slots

    def words(self, job: Job) -> list[str]:
        from gossip.deploy.ssh.connection import Ssh, shell_word

        there = line_above(job.folder and shell_word(job.folder), shlex.join(job.command))
        return words_around([*Ssh(PATIENT).words(self._host, is_kept=False), there])

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        super().ask_to_end(job, process)
        return GONE_S

    def has_ended(self, job: Job, seconds: float) -> bool:
        return seconds > GONE_S


class Slurm(Here):
    """A cluster's queue. A job goes on there where its srun was killed, or the machine on which that ran.

    Not sbatch: then the output would be a file to read on, which another machine writes, and the exit status would
    have to be asked from the cluster's accounting, which many have not.
    """

    name, slots, is_here, keeps_limits = "slurm", SLURM_MAX, False, True

    def words(self, job: Job) -> list[str]:
        # Without --ntasks, srun starts as many copies as fit into what it is given: a whole core, or a whole node.
        words = [*SYSTEMS["slurm"].run, "--nodes=1", "--ntasks=1", f"--cpus-per-task={job.cores}"]
        words.append(f"--job-name={_slurm_name(job)}")
        if job.memory:
            words.append(f"--mem={math.ceil(job.memory / 2**20)}M")
        if job.gpus:
            words.append(f"--gpus={job.gpus}")
        if job.limit_s:
            words.append(f"--time={math.ceil(job.limit_s / 60)}")
        return [*words, "--", *words_above(job.command)]

    def ask_to_end(self, job: Job, process: subprocess.Popen[bytes]) -> float:
        _cancel(job, "--signal=TERM", "--state=RUNNING")  # srun itself would send its tasks SIGKILL
        _cancel(job, "--state=PENDING")
        return GONE_S  # the shell there ends it earlier

    def make_sure_it_ended(self, job: Job, has_been_asked: bool = False) -> None:
        if has_been_asked:
            _cancel(job, "--signal=KILL", "--state=RUNNING")
        _cancel(job)
        deadline = time.perf_counter() + SLURM_ENDS_WITHIN_S
        while has_been_asked and _is_in_slurm(job) and time.perf_counter() < deadline:
            time.sleep(POLL_EVERY_S)

    def has_ended(self, job: Job, seconds: float) -> bool:
        return not _is_in_slurm(job) or seconds > SLURM_ENDS_WITHIN_S


def _slurm_name(job: Job) -> str:
    """No other job has it, also not one of another machine's queue."""
    return f"{job.name}.{job.id}.{int(job.added)}"


def _cancel(job: Job, *options: str) -> None:
    _ask_slurm([*SYSTEMS["slurm"].cancel, *options, f"--name={_slurm_name(job)}"])


def _is_in_slurm(job: Job) -> bool:
    return bool(_ask_slurm(["squeue", "--noheader", "--format=%i", f"--name={_slurm_name(job)}"]).strip())


def _ask_slurm(words: list[str]) -> str:
    """What a command of Slurm prints; "" where it gives no answer."""
    with contextlib.suppress(MachineError):
        return ask("slurm", words, is_strict=False)
    return ""


PLACES: dict[str, Here] = {"": Here(), "slurm": Slurm()}


@functools.cache
def place_of(text: str) -> Here:
    """The place that a job names: a key of PLACES, or a host. Raises SpecError for one that cannot be."""
    return PLACES.get(text) or Host(text)
