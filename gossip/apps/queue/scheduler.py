"""Starts queued jobs as cores, memory and GPUs become free. A lock ensures one scheduler process per queue.

The scheduler exits when no job is waiting or running. Adding a job, or listing the queue after a reboot, restarts it.

A job's supervisor is the process that starts the job's command and records its result. A job is orphaned if its
supervisor has died, and open if it is unfinished or still holds resources.
"""

import contextlib
import math
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from gossip.apps.queue.backends import get_backend
from gossip.apps.queue.store import (
    CLAIMED,
    DONE,
    FINAL_STATES,
    INTERRUPTED,
    INTERRUPTED_REASON,
    RUNNING,
    WAITING,
    Job,
    Store,
    queue_file,
)
from gossip.platforms.files import open_descriptor
from gossip.platforms.limits import available_cores, memory_limit_bytes
from gossip.platforms.locks import Lock, is_locked
from gossip.platforms.process.logout import survive_logout_prefix_or_warn
from gossip.platforms.process.processes import is_alive, process_identity, start_in_background
from gossip.util.shipped import PACKAGE
from gossip.util.units import format_bytes

POLL_EVERY_S = 0.5
RESCAN_EVERY_S = 30.0  # all jobs are scanned at least this often, even if no change was detected
# The interval for polling an orphaned remote job. It is long, because all users share Slurm's controller.
ORPHAN_POLL_EVERY_S = 2.0
# The back-off after a supervisor died before starting its job. An immediate retry would fail too.
START_BACKOFF_S = 10.0


@dataclass(frozen=True, slots=True)
class Capacity:
    """The resources that all local jobs may use together."""

    cores: int
    memory: int
    gpus: int

    @classmethod
    def of_this_machine(cls) -> Capacity:
        """Return the capacity of this machine."""
        return cls(available_cores(), memory_limit_bytes(), _count_gpus())


def _count_gpus() -> int:
    """Return the number of NVIDIA GPUs in this machine."""
    try:
        result = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, timeout=20, check=False)
    except OSError, subprocess.TimeoutExpired:
        return 0
    return sum(line.startswith("GPU ") for line in result.stdout.splitlines())


@dataclass(slots=True)
class Scan:
    """The result of a scan of all jobs, with the conditions under which it becomes stale."""

    version: tuple[int, int]  # the database's version at the time of the scan
    has_work: bool = True
    until: float = 0.0  # monotonic time at which the scan expires
    processes: set[tuple[int, str]] = field(default_factory=set)  # (pid, identity token) of each active supervisor
    # Folder -> the least free space, in bytes, that would let a waiting job start there.
    disks: dict[str, int] = field(default_factory=dict)

    def is_current(self, version: tuple[int, int]) -> bool:
        return (
            version == self.version
            and time.perf_counter() < self.until
            and all(is_alive(*process) for process in self.processes)
            and not any(_disk_bytes(folder, "free") >= required_bytes for folder, required_bytes in self.disks.items())
        )


