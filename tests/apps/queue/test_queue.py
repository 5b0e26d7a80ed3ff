"""Tests the queue's scheduling order, its resource limits, and recovery from interruptions.

A job's supervisor is the process that starts the job's command and records its result. "Claiming" a job reserves it
just before its supervisor is started.
"""

import os
import shutil
import time
from collections import namedtuple
from pathlib import Path
from typing import Any

import pytest

from gossip.apps.queue import scheduler
from gossip.apps.queue.scheduler import Capacity, Scheduler
from gossip.apps.queue.store import CANCELLED, CLAIMED, DONE, FAILED, IMPOSSIBLE, INTERRUPTED, RUNNING, WAITING, Store
from gossip.errors import SpecError
from gossip.platforms.files import is_private
from gossip.platforms.process.processes import process_identity

MACHINE = Capacity(cores=4, memory=8 << 30, gpus=2)


class QueueHarness:
    """A real store and scheduler without job processes. The test ends the jobs itself."""

    def __init__(self, folder: Path) -> None:
        self.store = Store(folder / "queue.sqlite")
        self.scheduler = Scheduler(self.store, MACHINE, self._start)

    def add(self, **fields: Any) -> int:
        return self.store.add(["true"], folder="/", **{"cores": 1, **fields})

    def _start(self, job: Any) -> int:
        assert self.store.begin(job.id, os.getpid(), process_identity(os.getpid()), "")
        return os.getpid()

    def states(self, *job_ids: int) -> list[str]:
        """Poll the scheduler once, and return the states of the jobs."""
        self.scheduler.poll()
        return [self.store.job(job_id).state for job_id in job_ids]


@pytest.fixture
def queue(tmp_path: Path) -> QueueHarness:
    return QueueHarness(tmp_path)


def test_small_job_does_not_overtake_one_waiting_for_cores(queue: QueueHarness) -> None:
    """Otherwise a stream of small jobs could starve a large one."""
    first = queue.add(cores=3)
    large = queue.add(cores=4)
    small = queue.add(cores=1)
    assert queue.states(first, large, small) == [RUNNING, WAITING, WAITING]
    queue.store.end(first, DONE, 0)
    assert queue.states(large, small) == [RUNNING, WAITING]


def test_higher_priorities_run_first(queue: QueueHarness) -> None:
    low = queue.add(cores=4)
    high = queue.add(cores=4, priority=5)
    assert queue.states(low, high) == [WAITING, RUNNING]


def test_job_waits_for_its_dependencies(queue: QueueHarness) -> None:
    """Later jobs may overtake a job that waits for a dependency. If the dependency fails, the job can never run."""
    first = queue.add()
    second = queue.add(after=[first])
    third = queue.add()
    assert queue.states(second, third) == [WAITING, RUNNING]
    queue.store.end(first, FAILED, 1, "exit status 1")
    assert queue.states(second) == [IMPOSSIBLE]
    assert queue.store.job(second).why == f"job {first}, which this job depends on, is failed"
    with pytest.raises(SpecError, match="--after 99: no such job"):
        queue.add(after=[99])


def test_each_job_gets_its_own_gpus(queue: QueueHarness) -> None:
    """`cards` holds the indices of a job's GPUs."""
    jobs = [queue.add(gpus=1) for _ in range(3)]
    assert queue.states(*jobs) == [RUNNING, RUNNING, WAITING]
    assert sorted(queue.store.job(job_id).cards for job_id in jobs[:2]) == [(0,), (1,)]


def test_remote_job_uses_no_local_resources(queue: QueueHarness) -> None:
    """A waiting local job does not block remote ones, and a host runs one job per slot."""
    queue.states(queue.add(cores=4))
    large, *remote_jobs = queue.add(cores=4), *(queue.add(place="lab1 slots=2", cores=9, gpus=2) for _ in range(3))
    assert queue.states(large, *remote_jobs) == [WAITING, RUNNING, RUNNING, WAITING]
    assert queue.store.job(remote_jobs[0]).cards == ()
    assert queue.states(queue.add(place="lab2")) == [RUNNING]


