"""Tests the queue's scheduling order, its resource limits, and recovery from interruptions."""

from __future__ import annotations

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
from gossip.process.processes import mark_of

MACHINE = Capacity(cores=4, memory=8 << 30, gpus=2)


class Played:
    """A real store and scheduler without job processes. The test ends the jobs itself."""

    def __init__(self, folder: Path) -> None:
        self.store = Store(folder / "queue.sqlite")
        self.scheduler = Scheduler(self.store, MACHINE, self._start)

    def add(self, **fields: Any) -> int:
        return self.store.add(["true"], folder="/", **{"cores": 1, **fields})

    def _start(self, job: Any) -> int:
        assert self.store.begin(job.id, os.getpid(), mark_of(os.getpid()), "")
        return os.getpid()

    def states(self, *numbers: int) -> list[str]:
        """Poll the scheduler once, and return the states of the jobs."""
        self.scheduler.poll()
        return [self.store.job(number).state for number in numbers]


@pytest.fixture
def played(tmp_path: Path) -> Played:
    return Played(tmp_path)


def test_jobs_share_the_machine(played: Played) -> None:
    """Otherwise a stream of small jobs could starve a large one."""
    first, large, small = played.add(cores=3), played.add(cores=4), played.add(cores=1)
    assert played.states(first, large, small) == [RUNNING, WAITING, WAITING]
    played.store.end(first, DONE, 0)
    assert played.states(large, small) == [RUNNING, WAITING]


def test_higher_priorities_run_first(played: Played) -> None:
    low, high = played.add(cores=4), played.add(cores=4, priority=5)
    assert played.states(low, high) == [WAITING, RUNNING]


def test_a_job_waits_for_others(played: Played) -> None:
    """Later jobs may overtake it. If a dependency fails, the job becomes impossible."""
    first = played.add()
    second, third = played.add(after=[first]), played.add()
    assert played.states(second, third) == [WAITING, RUNNING]
    played.store.end(first, FAILED, 1, "exit status 1")
    assert played.states(second) == [IMPOSSIBLE]
    assert played.store.job(second).why == f"job {first}, which must be done before, is failed"
    with pytest.raises(SpecError, match="--after 99: no such job"):
        played.add(after=[99])


def test_every_job_has_its_own_cards(played: Played) -> None:
    jobs = [played.add(gpus=1) for _ in range(3)]
    assert played.states(*jobs) == [RUNNING, RUNNING, WAITING]
    assert sorted(played.store.job(number).cards for number in jobs[:2]) == [(0,), (1,)]


def test_a_job_elsewhere_takes_nothing_here(played: Played) -> None:
    """A waiting local job does not block remote ones, and a host runs one job per slot."""
    played.states(played.add(cores=4))
    large, *others = played.add(cores=4), *(played.add(place="lab1 slots=2", cores=9, gpus=2) for _ in range(3))
    assert played.states(large, *others) == [WAITING, RUNNING, RUNNING, WAITING]
    assert played.store.job(others[0]).cards == ()
    assert played.states(played.add(place="lab2")) == [RUNNING]


