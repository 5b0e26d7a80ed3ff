"""Tests which files of a user's project are sent, what a host makes of them, and how it shares its GPUs."""

import io
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from gossip.deploy.ssh import project
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.program import Program
from gossip.deploy.ssh.project import find_project
from gossip.deploy.ssh.remote import gpus
from gossip.deploy.ssh.remote.folders import Home
from gossip.deploy.ssh.remote.projects import update_working_copy, written_files
from gossip.deploy.ssh.shipment import Shipment
from gossip.deploy.supervisor.log import ProgramLog
from gossip.errors import SpecError
from gossip.platforms.process.errors import MachineError

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
PRIVATE_KEY = "-----BEGIN PRIVATE KEY-----\n" + "A" * 64


def create(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


def program(folder: Path, *command: str, **fields: Any) -> Program:
    return Program(command=command or ("true",), folder=str(folder), **fields)


@pytest.mark.parametrize("repository", ["", ".", ".."])
def test_ignored_and_hidden_files_and_keys_stay_at_home_unless_they_are_named(repository: str, tmp_path: Path) -> None:
    folder = tmp_path / "project"
    sent = ["train.py", "a b/größe $x.py", ":colon", "keep.log", "tokenizer.json", "src/secrets.py"]
    kept = ["data/x.bin", "a b/run.log", ".env", ".config/run.yaml", "id_rsa", "hf_token.txt", "venv/pyvenv.cfg"]
    create(
        folder, dict.fromkeys(sent + kept, "") | {".gitignore": "data/\n*.log\n!keep.log", "cloud.json": PRIVATE_KEY}
    )
    (folder / "outside").symlink_to(tmp_path)
    (folder / "alias").symlink_to(folder / ".env")
    if repository:
        subprocess.run(["git", "init", "--quiet", folder / repository], check=True)
    found = find_project(program(folder))
    assert sorted(found.files) == sorted(sent)
    assert found.left_out["credentials"] == ["cloud.json", "hf_token.txt", "id_rsa"]
    named = find_project(program(folder, "--config=.config/run.yaml", "data", "x" * 5000, included=(".env",)))
    assert named.files.keys() - set(sent) == {".env", ".config/run.yaml"} and ".env" not in named.left_out["hidden"]


def test_huge_folder_is_refused_with_its_largest_part(tmp_path: Path) -> None:
    create(tmp_path, {"train.py": "", "models/base.bin": ""})
    with (tmp_path / "models/base.bin").open("wb") as file:
        file.truncate(project.BYTES_MAX + 1)
    with pytest.raises(SpecError, match=r"above all in models/\..*\.gitignore"):
        find_project(program(tmp_path))


def test_only_changed_requirements_install_again(tmp_path: Path) -> None:
    def shipment(changes: dict[str, str]) -> Shipment:
        create(tmp_path, changes)
        return Shipment(program(tmp_path), Options(), StateFolder(tmp_path / "state", "name"))

    first = shipment({"pyproject.toml": '[project]\ndependencies = ["trl>=1"]'})
    assert first.requirements_hash == shipment({"train.py": ""}).requirements_hash
    second = shipment({"requirements.txt": "-r more/gpu.txt", "more/gpu.txt": ""})
    assert second.requirements_hash != shipment({"more/gpu.txt": "torch"}).requirements_hash


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"variables": ("TOKEN=hunter22",)}, "expected only a variable's name"),
        ({"variables": ("NOT_SET_ANYWHERE",)}, "is not set here"),
        ({"included": ("../other",)}, "expected a file or folder below"),
        ({"command": ("python", "trian.py")}, "trian.py: no such file"),
    ],
)
def test_mistakes_are_named_before_a_host_is_asked(fields: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=message) as error:
        Shipment(
            Program(**{"command": ("true",), "folder": str(tmp_path)} | fields), Options(), StateFolder(tmp_path, "a")
        )
    assert "hunter22" not in str(error.value)


def test_working_copy_follows_the_project_and_keeps_what_the_program_wrote(tmp_path: Path) -> None:
    home = Home(str(tmp_path))
    node = home.node("n0")
    create(home.project, {"train.py": "1", "old/util.py": "", "model.pt": "start"})
    home.manifest.write_text('{"train.py": ["a", true], "old/util.py": ["b", false], "model.pt": ["c", false]}')
    update_working_copy(home, node)
    create(node.work, {"model.pt": "trained", "out/log": "", "__pycache__/train.pyc": ""})
    create(home.project, {"train.py": "2"})
    home.manifest.write_text('{"train.py": ["d", true], "model.pt": ["c", false]}')
    update_working_copy(home, node)
    assert (node.work / "train.py").read_text() == "2" and not (node.work / "old").exists()
    assert {path.name: path.read_text() for path in written_files(node)} == {"model.pt": "trained", "log": ""}


def test_log_hides_secrets_across_chunks_and_drops_most_progress_bars() -> None:
    log = ProgramLog(file := io.BytesIO(), ["long-secret", "1"])
    for chunk in b"key long-", b"secret 1\r", b"\n\r 1%\r 2%\r 3%", b"\r100%\nlast", b"":
        log.feed(chunk)
    assert file.getvalue() == b"key *** 1\n 1%\n100%\nlast\n"


def test_each_member_gets_a_gpu_and_a_card_needs_its_driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listed = "0\n1\n2\n"
    monkeypatch.setattr(gpus, "output_or_empty", lambda *_: listed)
    monkeypatch.setattr(gpus, "PCI_DEVICES", tmp_path)
    monkeypatch.delenv(gpus.VISIBLE_DEVICES, raising=False)
    assert (gpus.gpus_by_slot(2, {}, False), gpus.gpus_by_slot(1, {}, False)) == (["0", "1"], [])
    assert gpus.gpus_by_slot(2, {gpus.VISIBLE_DEVICES: "2,0"}, False) == ["2", "0"]
    with pytest.raises(MachineError, match="slots=4 needs as many GPUs, but it has 3"):
        gpus.gpus_by_slot(4, {}, False)
    listed = ""
    assert gpus.gpus_by_slot(4, {}, False) == []
    create(tmp_path, {"card/vendor": "0x10de\n", "card/class": "0x030200\n"})
    with pytest.raises(MachineError, match="no working driver"):
        gpus.gpus_by_slot(1, {}, False)
    assert gpus.gpus_by_slot(1, {gpus.VISIBLE_DEVICES: ""}, True) == []
