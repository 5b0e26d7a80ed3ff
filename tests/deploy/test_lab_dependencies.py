"""Installs projects of each kind on a real sshd host, whose only indexes are folders.

The host's pip has a mirror with `common` and with an impostor of `ours`. The real `ours` is on a private index.
"""

import hashlib
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from laboratory import CHECKOUT, Laboratory, laboratory, poll

from gossip.deploy.ssh.remote.dependencies import PRINT_USUAL_INDEX

UV = Path(sys.executable).with_name("uv")
pytestmark = [pytest.mark.root, pytest.mark.soak, pytest.mark.timeout(1800), pytest.mark.xdist_group("dependencies")]
PROGRAM = """
import numpy, gossip.arrays, common, ours
with gossip.arrays.join(numpy.zeros(4, "float32"), steps=20) as swarm:
    while not swarm.is_over:
        swarm.step(swarm.params + 1)
print("trained with", common.ORIGIN, ours.ORIGIN)
"""
PROJECT = '[project]\nname = "birds"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["common", "ours"]\n'
ORIGINS = '[tool.uv.sources]\nours = {{index = "lab"}}\n[[tool.uv.index]]\nname = "lab"\nurl = "{}"\nexplicit = true\n'


def publish(index: Path, name: str, version: str) -> Path:
    """Add a wheel to an index, and return it. Its module knows where it is from."""
    (folder := index / name).mkdir(parents=True, exist_ok=True)
    wheel, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(f"{name}.py", f"ORIGIN = '{index.name}-{version}'")
        archive.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/RECORD", "")
    links = (f'<a href="{each.name}#sha256={sha256(each)}">{each.name}</a>' for each in folder.glob("*.whl"))
    (folder / "index.html").write_text("\n".join(links))
    return wheel


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Laboratory]:
    if not UV.exists():
        pytest.skip("needs uv")
    with laboratory(tmp_path_factory.mktemp("lab"), 1) as lab:
        for index, name, version in ("mirror", "common", "1"), ("mirror", "common", "2"), ("mirror", "ours", "9"):
            publish(lab.folder / index, name, version)
        publish(lab.folder / "private", "ours", "1")
        (settings := lab.hosts[0].home / ".config/pip").mkdir(parents=True)
        (settings / "pip.conf").write_text(f"[global]\nindex-url = {(lab.folder / 'mirror').as_uri()}\n")
        yield lab


@pytest.fixture
def lab(shared_lab: Laboratory, tmp_path: Path) -> Laboratory:
    shared_lab.working_folder = tmp_path
    (tmp_path / "train.py").write_text(PROGRAM)
    return shared_lab


def train(lab: Laboratory, files: dict[str, str], *command: str) -> str:
    """Deploy the project with these further files, and return where its two dependencies came from."""
    for name, text in files.items():
        (lab.working_folder / name).write_text(text)
    (host,) = lab.hosts
    try:
        lab.swarm(*lab.up_args(Path("--yes"), lab.hostfile(host.ip)), "--", *(command or ("python", "train.py")))
        (log,) = host.home.glob(".gossip/*/*/nodes/n0/start.log")
        poll(lambda: "this member has finished" in log.read_text(), "the program has ended")
        return log.read_text().partition("trained with ")[2].splitlines()[0]
    finally:
        for folder in (host.home / ".gossip", lab.folder / "state"):
            shutil.rmtree(folder, ignore_errors=True)


def test_uv_lock_is_installed_from_the_mirror_and_from_the_private_index(lab: Laboratory) -> None:
    """For `common`, the lock names the usual index, which this host cannot reach."""
    project = PROJECT + ORIGINS.format((lab.folder / "private").as_uri())
    (lab.working_folder / "pyproject.toml").write_text(project)
    mirror = lab.folder / "mirror"
    lock = [
        UV,
        "lock",
        "--default-index",
        mirror.as_uri(),
        "--upgrade-package",
        "common==1",
        "--python",
        sys.executable,
    ]
    subprocess.run(lock, cwd=lab.working_folder, check=True)
    usual = subprocess.check_output([sys.executable, "-c", PRINT_USUAL_INDEX], text=True).strip()
    text = (lab.working_folder / "uv.lock").read_text()
    text = "".join(
        f'source = {{ registry = "{usual}" }}\n' if line.startswith("source") and "mirror" in line else line
        for line in text.replace('path = "common/', f'url = "{usual}/common/').splitlines(keepends=True)
    )
    assert train(lab, {"uv.lock": text}, "uv", "run", "train.py") == "mirror-1 private-1"


def test_uv_sources_hold_without_a_lock(lab: Laboratory) -> None:
    project = PROJECT + ORIGINS.format((lab.folder / "private").as_uri())
    assert train(lab, {"pyproject.toml": project}) == "mirror-2 private-1"


def test_hashed_requirements_are_installed_beside_a_project_versioned_by_git(lab: Laboratory) -> None:
    pytest.importorskip("setuptools")
    wheel = lab.folder / "mirror/common/common-1-py3-none-any.whl"
    setup = (
        "import pathlib, setuptools, subprocess  # as versioneer does\n"
        "tag = subprocess.check_output(['git', 'describe', '--dirty'], text=True).strip()\n"
        "pathlib.Path('ours.py').write_text(f'ORIGIN = {tag!r}')\n"
        "setuptools.setup(name='ours', version=tag, py_modules=['ours'])\n"
    )
    files = {"requirements.txt": f"-e .\ncommon==1 \\\n    --hash=sha256:{sha256(wheel)}\n", "setup.py": setup}
    assert train(lab, files) == "mirror-1 v0.0.0"


def test_output_of_pip_freeze_is_installed(lab: Laboratory, tmp_path_factory: pytest.TempPathFactory) -> None:
    """It names gossip and a wheel by their paths on this machine."""
    site, wheel = tmp_path_factory.mktemp("site"), publish(lab.working_folder / "vendor", "ours", "3")
    pip = [sys.executable, "-m", "pip"]
    install = [*pip, "install", "--quiet", "--no-index", "--find-links", lab.folder / "mirror/common", "--target", site]
    subprocess.run([*install, "common==1", wheel], check=True)
    frozen = subprocess.check_output([*pip, "freeze"], text=True, cwd=CHECKOUT.parent)
    frozen += subprocess.check_output([*pip, "freeze", "--path", site], text=True)
    wanted = ("common", "ours", "numpy", "#", "-e", "gossip")  # the test environment's other packages may conflict
    text = "\n".join(line for line in frozen.splitlines() if line.startswith(wanted))
    assert "gossip" in text and "ours @ file:" in text
    assert train(lab, {"requirements.txt": text}) == "mirror-1 vendor-3"