def test_a_job_waits_for_free_disk(played: Played) -> None:
    """Later jobs may overtake it, since they might free the space."""
    disk = shutil.disk_usage("/")
    job, other = played.add(disk=disk.free + (disk.total - disk.free) // 2), played.add()
    assert played.states(job, other) == [WAITING, RUNNING]
    assert "of its disk are free" in played.store.job(job).why


def test_what_can_never_run_is_told(played: Played) -> None:
    wants = {"cores": 5}, {"memory": 9 << 30}, {"gpus": 3}, {"disk": 1 << 60}
    assert played.states(*(played.add(**want) for want in wants)) == [IMPOSSIBLE] * 4


def test_a_job_that_fails_is_tried_again(played: Played) -> None:
    job = played.add(retries=1)
    assert played.states(job) == [RUNNING]
    played.store.end(job, FAILED, 1, "exit status 1")
    assert played.states(job) == [RUNNING]
    played.store.end(job, FAILED, 1, "exit status 1")
    assert played.states(job) == [FAILED]


def test_a_job_that_was_cut_off_is_named(played: Played) -> None:
    """After a reboot, the supervisor's pid belongs to another process."""
    job = played.add()
    played.store.claim(job)
    played.store.begin(job, os.getpid(), "another boot 1.00", "")
    assert played.states(job) == [INTERRUPTED]
    played.store.again(job)
    assert played.states(job) == [RUNNING]


def test_what_was_cut_off_here_may_still_run_elsewhere(played: Played, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its command may run until the host ends it. Only then is the job retried, or its cancellation completed."""
    job, cancelled = (played.add(place=place, retries=1) for place in ("lab1", "lab2"))
    for number in (job, cancelled):
        played.store.claim(number)
        played.store.begin(number, os.getpid(), "another boot 1.00", "")
    played.store.cancel(cancelled)
    assert played.states(job, cancelled) == [RUNNING, CANCELLED]
    assert played.store.job(job).tries == 1 and played.store.job(cancelled).pid
    now = time.perf_counter()
    monkeypatch.setattr(time, "perf_counter", lambda: now + 60)
    assert played.states(job, cancelled) == [RUNNING, CANCELLED]
    assert played.store.job(job).tries == 2 and not played.store.job(cancelled).pid


def test_a_claimed_job_that_never_began_waits_again(played: Played) -> None:
    """The machine went down between the claim and the start: the command has not run."""
    job = played.add()
    played.store.claim(job)
    assert played.store.job(job).state == CLAIMED
    assert played.states(job) == [RUNNING]


def test_a_job_begins_once(played: Played) -> None:
    """A job can have two supervisors if the scheduler was killed after starting the first."""
    job = played.add()
    played.store.claim(job)
    assert [played.store.begin(job, 1, "", "") for _ in range(2)] == [True, False]
    assert not played.store.claim(job)


def test_a_cancelled_job_does_not_begin(played: Played) -> None:
    job = played.add()
    played.store.claim(job)
    played.store.cancel(job)
    assert not played.store.begin(job, 1, "", "")


def test_a_cancelled_job_takes_room_until_it_has_ended(played: Played) -> None:
    """It may still be saving. If it is requeued meanwhile, the two copies must not overlap."""
    job, other = played.add(cores=4), played.add(cores=4)
    assert played.states(job) == [RUNNING]
    played.store.cancel(job)
    assert played.states(job, other) == [CANCELLED, WAITING]
    played.store.again(job)
    assert played.states(job, other) == [WAITING, WAITING]
    played.store.end(job, FAILED, why="cancelled")  # its supervisor says that it has ended
    assert played.states(job, other) == [RUNNING, WAITING]


def test_only_a_waiting_job_is_moved(played: Played) -> None:
    job = played.add()
    played.store.set_priority(job, -5)
    assert played.states(job) == [RUNNING]
    with pytest.raises(SpecError, match="job 1 is running; expected one that waits"):
        played.store.set_priority(job, 5)


def test_what_a_job_was_given_stays_secret(played: Played) -> None:
    """The environment may hold passwords, so it is hidden from the board and from other users."""
    job = played.add(environment={"TOKEN": "hidden"})
    assert "hidden" not in str(played.store.job(job).shown())
    assert played.store.environment(job) == {"TOKEN": "hidden"}
    assert is_private(played.store.path)


def test_a_file_that_is_no_queue_is_named(tmp_path: Path) -> None:
    (tmp_path / "queue.sqlite").write_text("hello, hello, hello, hello, hello, hello, hello, hello" * 40)
    with pytest.raises(SpecError, match=r"queue.sqlite: the queue cannot be opened"):
        Store(tmp_path / "queue.sqlite")


@pytest.mark.slow
def test_a_long_chain_costs_little(played: Played) -> None:
    """The scheduler polls twice a second, even if each job depends on the previous one."""
    before = played.add(cores=4)
    for _ in range(300):
        before = played.add(after=[before])
    played.states(before)
    began = time.process_time()
    assert played.scheduler.poll()
    assert time.process_time() - began < 1.5


def test_a_queue_that_waits_is_left_alone(played: Played, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scanning 10,000 jobs at every poll would take half a core."""
    scans: list[bool] = []
    jobs = Store.jobs
    monkeypatch.setattr(Store, "jobs", lambda store, is_open=False: scans.append(is_open) or jobs(store, is_open))
    first, *_ = [played.add(cores=4) for _ in range(3)]
    assert played.scheduler.poll() and played.scheduler.poll()
    scans.clear()
    assert played.scheduler.poll() and not scans
    with Store(played.store.path) as other:  # stands in for another process
        other.end(first, DONE, 0)
    assert played.scheduler.poll() and scans
    assert played.store.job(first + 1).state == RUNNING


def test_what_no_job_tells_wakes_the_scheduler_too(played: Played, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither of these changes the database."""
    running, waiting = played.add(cores=4), played.add(cores=4, disk=1000)
    free = [500]
    usage = namedtuple("usage", "total free")
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: usage(10_000, free[0]))
    assert played.states(running, waiting) == played.states(running, waiting) == [RUNNING, WAITING]
    assert "of its disk are free" in played.store.job(waiting).why
    monkeypatch.setattr(scheduler, "is_alive", lambda pid, mark: False)
    assert played.states(running, waiting) == [INTERRUPTED, WAITING]
    monkeypatch.undo()
    assert played.states(waiting) == [RUNNING]


def test_a_job_that_has_not_changed_is_not_read_again(played: Played) -> None:
    """All open jobs are listed after every change, so unchanged ones come from a cache."""
    one, other = played.add(), played.add()
    before = {job.id: job for job in played.store.jobs(is_open=True)}
    played.store.set_priority(other, 3)
    after = {job.id: job for job in played.store.jobs(is_open=True)}
    assert after[one] is before[one] and after[other].priority == 3
