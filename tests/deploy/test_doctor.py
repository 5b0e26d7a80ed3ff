"""Tests the findings of `gossip doctor` about container limits and the kernel cache."""

import os
from pathlib import Path

import psutil
import pytest

from gossip.deploy import doctor
from gossip.kernels.cache_folder import TEMPORARY_NAME
from gossip.swarm.net.findings import BAD, OK, WARN, Finding


def finding(name: str, folder: Path) -> Finding:
    return next(result for result in doctor.check_machine(None, folder) if result.name == name)


@pytest.mark.posix("control groups")
def test_doctor_reports_the_limits_of_a_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Load on the machine's other cores is irrelevant, and the advice is a higher memory limit, not more swap."""
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr("gossip.deploy.doctor.load_average", lambda: 20.0)
    monkeypatch.setattr(doctor, "available_cores", lambda: 2)
    monkeypatch.setattr(doctor, "available_memory", lambda: min(100_000_000, psutil.virtual_memory().available))
    cores = finding("cores", tmp_path)
    memory = finding("memory", tmp_path)
    assert (cores.verdict, cores.found) == (OK, "2 available of 64, load 20.0")
    assert memory.verdict == BAD and memory.found.startswith("100.0 MB free") and "--memory" in memory.fix


def test_doctor_warns_about_a_temporary_kernel_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / f"{TEMPORARY_NAME}-0-0"))
    result = finding("kernel cache", tmp_path)
    assert result.verdict == WARN and "NUMBA_CACHE_DIR" in result.fix


@pytest.mark.parametrize(("hard_limit", "is_enough"), [(256, False), (10**6, True)])
def test_low_soft_limit_on_open_files_matters_only_if_it_cannot_be_raised(
    monkeypatch: pytest.MonkeyPatch, hard_limit: int, is_enough: bool
) -> None:
    monkeypatch.setattr(doctor, "open_files_limits", lambda: (256, hard_limit))
    assert (doctor._check_open_files() == doctor.Finding("open files", doctor.OK, "2048 at most")) is is_enough
