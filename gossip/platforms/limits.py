"""Cores and memory that this process may use: those of the machine, within the limits of its container or service.

Linux limits a process by its control group and by every group above it (man cgroups; the kernel's cgroup-v2.rst, and
sched-bwc.rst and memory.rst for version 1). A container often sees only its own group, which appears as the root.
"""

import contextlib
import functools
import itertools
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Literal

if sys.platform == "win32":
    from gossip.platforms import windows
else:
    import resource

ROOT = Path("/")
PROCESS_NAME = "gossip-node"  # Linux keeps 15 characters of a name
COUNT_EVERY_S = 5.0  # interval at which the nodes on this machine are counted
WINDOWS_NODES_MAX = 64  # the most nodes that can be counted on one Windows machine
# The name of the C function that yields the CPU to other threads.
YIELD_FUNCTION = "SwitchToThread" if sys.platform == "win32" else "sched_yield"
SYSCTL = ("/usr/sbin/sysctl", "hw")
_OWN_NAME = Path("/proc/self/comm")
# For each cgroup version: (the file with the memory limit, the file with the usage, the file cache's key in
# memory.stat).
_MEMORY_FILES = {
    1: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
    2: ("memory.max", "memory.current", "inactive_file"),
}
ControlGroup = tuple[Path, int]  # a group's folder, and the version of its files: 1 or 2


def thread_time() -> float:
    """Return this thread's CPU time in seconds.

    On Windows, return elapsed time instead, because the CPU clock's 16 ms resolution is too coarse to time a training
    step.
    """
    return time.perf_counter() if sys.platform == "win32" else time.thread_time()


def load_average() -> float:
    """Return the machine's load average, in cores. Windows keeps none, so CPU usage is sampled there for 0.1 s."""
    if sys.platform == "win32":
        import psutil

        return psutil.cpu_percent(0.1) / 100 * (os.cpu_count() or 1)
    return os.getloadavg()[0]


def open_files_limits() -> tuple[int, int]:
    """Return this process's soft and hard limits on open files."""
    if sys.platform == "win32":
        return 8192, 8192  # the C runtime's fixed limit on file descriptors
    soft, hard = (sys.maxsize if n == resource.RLIM_INFINITY else n for n in resource.getrlimit(resource.RLIMIT_NOFILE))
    return soft, hard


def allow_open_files(wanted: int) -> int:
    """Raise this process's limit on open files towards `wanted`, as far as allowed, and return the new limit."""
    if sys.platform == "win32":
        return 512  # the most sockets that select() accepts on Windows
    soft, hard = open_files_limits()
    allowed = min(wanted, hard)
    if soft < allowed:
        with contextlib.suppress(OSError, ValueError):  # macOS has a lower maximum than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
            return allowed
    return soft


