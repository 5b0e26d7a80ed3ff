"""git adds no key that gossip has written, and still adds the user's own files."""

import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

import gossip.arrays
from gossip.swarm.identity.owner import OwnerKey
from gossip.swarm.net.shared_secret import read_shared_secret

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs git")


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    subprocess.run(["git", "init", "--quiet"], check=True)


def addable() -> set[str]:
    listing = subprocess.check_output(["git", "ls-files", "-z", "--others", "--exclude-standard"], text=True)
    return set(filter(None, listing.split("\0")))


def join_and_save(folder: str | None, checkpoint: str = "") -> None:
    with gossip.arrays.join(np.zeros(4, np.float32), steps=10**6, listen="127.0.0.1:0", folder=folder) as swarm:
        swarm.saved().write(swarm.folder / "member.json")
        if checkpoint:
            gossip.arrays.save(checkpoint, swarm)


@pytest.mark.slow
@pytest.mark.parametrize("folder", [None, "elsewhere/run"])
def test_run_folder_ignores_itself(folder: str | None) -> None:
    join_and_save(folder)
    assert not addable()


@pytest.mark.slow
@pytest.mark.parametrize("folder", [".", "results"])
def test_folder_of_the_user_loses_only_the_secrets(folder: str) -> None:
    Path(folder).mkdir(exist_ok=True)
    Path(folder, "notes.txt").touch()
    join_and_save(folder, f"{folder}/model.npz")
    names = {Path(name).name for name in addable()}
    assert {"notes.txt", "model.npz", "run.json"} <= names
    assert names.isdisjoint({"node.key", "owner.key", "swarm.json", "member.json", "model.npz.member"})


def test_secret_is_added_to_the_rules_of_the_user_once() -> None:
    Path(".gitignore").write_bytes(b"*.log")
    for name in "a.log", "my 1":
        Path(name).touch()
    for _ in range(2):
        read_shared_secret(Path("my [1]"), may_create=True)
        Path("my [1]").unlink()
    Path("my [1]").touch()
    assert addable() == {".gitignore", "my 1"}
    assert Path(".gitignore").read_text().count("my") == 1


@pytest.mark.parametrize(("folder", "marker"), [(".gossip-deploy/a", "state.json"), ("state/a", "lock")])
def test_deployment_ignores_itself(folder: str, marker: str) -> None:
    Path(folder).mkdir(parents=True)
    Path(folder, marker).touch()
    OwnerKey.new().save(Path(folder, "owner.key"))
    Path(folder, "ssh_key").touch()
    assert not addable()


def test_empty_folder_for_a_key_stays_the_users() -> None:
    Path("keys").mkdir()
    OwnerKey.new().save(Path("keys/mine"))
    Path("keys/README").touch()
    assert addable() == {"keys/.gitignore", "keys/README"}