class Scheduler:
    """Polls the queue, and starts the jobs that are due."""

    def __init__(self, store: Store, machine: Capacity, start: Callable[[Job], int] | None = None) -> None:
        """Create a scheduler. `start` launches a job's supervisor and returns its process id."""
        self._store = store
        self._machine = machine
        self._start = start or (lambda job: _start_module("gossip.apps.queue.supervisor", str(job.id)))
        self._supervisor_pids: dict[int, int] = {}  # by the id of the claimed job
        # Job id -> when its supervisor was found dead, and when to poll next.
        self._orphans: dict[int, tuple[float, float]] = {}
        self._backoff_until = 0.0
        self._last_scan = Scan((-1, -1))

    def run(self, run_when_empty: bool = False) -> None:
        """Schedule jobs until none is left, or with `run_when_empty` until the queue's file is deleted."""
        while not self._store.is_deleted():
            # Retry after temporary failures: a full disk, a locked database, or the process limit.
            with contextlib.suppress(sqlite3.OperationalError, OSError):
                if not self.poll() and not run_when_empty:
                    return
            time.sleep(POLL_EVERY_S)

    def poll(self) -> bool:
        """Start the jobs that are ready, and return whether any job is waiting or running.

        All jobs are scanned only if something may have changed, because thousands can wait for days.
        """
        version = self._store.version()
        if not self._last_scan.is_current(version):
            self._last_scan = Scan(version)
            jobs = self._scan()
            self._plan_next_scan(jobs)
        return self._last_scan.has_work

    def _scan(self) -> dict[int, Job]:
        jobs = self._store.jobs(open_only=True)
        for job in jobs:
            self._check_supervisor(job)
        if self._store.version() != self._last_scan.version:
            jobs = self._store.jobs(open_only=True)
        jobs_by_id = {job.id: job for job in jobs}
        full_backends = set()  # backends on which a job is waiting for capacity; later jobs must not overtake that job
        for job in jobs:
            if job.state != WAITING or time.perf_counter() < self._backoff_until or not self._is_ready(job, jobs_by_id):
                continue
            backend = get_backend(job.place).name
            if backend in full_backends or not self._has_capacity(job, jobs_by_id):
                full_backends.add(backend)
            elif self._store.claim(
                job.id, self._free_gpus(jobs_by_id)[: job.gpus] if get_backend(job.place).is_local else ()
            ):
                self._supervisor_pids[job.id] = self._start(job)
                jobs_by_id[job.id] = self._store.job(job.id)
        return jobs_by_id

    def _plan_next_scan(self, jobs: dict[int, Job]) -> None:
        """Record the deadline and the processes that trigger the next scan."""
        scan = self._last_scan
        now = time.perf_counter()
        scan.has_work = any(map(_is_open, jobs.values()))
        scan.until = min(now + RESCAN_EVERY_S, self._backoff_until if self._backoff_until > now else math.inf)
        if self._orphans:
            scan.until = now
        for job in jobs.values():
            if job.state == CLAIMED:
                supervisor = self._supervisor_pids.get(job.id, 0)
                scan.processes.add((supervisor, process_identity(supervisor)))
            elif _holds_resources(job):
                scan.processes.add((job.pid, job.process))

    def _check_supervisor(self, job: Job) -> None:
        """If the job's supervisor has died, mark the job as interrupted, or requeue it if it never started."""
        if job.state != CLAIMED and _holds_resources(job) and not is_alive(job.pid, job.process):
            if self._has_ended(job):
                self._store.end(job.id, INTERRUPTED, why=INTERRUPTED_REASON)  # a cancelled job remains cancelled
        elif job.state == CLAIMED and not process_identity(self._supervisor_pids.get(job.id, 0)):
            if self._supervisor_pids.pop(job.id, 0) and self._store.job(job.id).state == CLAIMED:
                self._backoff_until = time.perf_counter() + START_BACKOFF_S
            self._store.release(job.id)

    def _has_ended(self, job: Job) -> bool:
        """Return whether an orphaned job's command has ended. A remote command may still be saving its state."""
        now = time.perf_counter()
        orphaned_at, poll_at = self._orphans.setdefault(job.id, (now, now))
        if now < poll_at:
            return False
        if orphaned_at == now:  # the first poll of this job
            get_backend(job.place).ensure_terminated(job)
        self._orphans[job.id] = orphaned_at, time.perf_counter() + ORPHAN_POLL_EVERY_S
        if not get_backend(job.place).has_ended(job, now - orphaned_at):
            return False
        del self._orphans[job.id]
        return True

    def _is_ready(self, job: Job, jobs: dict[int, Job]) -> bool:
        """Return whether the job needs only free capacity to start. Later jobs may overtake one that is not ready."""
        dependencies = [jobs[job_id] for job_id in job.after]
        failed = next(
            (
                dependency
                for dependency in dependencies
                if dependency.state in FINAL_STATES and dependency.state != DONE
            ),
            None,
        )
        reason = ""
        if failed:
            reason = f"job {failed.id}, which this job depends on, is {failed.state}"
        elif get_backend(job.place).is_local:
            reason = unmet_requirement(job, self._machine)
        if reason:
            self._store.mark_impossible(job.id, reason)
            jobs[job.id] = self._store.job(job.id)
            return False
        if _job_disk_bytes(job, "free") < job.disk:
            self._last_scan.disks[job.folder] = min(job.disk, self._last_scan.disks.get(job.folder, job.disk))
            self._store.set_waiting_reason(job.id, f"starts once {format_bytes(job.disk)} of its disk are free")
            return False
        return all(dependency.state == DONE for dependency in dependencies) and not _holds_resources(job)

    def _has_capacity(self, job: Job, jobs: dict[int, Job]) -> bool:
        backend = get_backend(job.place)
        active_jobs = [
            other
            for other in jobs.values()
            if _holds_resources(other) and get_backend(other.place).name == backend.name
        ]
        if not backend.is_local:
            return len(active_jobs) < backend.slots
        return (
            sum(other.cores for other in active_jobs) + job.cores <= self._machine.cores
            and sum(other.memory for other in active_jobs) + job.memory <= self._machine.memory
            and len(self._free_gpus(jobs)) >= job.gpus
        )

    def _free_gpus(self, jobs: dict[int, Job]) -> list[int]:
        """Return the indices of the unused GPUs. `job.cards` holds the indices of a job's GPUs."""
        busy_gpus = {gpu for job in jobs.values() if _holds_resources(job) for gpu in job.cards}
        return [gpu for gpu in range(self._machine.gpus) if gpu not in busy_gpus]