def available_cores(root: Path = ROOT) -> int:
    """Return the number of cores that this process may use, at least 1. proc and sys are mounted under `root`."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    # Round a fractional CPU quota to the nearest integer. Rounding up gets the threads throttled, and rounding down
    # leaves part of the quota unused.
    return max(1, min([cores, *(int(quota + 0.5) for quota in _cpu_quotas(root))]))


def training_cores(root: Path = ROOT) -> int:
    """Return the number of cores to train on, excluding slow ones on macOS and Linux.

    Each thread computes an equal part of a step, so a thread on a slow core would hold up all other threads.
    """
    cores = available_cores(root)
    # So n threads are n times as fast as the slowest of the n fastest cores. Many slow cores can beat a few fast ones.
    if capacities := _core_capacities(root)[:cores]:
        return max((count * capacity, count) for count, capacity in enumerate(capacities, 1))[1]
    return max(1, cores - _efficiency_cores())


def _core_capacities(root: Path) -> list[int]:
    """Return the relative speeds of the cores that this process may use, fastest first, if Linux states them all."""
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else ()
    texts = [_read_text(root / f"sys/devices/system/cpu/cpu{core}/cpu_capacity").strip() for core in cores]
    return sorted(map(int, texts), reverse=True) if all(map(str.isdigit, texts)) else []


@functools.cache
def _efficiency_cores() -> int:
    """Return the number of slow cores on Apple silicon, and 0 elsewhere or if it is unknown."""
    if sys.platform != "darwin":
        return 0
    try:
        output = subprocess.run(SYSCTL, stdin=subprocess.DEVNULL, capture_output=True, timeout=5, check=False).stdout
    except OSError, subprocess.SubprocessError:
        return 0
    # Select the slow performance levels by name and not by index, because on an M5 Pro the second level is fast too,
    # and has most of the cores.
    slow_levels = re.findall(rb"perflevel(\d+)\.name: Efficiency", output)
    counts = re.findall(rb"perflevel(\d+)\.logicalcpu: (\d+)", output)
    return sum(int(count) for level, count in counts if level in slow_levels)


def available_memory(root: Path = ROOT) -> int:
    """Return the bytes that can be allocated before something is swapped out or killed."""
    import psutil

    return min([psutil.virtual_memory().available, *_free_memory_in_cgroups(root)])


def memory_limit_bytes(root: Path = ROOT) -> int:
    """Return the total memory of this machine or container in bytes, whether it is free or not."""
    import psutil

    limits = [_read_text(folder / _MEMORY_FILES[version][0]).strip() for folder, version in _groups(root, "memory")]
    total = psutil.virtual_memory().total
    return min([total, *(int(limit) for limit in limits if limit.isdigit())])


class CoreAllocator:
    """Divides the machine's cores equally among its training nodes. Entering the context registers this process.

    A node renames its process to gossip-node (visible in `top`), and counts the processes with that name. This needs no
    shared writable folder, works across users, systemd units and cron jobs, and leaves no stale entry when a node is
    killed. If another program uses the same name, nodes use fewer threads. If /proc hides other processes (hidepid, a
    container), a node counts only the visible processes. Without /proc, as on macOS, it counts the user's `gossip node`
    commands. On Windows each node creates a named event, and the events are counted.
    """

    def __init__(self, wanted: int | Literal["auto"], process_name: str = PROCESS_NAME) -> None:
        """Configure the number of threads.

        Args:
            wanted: A number of threads, or "auto" for an equal share.
            process_name: The name of all processes that share the cores.
        """
        self._wanted = wanted
        self._process_name = process_name
        self._registration = contextlib.ExitStack()
        self._threads = 1
        self._next_count_at = 0.0

    def __enter__(self) -> CoreAllocator:
        if sys.platform == "win32":
            if event := next(filter(None, map(windows.create_event, _event_names(self._process_name))), None):
                self._registration.callback(windows.close, event)
        else:
            with contextlib.suppress(OSError):
                self._registration.callback(_OWN_NAME.write_text, _OWN_NAME.read_text().rstrip("\n"))
                _OWN_NAME.write_text(self._process_name)
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._registration.close()

    def max_threads(self) -> int:
        """Return the largest value that `threads` can return."""
        return training_cores() if self._wanted == "auto" else self._wanted

    def threads(self) -> int:
        """Return the number of threads to use now, at least 1. The nodes are recounted every COUNT_EVERY_S seconds."""
        if self._wanted != "auto":
            return self._wanted
        if time.perf_counter() >= self._next_count_at:
            self._next_count_at = time.perf_counter() + COUNT_EVERY_S
            self._threads = max(1, training_cores() // max(1, _count_processes(self._process_name)))
        return self._threads


def _count_processes(name: str) -> int:
    """Return how many living processes have this name."""
    if sys.platform == "win32":
        return sum(map(windows.has_event, _event_names(name)))
    if not _OWN_NAME.exists():
        return 1 + _count_other_node_processes()
    return sum(_is_alive(path.parent) for path in Path("/proc").glob("[0-9]*/comm") if _read_text(path) == f"{name}\n")


def _event_names(name: str) -> list[str]:
    return [f"Global\\{name}-{number}" for number in range(WINDOWS_NODES_MAX)]


def _count_other_node_processes() -> int:
    import psutil

    count = 0
    for process in psutil.process_iter(["cmdline"]):
        argv = [PurePosixPath(word).name for word in process.info["cmdline"] or ()]
        is_python = bool(argv) and argv[0].lower().startswith("python")  # excludes wrappers like sh or `time`
        if is_python and ("gossip", "node") in itertools.pairwise(argv) and process.pid != os.getpid():
            count += 1
    return count


def _is_alive(process: Path) -> bool:
    """Return whether the process with this /proc folder is running. A zombie counts as ended."""
    # The state is the letter after the bracketed name: Z for a zombie, and X for a dead process.
    return _read_text(process / "stat").rpartition(") ")[2][:1] not in ("", "Z", "X")


def _cpu_quotas(root: Path) -> Iterator[float]:
    """Yield the CPU time that each group grants, in cores."""
    for folder, version in _groups(root, "cpu"):
        if version == 2:
            quota, period = (*_read_text(folder / "cpu.max").split(), "max", "")[:2]
        else:
            quota, period = (_read_text(folder / f"cpu.cfs_{name}_us").strip() for name in ("quota", "period"))
        if quota.isdigit() and period.isdigit() and int(period):  # else "max", -1, or no such file
            yield int(quota) / int(period)


def _free_memory_in_cgroups(root: Path) -> Iterator[int]:
    """Yield the free bytes of each control group with a limit. The file cache counts as free: it can be reclaimed."""
    for folder, version in _groups(root, "memory"):
        limit_file, usage_file, cache_key = _MEMORY_FILES[version]
        limit, usage = (_read_text(folder / name).strip() for name in (limit_file, usage_file))
        if limit.isdigit():
            counters = _read_text(folder / "memory.stat").split()
            cache = dict(zip(counters[::2], counters[1::2], strict=False)).get(cache_key, "0")
            yield max(0, int(limit) - max(0, int(usage or 0) - int(cache)))


def _groups(root: Path, controller: str) -> Iterator[ControlGroup]:
    """Yield this process's control group and its visible ancestors, if the system has control groups."""
    cgroup_paths: dict[str, PurePosixPath] = {}  # by controller; "" for version 2
    for line in _read_text(root / "proc/self/cgroup").splitlines():
        _, names, path = line.split(":", 2)
        cgroup_paths |= dict.fromkeys(names.split(","), PurePosixPath(path))
    for line in _read_text(root / "proc/self/mountinfo").splitlines():  # man proc_pid_mountinfo
        mount, _, filesystem = line.partition(" - ")
        mount_root, mount_point = mount.split()[3:5]
        kind, _, options = filesystem.split(" ", 2)
        name = {"cgroup": controller, "cgroup2": ""}.get(kind)
        if name not in cgroup_paths or (name and name not in options.split(",")):
            continue
        # A path outside the mounted subtree belongs to the container's host and is not visible. Use the root instead.
        relative = (
            cgroup_paths[name].relative_to(mount_root)
            if cgroup_paths[name].is_relative_to(mount_root)
            else PurePosixPath()
        )
        for group in (relative, *relative.parents):
            yield root / mount_point.lstrip("/") / group, 1 if name else 2


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:  # no such limit, or the process has ended meanwhile
        return ""
