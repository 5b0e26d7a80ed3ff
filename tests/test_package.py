"""Tests of the installed package: import time, name conflicts with other packages, and built distributions."""

import os
import shutil
import subprocess
import sys
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[1]
HEAVY_PACKAGES = ("numba", "numpy", "zmq", "torch", "PIL")


def run_python(*words: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=cwd, env=os.environ | env, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("words", [("-c", "import gossip"), ("-m", "gossip", "--help")], ids=["import", "help"])
def test_startup_is_fast_and_imports_no_heavy_packages(words: tuple[str, ...], tmp_path: Path) -> None:
    """`--help` must not wait for numba. CPU time is measured, because the machine may be busy."""
    resource = pytest.importorskip("resource", reason="needs POSIX")
    times_s = []
    for _ in range(2):  # run twice, because the first run may have to compile bytecode
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        result = run_python("-X", "importtime", *words, cwd=tmp_path)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        times_s.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
        assert result.returncode == 0, result.stderr
    loaded = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert "gossip" in loaded
    assert not loaded & set(HEAVY_PACKAGES)
    assert min(times_s) < 0.5


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """A copy of the package, as in a site-packages folder."""
    return shutil.copytree(CHECKOUT / "gossip", tmp_path / "gossip", ignore=shutil.ignore_patterns("__pycache__"))


@pytest.mark.parametrize("name", ["hooks.py", "registry.py"])
def test_import_fails_if_unrelated_gossip_package_shares_folder(package: Path, name: str) -> None:
    """Simulates installing this package over the unrelated PyPI package `gossip`, a library of hooks and signals."""
    (package / name).touch()
    result = run_python("-c", "import gossip", cwd=package.parent, PYTHONPATH=str(package.parent))
    assert result.returncode != 0
    last_line = result.stderr.splitlines()[-1]
    assert last_line.startswith(f"ImportError: {package} also holds files of an unrelated package")
    assert "pip uninstall gossip gossip-sgd" in last_line


def test_command_fails_if_unrelated_gossip_package_replaced_init(package: Path) -> None:
    """Simulates installing the unrelated PyPI package `gossip` over this package."""
    (package / "hooks.py").touch()
    (package / "__init__.py").write_text('"""Somebody else\'s."""\n', encoding="utf-8")
    result = run_python("-m", "gossip", "--help", cwd=package.parent, PYTHONPATH=str(package.parent))
    assert result.returncode != 0
    assert "pip uninstall gossip gossip-sgd" in result.stderr.splitlines()[-1]


def test_a_clean_copy_imports(package: Path) -> None:
    """A control for the two tests above: without the foreign files, the copy works."""
    result = run_python(
        "-c", "import gossip; print(gossip.__file__)", cwd=package.parent, PYTHONPATH=str(package.parent)
    )
    assert result.stdout.strip() == str(package / "__init__.py")


def test_nothing_but_gossip_is_importable_from_the_checkout(tmp_path: Path) -> None:
    """The repository's other folders must not shadow installed packages, such as Hugging Face's `datasets`."""
    code = (
        "import importlib.util as u\n"
        "for name in ('datasets', 'deploy', 'analysis', 'tests'):\n"
        "    found = u.find_spec(name)\n"
        "    print(name, list(found.submodule_search_locations or []) if found else [])\n"
    )
    result = run_python("-c", code, cwd=tmp_path, PYTHONPATH="")
    assert result.returncode == 0, result.stderr
    assert str(CHECKOUT) not in result.stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_sdist_installs_and_finds_its_recipes(tmp_path: Path) -> None:
    """Build an sdist and a wheel from it, install the wheel, and load a bundled data set description ("recipe").

    The wheel goes into a fresh virtual environment, which takes only the dependencies from the test environment.
    """
    source = tmp_path / "source"
    wheels = tmp_path / "wheels"
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=CHECKOUT, capture_output=True, text=True, check=False)
    if tracked.returncode != 0:
        pytest.skip("needs a git checkout, to know which files a clone would hold")
    for name in filter(None, tracked.stdout.split("\0")):
        if (CHECKOUT / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(CHECKOUT / name, source / name)
    build = f"from setuptools.build_meta import build_sdist; build_sdist({str(tmp_path)!r})"
    result = run_python("-c", build, cwd=source)
    assert result.returncode == 0, result.stderr
    (sdist,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {"requirements.txt", "setup.py", "LICENSE", "NOTICE", "datasets/glyphs.toml"} <= names

    pip = ("-m", "pip", "--disable-pip-version-check")
    wheel = (*pip, "wheel", "--quiet", "--no-deps", "--no-build-isolation", "-w", str(wheels), str(sdist))
    result = run_python(*wheel, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    (wheel_path,) = wheels.glob("*.whl")
    with zipfile.ZipFile(wheel_path) as archive:
        wheel_files = archive.namelist()
    assert all(name.startswith(("gossip/", "gossip_sgd-")) for name in wheel_files), (
        "the wheel must add no other top-level package"
    )
    recipes = {f"gossip/_datasets/{path.name}" for path in CHECKOUT.glob("datasets/*.toml")}
    assert {name for name in wheel_files if "_datasets/" in name} == recipes
    venv.create(tmp_path / "env", with_pip=False)
    python = tmp_path / "env" / "bin" / "python"
    install = (*pip, "--python", str(python), "install", "--quiet", "--no-deps", "--no-compile", str(wheel_path))
    result = run_python(*install, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    # PYTHONPATH provides the test environment's packages but not its .pth files, so an editable installation of gossip
    # is not picked up.
    environment = os.environ | {"PYTHONPATH": str(Path(pytest.__file__).parents[1])}
    code = "import gossip; from gossip.data.recipes import find_recipe as f; print(gossip.__file__, f('glyphs').name)"
    for command, expected in (
        ([python, "-c", code], str(tmp_path / "env")),
        ([python, "-c", code], "glyphs"),
        ([python.with_name("gossip"), "--help"], "Start a node"),
    ):
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stderr
        assert expected in result.stdout
