"""Tests that a deployed program uses the GPUs that it was given, with stand-ins for the driver and the libraries."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.deploy.ssh.remote.installing import KEEP_OWN_GPU
from gossip.deploy.supervisor import gpu_check
from gossip.deploy.supervisor.command import Member, environment
from gossip.errors import GossipError

pytestmark = pytest.mark.posix("ssh hosts")


def variables_of(tmp_path: Path, gpu: str = "") -> dict[str, str]:
    member = Member(root=str(tmp_path), node="n0", command=("true",), owner="", port=0, gpu=gpu)
    return environment(member, NodeFolder(tmp_path), {})


@pytest.mark.parametrize(
    ("source", "visible", "is_refused"),
    [
        ("from transformers import Trainer", "0", True),
        ("import os, torch", "", False),
        ("import jax, torch", "0", False),
        ("import numpy", "0", False),
    ],
)
def test_program_is_refused_if_none_of_its_libraries_can_use_the_gpu(
    source: str, visible: str, is_refused: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(source)
    (tmp_path / "torch.py").write_text("raise RuntimeError('the driver is too old')")
    (tmp_path / "jax.py").write_text("import os; os._exit(0)")
    monkeypatch.setattr(gpu_check, "output_or_empty", lambda *_: "535.1\n")
    monkeypatch.setattr(gpu_check, "find_spec", lambda name: name != "tensorflow")
    variables = os.environ | {"PYTHONPATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": visible}
    if is_refused:
        with pytest.raises(GossipError, match=r"PyTorch cannot .* driver 535\.1 .*too old.*require a build.*on CPUs"):
            gpu_check.check_gpu(["python", "train.py"], project, variables)
    else:
        assert gpu_check.check_gpu(["python", "train.py"], project, variables) is None


def test_member_keeps_its_gpu_when_its_program_chooses_the_first(tmp_path: Path) -> None:
    choose = "os.environ['CUDA_VISIBLE_DEVICES'] = '{}'; os.system('echo [$CUDA_VISIBLE_DEVICES]')\n"
    argv = [sys.executable, "-c", KEEP_OWN_GPU + choose.format("0") + choose.format("")]
    result = subprocess.run(argv, env=variables_of(tmp_path, gpu="1"), capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["[1]", "[]"]


@pytest.mark.slow
def test_lightning_starts_a_process_for_each_device_in_a_slurm_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would otherwise take the job's one task for the whole world, and still give it only a part of the data."""
    lightning = pytest.importorskip("lightning")
    for name, value in {"NTASKS": "1", "PROCID": "0", "LOCALID": "0", "NODEID": "0", "JOB_NAME": "gossip-1"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    monkeypatch.setenv("SLURM_JOB_NAME", variables_of(tmp_path)["SLURM_JOB_NAME"])
    strategy = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", logger=False).strategy
    assert strategy.world_size == 2 and not strategy.cluster_environment.creates_processes_externally