def _holds_resources(job: Job) -> bool:
    """Return whether the job occupies resources.

    A cancelled job keeps its resources until its command has ended. A remote command can outlive its supervisor.
    """
    remote_may_be_running = job.pid != 0 and not get_backend(job.place).is_local
    return job.state in (CLAIMED, RUNNING) or remote_may_be_running or is_alive(job.pid, job.process)


def _is_open(job: Job) -> bool:
    return job.state not in FINAL_STATES or _holds_resources(job)


def _job_disk_bytes(job: Job, statistic: str) -> float:
    """Return the "total" or "free" bytes of the job's disk, or infinity if that is unknown or irrelevant."""
    return _disk_bytes(job.folder, statistic) if job.disk and get_backend(job.place).shares_file_system else math.inf


def _disk_bytes(folder: str, statistic: str) -> float:
    with contextlib.suppress(OSError):
        return getattr(shutil.disk_usage(folder or "."), statistic)
    return math.inf


def unmet_requirement(job: Job, machine: Capacity) -> str:
    """Return the reason why this machine can never run the job, or "" if it can."""
    if job.cores > machine.cores:
        return f"wants {job.cores} cores, this machine has {machine.cores}"
    if job.memory > machine.memory:
        return f"wants {format_bytes(job.memory)} of memory, this machine has {format_bytes(machine.memory)}"
    if job.gpus > machine.gpus:
        return f"wants {job.gpus} graphics cards, this machine has {machine.gpus}"
    if job.disk > (total := _job_disk_bytes(job, "total")):
        return f"wants {format_bytes(job.disk)} of disk, its disk has {format_bytes(total)}"
    return ""


# -- The queue's own processes ---------------------------------------------------------------------------

# Runs a module like `python -m`, but under `python -P -c`, which keeps the current folder off sys.path. Otherwise a
# file such as random.py in the user's folder could shadow the standard library.
BOOTSTRAP_CODE = (
    "import runpy, sys; sys.path.append(sys.argv.pop(1)); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


def _start_module(module: str, *args: str) -> int:
    """Run a module in the background. Returns the id of its process."""
    process = start_in_background(
        [
            *survive_logout_prefix_or_warn("the queue"),
            sys.executable,
            "-P",
            "-c",
            BOOTSTRAP_CODE,
            str(PACKAGE.parent),
            module,
            *args,
        ],
        cwd="/",  # so that the process does not block an unmount
        env=os.environ | {"GOSSIP_QUEUE": str(queue_file())},
    )
    return process.pid


# -- One scheduler per queue -----------------------------------------------------------------------------


def _lock_file() -> Path:
    return queue_file().with_suffix(".lock")


def is_running() -> bool:
    try:
        with _lock_file().open("rb") as file:
            return is_locked(file.fileno())
    except OSError:
        return False


def run_scheduler(run_when_empty: bool = False) -> bool:
    """Run the scheduler in this process until the queue is empty.

    Args:
        run_when_empty: Wait for any other scheduler to exit, then keep running even when the queue is empty.

    Returns:
        False if another process is already scheduling, otherwise True.
    """
    with Store() as store:
        while True:
            try:
                lock = Lock(open_descriptor(_lock_file(), os.O_RDWR | os.O_CREAT, 0o600), wait=run_when_empty)
            except BlockingIOError:
                return False
            try:
                Scheduler(store, Capacity.of_this_machine()).run(run_when_empty)
            finally:
                lock.release()
            # Check for work again, because adding a job while we held the lock did not start another scheduler.
            if store.is_deleted():
                ensure_scheduler()  # a new queue may have been created at the same path
                return True
            if not _has_work(store):
                return True


def ensure_scheduler() -> None:
    """Start a scheduler in the background if the queue has unfinished jobs and no scheduler is running."""
    if not queue_file().exists() or is_running():
        return
    with Store() as store:
        if _has_work(store):
            _start_module("gossip.apps.queue.scheduler")


def _has_work(store: Store) -> bool:
    return any(map(_is_open, store.jobs(open_only=True)))


if __name__ == "__main__":
    run_scheduler()
