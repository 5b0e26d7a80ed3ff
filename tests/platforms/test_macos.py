"""Tests macOS-specific behaviour, simulated on any POSIX system.

They cover efficiency cores, the low limit on open files, Python without root certificates, and the Makefile.
"""

import os
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossip.platforms import limits

pytestmark = pytest.mark.posix("stand-ins for macOS")
CHECKOUT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("levels", "expected"),
    [({"Performance": 11, "Efficiency": 4}, 11), ({"Super": 5, "Performance": 10}, 15), ({}, 15)],
)
def test_efficiency_cores_get_no_threads(
    levels: dict[str, int], expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = [
        f"hw.perflevel{n}.logicalcpu: {levels[name]}\nhw.perflevel{n}.name: {name}" for n, name in enumerate(levels)
    ]
    monkeypatch.setattr(limits, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(limits, "SYSCTL", ("echo", "\n".join(lines)))
    monkeypatch.setattr(limits, "available_cores", lambda root: 15)
    monkeypatch.setattr(limits, "_core_capacities", lambda root: [])
    monkeypatch.setattr(limits, "_efficiency_cores", limits._efficiency_cores.__wrapped__)
    cores = limits.CoreAllocator("auto", "no-such-node")
    assert cores.threads() == cores.max_threads() == expected
    assert limits.CoreAllocator(15).threads() == 15


def test_transport_raises_the_limit_on_open_files() -> None:
    import resource

    from loopback import LoopbackNode

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        LoopbackNode().close()
        assert limits.open_files_limits()[0] >= 128 * 7  # 128 connections with 7 file descriptors each
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize(
    ("has_named_python", "default", "maker"),
    [
        (True, 15, "python3.14"),
        (False, 14, "python3"),
        (False, 9, "--python 3.14 python"),
        (False, 15, "--python 3.14 python"),
    ],
)
def test_make_finds_or_fetches_its_python(tmp_path: Path, has_named_python: bool, default: int, maker: str) -> None:
    """Apple's own Python is 3.9."""
    programs = {"python3": f"echo 3.{default}", "python3.14": "echo 3.14" if has_named_python else "false"}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    command = ["make", "--dry-run", "-f", CHECKOUT / "Makefile", "SOURCES=", "install"]
    plan = subprocess.check_output(command, cwd=tmp_path, env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}, text=True)
    assert f"{maker} -m venv .venv" in plan
