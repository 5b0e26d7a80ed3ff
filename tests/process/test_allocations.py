"""Tests which Slurm and PBS variables a queued command inherits from the batch job in which it was added."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from gossip.process.batch_systems import without_lost_ones

SLURM = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURMD_NODENAME": "c1", "PMI_RANK": "0"}
PBS = {"PBS_JOBID": "7.pbs", "PBS_O_WORKDIR": "/scratch", "PBS_NODEFILE": "/var/spool/pbs/aux/7.pbs"}
OWN = {"SLURM_CONF": "/etc/slurm.conf", "SLURM_ACCOUNT": "nets", "PBS_DEFAULT": "login", "TOKEN": "a"}


@pytest.fixture(params=[(SLURM, "squeue", " R"), (PBS, "qstat", "Job Id: 7.pbs\n    job_state = R")], ids=str)
def around(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The variables of a cluster's job, whose batch system says that it runs until there is a file `over`."""
    variables, program, told = request.param
    path = tmp_path / program
    path.write_text(f"#!/bin/sh\n[ -e {tmp_path}/over ] || echo '{told}'\n")
    path.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return variables


def test_one_that_is_not_ours_is_left_out(around: dict[str, str]) -> None:
    """The user's own settings are kept."""
    assert without_lost_ones(around | OWN) == OWN
    assert without_lost_ones(OWN | {"SLURM_NTASKS": "2"}) == OWN | {"SLURM_NTASKS": "2"}  # set by hand


def test_within_one_that_runs_its_commands_work(
    around: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the queue runs inside the same batch job, a local command may use that job's machines through srun."""
    for name, value in around.items():
        monkeypatch.setenv(name, value)
    assert without_lost_ones(around | OWN) == around | OWN
    assert without_lost_ones(around | OWN, is_elsewhere=True) == OWN
    (tmp_path / "over").touch()
    assert without_lost_ones(around | OWN) == OWN
