"""Tests the srun command line that the job queue builds for Slurm.

On a cluster with hyper-threading, wrong options would start several copies of a job. The real cluster in
test_remote_process.py has no hyper-threading and cannot reveal that, so the options are checked here.
"""

from types import SimpleNamespace

from gossip.apps.queue.backends import SlurmBackend


def test_slurm_starts_one_copy() -> None:
    """--ntasks=1 is required: with --cpus-per-task alone, srun starts as many tasks per node as fit (see srun(1))."""
    job = SimpleNamespace(name="a", id=1, added=0.0, cores=2, memory=0, gpus=0, limit_s=0, command=["true"])
    argv = SlurmBackend().command_line(job)
    assert {"--nodes=1", "--ntasks=1", "--cpus-per-task=2"} <= set(argv[: argv.index("--")])
