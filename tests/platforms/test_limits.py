"""Tests that the available cores and memory respect cgroup limits, using fake /proc and /sys files."""

import os
from pathlib import Path

import psutil
import pytest

from gossip.platforms.limits import available_cores, available_memory

# Lines of /proc/self/mountinfo. `top` is the cgroup at the root of the mount.
CGROUP_V1_MOUNT = "30 25 0:26 {top} /sys/fs/cgroup/{name} ro,nosuid shared:9 - cgroup cgroup rw,{name}\n"
CGROUP_V2_MOUNT = "31 25 0:27 {top} /sys/fs/cgroup ro,nosuid - cgroup2 cgroup2 rw,nsdelegate\n"
SYSFS_MOUNT = "22 28 0:21 / /sys rw,nosuid,nodev shared:7 - sysfs sysfs rw\n"


def write_fake_root(root: Path, *, group: str, mounts: str, **files: str) -> Path:
    """Write a fake root. The keys of `files` are paths in /sys/fs/cgroup, with __ for / and _dot_ for a dot."""
    contents = {"proc/self/cgroup": group, "proc/self/mountinfo": SYSFS_MOUNT + mounts}
    contents |= {f"sys/fs/cgroup/{name.replace('__', '/').replace('_dot_', '.')}": text for name, text in files.items()}
    for name, text in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@pytest.fixture(autouse=True)
def _many_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)), raising=False)


@pytest.mark.parametrize(
    ("quota", "cores"),
    [("max", 64), ("50000", 1), ("100000", 1), ("140000", 1), ("150000", 2), ("250000", 3), ("10000000", 64)],
)
def test_fraction_of_a_core_is_rounded_to_the_nearest(tmp_path: Path, quota: str, cores: int) -> None:
    """The thread count must follow the CPU quota: 64 threads on a quota of 1.5 cores would mostly be throttled."""
    root = write_fake_root(
        tmp_path, group="0::/\n", mounts=CGROUP_V2_MOUNT.format(top="/"), cpu_dot_max=f"{quota} 100000\n"
    )
    assert available_cores(root) == cores


def test_tightest_ancestor_cgroup_limit_applies(tmp_path: Path) -> None:
    """The service's slice has tighter limits than the service itself."""
    root = write_fake_root(
        tmp_path,
        group="0::/user.slice/a.service\n",
        mounts=CGROUP_V2_MOUNT.format(top="/"),
        user_dot_slice__a_dot_service__cpu_dot_max="max 100000\n",
        user_dot_slice__cpu_dot_max="300000 100000\n",
        user_dot_slice__a_dot_service__memory_dot_max="900000\n",
        user_dot_slice__memory_dot_max="500000\n",
        user_dot_slice__a_dot_service__memory_dot_current="100000\n",
        user_dot_slice__memory_dot_current="300000\n",
        user_dot_slice__memory_dot_stat="anon 5\ninactive_file 50000\n",
    )
    assert available_cores(root) == 3
    # The limit minus the usage, where reclaimable page cache (inactive_file) does not count as used.
    assert available_memory(root) == 500_000 - (300_000 - 50_000)


@pytest.mark.parametrize("top", ["/", "/docker/ab12"], ids=["host mount", "container mount"])
def test_cgroup_v1_limits_are_read(tmp_path: Path, top: str) -> None:
    """/proc/self/cgroup gives the host's path, but a container may mount only its own group."""
    prefix = "docker__ab12__" if top == "/" else ""
    root = write_fake_root(
        tmp_path,
        group="4:memory:/docker/ab12\n2:cpu,cpuacct:/docker/ab12\n1:name=systemd:/docker/ab12\n0::/\n",
        mounts=CGROUP_V1_MOUNT.format(top=top, name="cpu,cpuacct") + CGROUP_V1_MOUNT.format(top=top, name="memory"),
        **{
            f"cpu,cpuacct__{prefix}cpu_dot_cfs_quota_us": "200000\n",
            f"cpu,cpuacct__{prefix}cpu_dot_cfs_period_us": "100000\n",
            f"memory__{prefix}memory_dot_limit_in_bytes": "700000\n",
            f"memory__{prefix}memory_dot_usage_in_bytes": "400000\n",
            f"memory__{prefix}memory_dot_stat": "inactive_file 1\ntotal_inactive_file 100000\n",
        },
    )
    assert available_cores(root) == 2
    assert available_memory(root) == 400_000


def test_unlimited_cgroup_gives_the_whole_machine(tmp_path: Path) -> None:
    """In cgroup v1, -1 and a number near 2^63 mean unlimited."""
    root = write_fake_root(
        tmp_path,
        group="4:memory:/\n2:cpu:/\n",
        mounts=CGROUP_V1_MOUNT.format(top="/", name="cpu") + CGROUP_V1_MOUNT.format(top="/", name="memory"),
        cpu__cpu_dot_cfs_quota_us="-1\n",
        cpu__cpu_dot_cfs_period_us="100000\n",
        memory__memory_dot_limit_in_bytes="9223372036854771712\n",
        memory__memory_dot_usage_in_bytes="5\n",
    )
    for fake_root in (root, tmp_path / "no Linux"):
        assert available_cores(fake_root) == 64
        assert 0 < available_memory(fake_root) <= psutil.virtual_memory().total
