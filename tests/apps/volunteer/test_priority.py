"""Tests running a process at the lowest priority, and on a share of the cores."""

import math
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import cast

import psutil
import pytest

from gossip.platforms.priority import CpuThrottle, limit_cores, restore_session_priority, set_lowest_priority


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_lowest_priority_sets_nice_scheduler_and_io_class() -> None:
    """The process's children inherit these settings."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        limit_cores(psutil.Process(process.pid), cores=0.5)
        set_lowest_priority(psutil.Process(process.pid))
        assert os.getpriority(os.PRIO_PROCESS, process.pid) == 19
        assert os.sched_getscheduler(process.pid) == os.SCHED_IDLE
        assert psutil.Process(process.pid).ionice().ioclass == psutil.IOPRIO_CLASS_IDLE
        assert len(psutil.Process(process.pid).cpu_affinity()) == 1
        process.communicate()


@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="needs Linux with autogroups")
def test_autogroup_priority_is_lowered_and_can_be_restored() -> None:
    """Linux autogroups divide CPU time equally among sessions, so the whole session's priority must be lowered."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as process:
        set_lowest_priority(psutil.Process(process.pid))
        assert Path(f"/proc/{process.pid}/autogroup").read_text().split()[-2:] == ["nice", "19"]
        deadline = time.perf_counter() + 10
        while not Path(f"/proc/{process.pid}/autogroup").read_text().endswith("nice 0\n"):
            assert time.perf_counter() < deadline
            restore_session_priority(process.pid)  # the kernel allows unprivileged users ten such changes a second
        process.communicate()


@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="needs Linux with autogroups")
def test_shared_session_keeps_its_autogroup_priority() -> None:
    """Lowering a shared session's priority would slow all the user's programs in that session."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        file = Path(f"/proc/{process.pid}/autogroup")
        # The file is empty if the tests run in init's session.
        before = file.read_text()
        set_lowest_priority(psutil.Process(process.pid))
        assert file.read_text() == before
        process.communicate()


class Process:
    """A fake process that records whether it is suspended."""

    is_suspended = False

    def suspend(self) -> None:
        self.is_suspended = True

    def resume(self) -> None:
        self.is_suspended = False


@pytest.mark.parametrize("cores", [0.1, 0.5, 1.5])
def test_throttle_enforces_fractional_cores(cores: float) -> None:
    """No suspension may exceed a second, or peers would consider the node dead."""
    process = Process()
    throttle = CpuThrottle(cast(psutil.Process, process), cores)
    now = running_clock = 100.3  # `running_clock` advances only while the process is not suspended
    while now < 200.3:
        due_s = throttle.poll(now)
        assert 0.001 <= due_s <= 1
        now += due_s
        running_clock += 0.0 if process.is_suspended else due_s
    assert (running_clock - 100.3) / (now - 100.3) == pytest.approx(cores / math.ceil(cores), abs=0.01)
    throttle.end()
    assert not process.is_suspended


def test_throttle_is_inactive_for_whole_cores() -> None:
    """CPU affinity already enforces a whole number of cores."""
    process = Process()
    assert CpuThrottle(cast(psutil.Process, process), 2.0).poll(0.9) == math.inf and not process.is_suspended
