"""Tests the command lines of remote backends. The cluster in test_remote_process.py has no hyper-threading."""

from __future__ import annotations

from types import SimpleNamespace

from gossip.apps.queue.backends import SlurmBackend


def test_slurm_starts_one_copy() -> None:
    """srun(1): with --cpus-per-task alone, "as many tasks will be allocated per node as possible"."""
    job = SimpleNamespace(name="a", id=1, added=0.0, cores=2, memory=0, gpus=0, limit_s=0, command=["true"])
    argv = SlurmBackend().command_line(job)
    assert {"--nodes=1", "--ntasks=1", "--cpus-per-task=2"} <= set(argv[: argv.index("--")])
