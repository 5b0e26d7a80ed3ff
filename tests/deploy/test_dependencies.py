"""Tests what the hosts are told to install for each kind of project."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from gossip.deploy.launchers import unwrap
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.program import Program
from gossip.deploy.ssh.remote.commands import run
from gossip.deploy.ssh.shipment import Shipment
from gossip.errors import SpecError
from gossip.platforms.process.errors import MachineError

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
PROJECT = '[project]\nname = "birds"\ndependencies = ["trl>=1", "ours"]\n'
POETRY_LOCK = """
[[package]]
name = "Ours"
version = "1.0"
groups = ["main", "dev"]
markers = {main = 'os_name == "posix"'}
files = [{hash = "sha256:aa"}]
[[package]]
name = "pytest"
version = "8.0"
groups = ["dev"]
"""


def shipment(tmp_path: Path, files: dict[str, str], command: str = "true", **options: Any) -> Shipment:
    """Make a project beside a clone of gossip. TOP in a file stands for the folder that has both."""
    folder = tmp_path / "project"
    for name, text in (files | {"../clone/pyproject.toml": '[project]\nname = "gossip-sgd"', "train.py": ""}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.replace("TOP", str(tmp_path)))
    program = Program(command=tuple(command.split()), folder=str(folder))
    return Shipment(program, Options(**options), StateFolder(tmp_path / "state", "name"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gossip-sgd @ file:///gone/gossip", "gossip-sgd"),
        ("# Editable Git install with no remote (gossip-sgd==0.9)\n-e /gone/gossip", "gossip-sgd"),
        ("-e git+ssh://git@example.org/gossip.git@abc#egg=gossip_sgd", "gossip-sgd"),
        ("-e file://TOP/clone", "gossip-sgd"),
        ("../clone[torch]", "gossip-sgd[torch]"),
        ("gossip_sgd==0.1  # old", "gossip-sgd"),
        ("-e git+ssh://git@example.org/birds.git@abc#egg=birds", "-e ."),
        ("birds==0.1", "."),
        ("-e TOP/project", "-e ."),
        ("ours @ file://TOP/project/libs/ours-1-py3-none-any.whl#sha256=aa", "./libs/ours-1-py3-none-any.whl"),
        ("-r libs/more.txt", "--constraint libs/limits.txt"),
        ("/shared/ours.whl", "/shared/ours.whl"),
        ("ours @ git+https://example.org/ours ; os_name == 'posix'",) * 2,
    ],
)
def test_requirements_lose_the_paths_of_this_machine(text: str, expected: str, tmp_path: Path) -> None:
    files = {"libs/ours-1-py3-none-any.whl": "", "libs/more.txt": "-c limits.txt", "libs/limits.txt": ""}
    files |= {"requirements.txt": text, "pyproject.toml": PROJECT}
    assert shipment(tmp_path, files).dependencies.lines == [expected]


def test_hashed_lines_are_installed_apart_from_all_others(tmp_path: Path) -> None:
    text = "--require-hashes\n-e .\ntrl==1.0 \\\n    --hash=sha256:aa\n    # via birds\n"
    found = shipment(tmp_path, {"requirements.txt": text}).dependencies
    assert found.lines == ["-e ."] and [line.split() for *_, line in found.pins] == [["trl==1.0", "--hash=sha256:aa"]]


@pytest.mark.parametrize(
    ("files", "lines"),
    [
        ({}, []),
        ({"pyproject.toml": "[tool.ruff]"}, []),
        ({"pyproject.toml": PROJECT}, ["trl>=1", "ours"]),
        ({"pyproject.toml": PROJECT + '[tool.uv.sources]\ngossip-sgd = {path = "../clone"}'}, ["trl>=1", "ours"]),
        ({"pyproject.toml": '[build-system]\n[tool.poetry.dependencies]\ntrl = "*"'}, ["."]),
        ({"setup.py": "from setuptools import setup"}, ["."]),
        ({"setup.py": "download_the_data()"}, []),
    ],
)
def test_project_without_a_list_is_installed_by_its_metadata(
    files: dict[str, str], lines: list[str], tmp_path: Path
) -> None:
    assert shipment(tmp_path, files).dependencies.lines == lines


@pytest.mark.parametrize(
    ("files", "tool"),
    [
        ({"pyproject.toml": PROJECT + '[tool.uv.sources]\nours = {git = "https://example.org/ours"}'}, "uv"),
        ({"pyproject.toml": PROJECT, "uv.toml": '[[index]]\nurl = "https://example.org"'}, "uv"),
        ({"pyproject.toml": PROJECT, "pylock.toml": ""}, "uv"),
        ({"pyproject.toml": PROJECT + '[tool.poetry.dependencies]\nours = {git = "https://example.org"}'}, "poetry"),
        ({"pyproject.toml": PROJECT + '[[tool.poetry.source]]\nurl = "https://example.org"'}, "poetry"),
        ({"pyproject.toml": PROJECT, "poetry.lock": POETRY_LOCK + 'source = {url = "https://example.org"}'}, "poetry"),
    ],
)
def test_pip_is_never_given_the_name_of_a_package_with_an_origin(
    files: dict[str, str], tool: str, tmp_path: Path
) -> None:
    """Not even by an exported requirements.txt, which has lost the origin."""
    sent = shipment(tmp_path, files | {"requirements.txt": "ours==1.0"})
    assert (sent.dependencies.tool[0], sent.dependencies.lines, sent.dependencies.pins) == (tool, [], [])
    assert list(sent.description(with_files=False))[-1].endswith("(not used: requirements.txt)")


def test_poetry_lock_gives_exact_versions_unless_wheels_were_downloaded_for_a_list(tmp_path: Path) -> None:
    files = {"pyproject.toml": PROJECT, "poetry.lock": POETRY_LOCK, "requirements.txt": "trl"}
    pins = shipment(tmp_path, files).dependencies.pins
    assert shipment(tmp_path, files | {"requirements.txt": "ours==2\nwandb"}).dependencies.lines == ["wandb"]
    assert pins == [("ours", "", 'Ours==1.0 ; os_name == "posix" --hash=sha256:aa')]
    assert shipment(tmp_path, files, wheelhouse="wheels").dependencies.lines == ["trl"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"pyproject.toml": PROJECT, "pdm.lock": ""}, "cannot install from pdm.lock.*pdm export"),
        ({"Pipfile.lock": ""}, "cannot install from Pipfile.lock"),
        ({"pyproject.toml": PROJECT + '[tool.uv.sources]\nours = {path = "../ours"}'}, "ours is outside"),
        ({"requirements.txt": "-e ../ours"}, "ours is outside"),
        ({"requirements.txt": "-r ../base.txt"}, "must be a path below"),
        ({"requirements.txt": "./dist/a.whl", "dist/a.whl": "", ".gitignore": "dist"}, "--include dist/a.whl"),
        ({"requirements.txt": "six @ file:///croot/six_1/work"}, "pip list --format=freeze"),
        ({"requirements.txt": "gossip"}, "unrelated package"),
        ({"requirements.txt": "ours==1"}, "installed from a folder"),
    ],
)
def test_what_the_hosts_could_not_install_is_refused_before_renting(
    files: dict[str, str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (installed := tmp_path / "site" / "ours-1.dist-info").mkdir(parents=True)
    (installed / "direct_url.json").write_text('{"dir_info": {}}')
    monkeypatch.syspath_prepend(installed.parent)
    with pytest.raises(SpecError, match=message):
        shipment(tmp_path, files)


def test_project_versioned_by_git_gets_its_tag_and_its_python(tmp_path: Path) -> None:
    text = '[build-system]\nrequires = ["hatch-vcs"]\n[project]\nrequires-python = ">=3.15"'
    assert shipment(tmp_path, {"pyproject.toml": text}).dependencies.git_tag == "v0.0.0"
    for command in ("init", "commit --allow-empty --no-gpg-sign -m first", "tag --no-sign v1.2"):
        git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *command.split()]
        subprocess.run(git, cwd=tmp_path / "project", check=True, capture_output=True)
    found = shipment(tmp_path, {}).dependencies
    assert (found.git_tag, found.python) == ("v1.2", "3.15")


@pytest.mark.parametrize(
    ("required", "used", "python"),
    [(">=3.10", "3.12", "3.14"), (">=3.10", "3.15", "3.15"), ("==3.14.2", "", "3.14"), (">=3.10,<3.13", "", "")],
)
def test_project_gets_a_python_that_runs_gossip(required: str, used: str, python: str, tmp_path: Path) -> None:
    text = f'[project]\nname = "a"\nrequires-python = "{required}"\n[project.scripts]\ntrain = "a:main"'
    files = {"pyproject.toml": text, ".python-version": used}
    if python:
        assert shipment(tmp_path, files).dependencies.python == python
    else:
        with pytest.raises(SpecError, match=r"gossip needs 3\.14 or newer"):
            shipment(tmp_path, files)


@pytest.mark.parametrize(
    ("given", "command", "options"),
    [
        (
            "uv run --frozen --extra gpu --group=a train.py --extra 1",
            "python train.py --extra 1",
            "--extra gpu --group=a",
        ),
        ("uv run -m birds", "python -m birds", ""),
        ("poetry run yolo train", "yolo train", ""),
        ("uv run --with rich train.py", "uv run --with rich train.py", ""),
    ],
)
def test_launcher_is_taken_off_the_command(given: str, command: str, options: str) -> None:
    assert unwrap(given.split()) == (tuple(command.split()), tuple(options.split()))


@pytest.mark.posix("sh")
@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (
            "The conflict is caused by:\n  a needs b<2\n  c needs b>2\n\nERROR: ResolutionImpossible",
            "a needs b<2; c needs",
        ),
        ("error: subprocess-exited-with-error\n  LookupError: no version\nnote: not pip's fault", "no version$"),
        (
            "Resolved 2\nerror: no ours\n  Caused by: https://ada:hunter2@example.org",
            "no ours Caused by: https://example",
        ),
    ],
)
def test_failed_installation_shows_its_cause(output: str, reason: str) -> None:
    with pytest.raises(MachineError, match=reason):
        run(["sh", "-c", 'printf "%s\n" "$0"; exit 1', output], "install failed", "cannot install")
