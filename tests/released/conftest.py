"""Fixtures for the backward-compatibility tests: stored files and documented programs must still work.

`stored/` has files that the releases made (see `archives.py`), and `interface/` lists the releases' commands, keys and
names. If a test here fails, users' files or programs would break: change the code, not these records.
tests/swarm/net/test_versions.py covers the wire protocol.
"""

import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.platforms import IS_WINDOWS
from tests.released.archives import unpacked


@pytest.fixture
def files(release: str, tmp_path: Path) -> Iterator[None]:
    """Run the test in a copy of the stored files of its `release` parameter."""
    if IS_WINDOWS:
        pytest.skip("needs POSIX: the paths in the stored files")
    with unpacked(release, tmp_path):
        yield
    # Delete these hundreds of tiny data files now, because deleting is slow after they have been flushed to disk.
    for chunks in list(tmp_path.rglob("chunks")):
        shutil.rmtree(chunks)


@pytest.fixture
def slow_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slow down training steps, so that nodes in this process use little CPU time during the test."""
    from gossip.builtin.training.trainer import Trainer

    step = Trainer.step

    def slow_step(trainer: Trainer) -> float:
        time.sleep(0.01)
        return step(trainer)

    monkeypatch.setattr(Trainer, "step", slow_step)


@pytest.fixture
def local_ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace ssh by a script that runs the remote commands here, with the test's folder as the home folder."""
    ssh = tmp_path / "ssh"
    ssh.write_text(f'#!/bin/sh\nshift $(($# - 1))\nexport HOME="{tmp_path}"\nexec sh -c "$1"\n')
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{Path(sys.executable).parent}", prepend=os.pathsep)
