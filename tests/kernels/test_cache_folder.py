"""Tests that kernels compile without a usual cache folder, as in read-only containers or without a home."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import gossip
from gossip.errors import GossipError
from gossip.kernels import cache_folder

COMPILE = (
    "import numpy; from gossip.builtin.kernels.team import spin_until_started; "
    "spin_until_started(numpy.zeros(99, numpy.int64), 1)"
)


@pytest.fixture
def temp_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "tmp"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


@pytest.mark.soak
def test_cache_falls_back_to_temporary_folder(tmp_path: Path, temp_folder: Path) -> None:
    """Numba alone would fail with "no locator available".

    The test puts files in place of the usual cache folders, because permissions would not stop root.
    """
    shutil.copytree(Path(gossip.__file__).parent, tmp_path / "gossip", ignore=shutil.ignore_patterns("__pycache__"))
    for kernels in tmp_path.rglob("kernels"):
        (kernels / "__pycache__").touch()
    environment = {
        name: value for name, value in os.environ.items() if name not in ("NUMBA_CACHE_DIR", "XDG_CACHE_HOME")
    }
    environment |= {"HOME": os.devnull, "TMPDIR": str(temp_folder)}
    stderr_outputs = [
        subprocess.run(
            [sys.executable, "-c", COMPILE],
            cwd=tmp_path,  # so that Python imports the copied package
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        ).stderr
        for _ in range(2)
    ]
    assert stderr_outputs[0].count("\n") == 1 and "NUMBA_CACHE_DIR" in stderr_outputs[0]
    assert stderr_outputs[1] == "", "the second process must reuse the kernel that the first process compiled"
    (folder,) = temp_folder.iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700


@pytest.mark.posix("a temporary folder that users share")
def test_temporary_cache_skips_folders_that_others_can_write(temp_folder: Path) -> None:
    """Cached code is executed, and any user can create a folder or a symlink with that name in /tmp."""
    name = f"{cache_folder.TEMPORARY_NAME}-{os.geteuid()}"
    (temp_folder / f"{name}-0").mkdir()
    (temp_folder / f"{name}-0").chmod(0o777)
    (temp_folder / "elsewhere").mkdir(mode=0o700)
    (temp_folder / f"{name}-1").symlink_to(temp_folder / "elsewhere")
    assert cache_folder._temporary_folder() == temp_folder / f"{name}-2"


def test_missing_temporary_folder_raises_clear_error(temp_folder: Path) -> None:
    temp_folder.rmdir()
    with pytest.raises(GossipError, match="set NUMBA_CACHE_DIR"):
        cache_folder._temporary_folder()
