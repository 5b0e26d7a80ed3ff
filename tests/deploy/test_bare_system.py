"""Trains a program on a minimal Debian that has only the packages of a rented machine's first boot."""

import platform
import shutil
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest
from laboratory import CHECKOUT

from gossip.deploy.rented.first_boot import packages_script

pytestmark = [pytest.mark.root, pytest.mark.soak, pytest.mark.timeout(3600)]

PROGRAM = """
import cv2, numpy as np, torch, gossip.torch
assert "QT" in cv2.getBuildInformation(), "expected the OpenCV that has a GUI"
torch.manual_seed(0)
pictures = np.random.default_rng(0).random((64, 4, 4), np.float32)
x = torch.tensor(np.stack([cv2.resize(picture, (2, 2)).ravel() for picture in pictures]))
model = torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
loss_of = torch.compile(lambda x: (model(x) - x.sum(1, keepdim=True)).square().mean())
with gossip.torch.join(model, optimizer, steps=300) as swarm:
    for _ in swarm.range(300):
        optimizer.zero_grad()
        loss_of(x).backward()
        optimizer.step()
print("weights", *(f"{weight:.1f}" for weight in model.weight[0].tolist()))
"""
# Runs in new mount and network namespaces. $1 is the root, $2 this Python's packages, $3 the checkout, $4 this Python.
ENTER = """
set -e
ip link set lo up
mkdir -p "$1/packages" "$1/checkout" "$1/python"
mount -o bind,ro "$2" "$1/packages"
mount -o bind,ro "$3" "$1/checkout"
mount -o bind,ro "$4" "$1/python"
mount -t proc proc "$1/proc"
mount -t tmpfs tmpfs "$1/dev/shm"
exec chroot "$1" env -i -C /srv HOME=/srv PATH=/srv/env/bin:/usr/bin OMP_NUM_THREADS=1 \
    PYTHONPATH=/opencv:/checkout:/packages LD_LIBRARY_PATH=/python/lib sh -ec \
    'git --version; /python/bin/python3 -m venv env
    python -m gossip run --listen tcp://127.0.0.1:7700 -- python train.py'
"""


def test_opencv_and_torch_compile_work_with_the_packages_of_the_first_boot(tmp_path: Path) -> None:
    """This Python is mounted with its PyTorch, in place of the one that uv fetches for a rented machine."""
    if find_spec("torch") is None or not all(map(shutil.which, ("mmdebstrap", "unshare", "ip"))):
        pytest.skip("needs torch, mmdebstrap, unshare and ip")
    root, release = tmp_path / "root", platform.freedesktop_os_release()["VERSION_CODENAME"]
    bootstrap = ["mmdebstrap", "--quiet", "--variant=apt", "--include=python3", "--dpkgopt=force-unsafe-io"]
    (tmp_path / "boot.sh").write_text(f"umask 077\n{packages_script(runs_program=True)}")
    subprocess.run(
        [*bootstrap, f'--customize-hook=chroot "$1" sh -c "$(cat {tmp_path}/boot.sh)"', release, root], check=True
    )
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", root / "opencv"]
    subprocess.run([*pip, "opencv-python"], check=True)
    (root / "srv/train.py").write_text(PROGRAM)
    mounts = [sysconfig.get_path("purelib"), CHECKOUT, sys.base_prefix]
    enter = ["unshare", "--mount", "--net", "sh", "-c", ENTER, "enter", root, *mounts]
    result = subprocess.run(enter, capture_output=True, text=True, check=False)
    assert result.returncode == 0 and "weights 1.0 1.0 1.0 1.0" in result.stdout, result.stdout + result.stderr
    assert list(root.glob("tmp/torchinductor_*/**/*.so"))
