"""Tests which Slurm and PBS variables a queued command inherits from the batch job in which it was added."""

import os
from pathlib import Path

import pytest

from gossip.platforms.process.batch_systems import without_stale_job_variables

SLURM = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURMD_NODENAME": "c1", "PMI_RANK": "0"}
PBS = {"PBS_JOBID": "7.pbs", "PBS_O_WORKDIR": "/scratch", "PBS_NODEFILE": "/var/spool/pbs/aux/7.pbs"}
USER_SETTINGS = {"SLURM_CONF": "/etc/slurm.conf", "SLURM_ACCOUNT": "nets", "PBS_DEFAULT": "login", "TOKEN": "a"}


@pytest.fixture(params=[(SLURM, "squeue", " R"), (PBS, "qstat", "Job Id: 7.pbs\n    job_state = R")], ids=str)
def job_variables(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """A batch job's environment variables. A fake squeue or qstat reports it as running until a file `over` exists."""
    variables, program, output = request.param
    path = tmp_path / program
    path.write_text(f"#!/bin/sh\n[ -e {tmp_path}/over ] || echo '{output}'\n")
    path.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return variables


def test_variables_of_another_job_are_removed(job_variables: dict[str, str]) -> None:
    """The user's own settings are kept."""
    assert without_stale_job_variables(job_variables | USER_SETTINGS) == USER_SETTINGS
    # Without SLURM_JOB_ID there is no job, so the user must have set this variable, and it is kept.
    user_variables = USER_SETTINGS | {"SLURM_NTASKS": "2"}
    assert without_stale_job_variables(user_variables) == user_variables


def test_variables_of_the_enclosing_job_are_kept_while_it_runs(
    job_variables: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If `gossip queue` runs inside the same batch job, a local command may use that job's machines through srun."""
    for name, value in job_variables.items():
        monkeypatch.setenv(name, value)
    assert without_stale_job_variables(job_variables | USER_SETTINGS) == job_variables | USER_SETTINGS
    assert without_stale_job_variables(job_variables | USER_SETTINGS, runs_as_new_job=True) == USER_SETTINGS
    (tmp_path / "over").touch()
    assert without_stale_job_variables(job_variables | USER_SETTINGS) == USER_SETTINGS