def test_job_waits_for_free_disk(queue: QueueHarness) -> None:
    """Later jobs may overtake a job that waits for disk space, since they might free that space."""
    disk = shutil.disk_usage("/")
    job = queue.add(disk=disk.free + (disk.total - disk.free) // 2)
    other_job = queue.add()
    assert queue.states(job, other_job) == [WAITING, RUNNING]
    assert "of its disk are free" in queue.store.job(job).why


def test_job_larger_than_the_machine_is_impossible(queue: QueueHarness) -> None:
    requirements = {"cores": 5}, {"memory": 9 << 30}, {"gpus": 3}, {"disk": 1 << 60}
    assert queue.states(*(queue.add(**requirement) for requirement in requirements)) == [IMPOSSIBLE] * 4


def test_job_that_fails_is_tried_again(queue: QueueHarness) -> None:
    job = queue.add(retries=1)
    assert queue.states(job) == [RUNNING]
    queue.store.end(job, FAILED, 1, "exit status 1")
    assert queue.states(job) == [RUNNING]
    queue.store.end(job, FAILED, 1, "exit status 1")
    assert queue.states(job) == [FAILED]


def test_job_with_dead_supervisor_is_interrupted(queue: QueueHarness) -> None:
    """After a reboot, the supervisor's pid belongs to another process."""
    job = queue.add()
    queue.store.claim(job)
    queue.store.begin(job, os.getpid(), "another boot 1.00", "")
    assert queue.states(job) == [INTERRUPTED]
    queue.store.requeue(job)
    assert queue.states(job) == [RUNNING]


def test_orphaned_remote_job_ends_only_after_host_timeout(queue: QueueHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A remote command can outlive its supervisor, so a retry or cancellation must wait for the host's timeout."""
    job, cancelled = (queue.add(place=place, retries=1) for place in ("lab1", "lab2"))
    for job_id in (job, cancelled):
        queue.store.claim(job_id)
        queue.store.begin(job_id, os.getpid(), "another boot 1.00", "")
    queue.store.cancel(cancelled)
    assert queue.states(job, cancelled) == [RUNNING, CANCELLED]
    assert queue.store.job(job).tries == 1 and queue.store.job(cancelled).pid
    now = time.perf_counter()
    monkeypatch.setattr(time, "perf_counter", lambda: now + 60)
    assert queue.states(job, cancelled) == [RUNNING, CANCELLED]
    assert queue.store.job(job).tries == 2 and not queue.store.job(cancelled).pid


def test_claimed_job_that_never_started_is_requeued(queue: QueueHarness) -> None:
    """The machine went down between the claim and the start: the command has not run."""
    job = queue.add()
    queue.store.claim(job)
    assert queue.store.job(job).state == CLAIMED
    assert queue.states(job) == [RUNNING]


def test_job_starts_only_once(queue: QueueHarness) -> None:
    """A job can have two supervisors if the scheduler was killed after starting the first."""
    job = queue.add()
    queue.store.claim(job)
    assert [queue.store.begin(job, 1, "", "") for _ in range(2)] == [True, False]
    assert not queue.store.claim(job)


def test_cancelled_job_does_not_start(queue: QueueHarness) -> None:
    job = queue.add()
    queue.store.claim(job)
    queue.store.cancel(job)
    assert not queue.store.begin(job, 1, "", "")


def test_cancelled_job_holds_resources_until_it_exits(queue: QueueHarness) -> None:
    """A cancelled job may still be saving its state. If it is requeued meanwhile, the two copies must not overlap."""
    job = queue.add(cores=4)
    other_job = queue.add(cores=4)
    assert queue.states(job) == [RUNNING]
    queue.store.cancel(job)
    assert queue.states(job, other_job) == [CANCELLED, WAITING]
    queue.store.requeue(job)
    assert queue.states(job, other_job) == [WAITING, WAITING]
    queue.store.end(job, FAILED, why="cancelled")  # the supervisor reports that the command has exited
    assert queue.states(job, other_job) == [RUNNING, WAITING]


def test_set_priority_requires_a_waiting_job(queue: QueueHarness) -> None:
    job = queue.add()
    queue.store.set_priority(job, -5)
    assert queue.states(job) == [RUNNING]
    with pytest.raises(SpecError, match="job 1 is running; expected a job that is waiting"):
        queue.store.set_priority(job, 5)


def test_job_environment_is_kept_secret(queue: QueueHarness) -> None:
    """The environment may hold passwords, so it is hidden from the web dashboard and from other users."""
    job = queue.add(environment={"TOKEN": "hidden"})
    assert "hidden" not in str(queue.store.job(job).to_dict())
    assert queue.store.environment(job) == {"TOKEN": "hidden"}
    assert is_private(queue.store.path)


def test_corrupt_queue_file_raises_spec_error(tmp_path: Path) -> None:
    (tmp_path / "queue.sqlite").write_text("hello, hello, hello, hello, hello, hello, hello, hello" * 40)
    with pytest.raises(SpecError, match=r"queue.sqlite: the queue cannot be opened"):
        Store(tmp_path / "queue.sqlite")


@pytest.mark.soak
def test_polling_a_long_dependency_chain_is_fast(queue: QueueHarness) -> None:
    """The scheduler polls twice a second, so a poll must be fast even if each job depends on the previous one."""
    previous_job = queue.add(cores=4)
    for _ in range(300):
        previous_job = queue.add(after=[previous_job])
    queue.states(previous_job)
    started_at = time.process_time()
    assert queue.scheduler.poll()
    assert time.process_time() - started_at < 1.5


def test_unchanged_queue_is_not_rescanned(queue: QueueHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scanning 10,000 jobs at every poll would take half a core."""
    scans: list[bool] = []
    jobs = Store.jobs
    monkeypatch.setattr(Store, "jobs", lambda store, open_only=False: scans.append(open_only) or jobs(store, open_only))
    first, *_ = [queue.add(cores=4) for _ in range(3)]
    assert queue.scheduler.poll() and queue.scheduler.poll()
    scans.clear()
    assert queue.scheduler.poll() and not scans
    with Store(queue.store.path) as other_store:  # stands in for another process
        other_store.end(first, DONE, 0)
    assert queue.scheduler.poll() and scans
    assert queue.store.job(first + 1).state == RUNNING


def test_dead_supervisor_or_freed_disk_triggers_a_rescan(queue: QueueHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither event changes the database, so the scheduler has to detect both separately."""
    running = queue.add(cores=4)
    waiting = queue.add(cores=4, disk=1000)
    free = [500]
    usage = namedtuple("usage", "total free")
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: usage(10_000, free[0]))
    assert queue.states(running, waiting) == queue.states(running, waiting) == [RUNNING, WAITING]
    assert "of its disk are free" in queue.store.job(waiting).why
    monkeypatch.setattr(scheduler, "is_alive", lambda pid, mark: False)
    assert queue.states(running, waiting) == [INTERRUPTED, WAITING]
    monkeypatch.undo()
    assert queue.states(waiting) == [RUNNING]


def test_job_that_has_not_changed_is_not_read_again(queue: QueueHarness) -> None:
    """All open jobs are listed after every change, so unchanged ones come from a cache."""
    unchanged_id = queue.add()
    changed_id = queue.add()
    before = {job.id: job for job in queue.store.jobs(open_only=True)}
    queue.store.set_priority(changed_id, 3)
    after = {job.id: job for job in queue.store.jobs(open_only=True)}
    assert after[unchanged_id] is before[unchanged_id] and after[changed_id].priority == 3
