"""Installs each rival package into a virtual environment of its own, since their requirements conflict."""

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from gossip.errors import GossipError
from harness.cli import log_progress

REQUIREMENTS = {"hivemind": "hivemind==1.1.12", "flower": "flwr==1.47.0"}


def python_for(method: str) -> Path:
    """Return the interpreter that runs a method, and install the method's package on first use.

    A rival's environment falls back on the packages of the current one, so all tools use the same build of PyTorch.

    Raises:
        GossipError: If pip cannot install the package.
    """
    if method not in REQUIREMENTS:
        return Path(sys.executable)
    requirement = REQUIREMENTS[method]
    folder = Path(sys.prefix, "race", requirement.replace("==", "-"))
    python = folder / "bin" / "python"
    if (folder / "installed").exists():
        return python
    log_progress(f"installing {requirement} into {folder}, once")
    shutil.rmtree(folder, ignore_errors=True)
    venv.create(folder, symlinks=True, with_pip=True)
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    (site_packages / "parent.pth").write_text(sysconfig.get_path("purelib"), encoding="utf-8")
    pip = subprocess.run(
        [python, "-m", "pip", "install", "-q", requirement], capture_output=True, text=True, check=False
    )
    if pip.returncode:
        raise GossipError(f"cannot install {requirement}; use --only method=NAME for the others\n{pip.stderr[-1000:]}")
    (folder / "installed").touch()
    return python
