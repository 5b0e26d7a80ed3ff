"""Tests the wheel that is built for the hosts from the local gossip."""

import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from gossip.deploy.ssh.wheels import dependency_wheels, fingerprint, make_wheel
from gossip.errors import SpecError


@pytest.mark.slow
def test_wheel_installs_with_pip_and_is_complete(tmp_path: Path) -> None:
    """The wheel holds the sources, data set descriptions, experiments and the command. Older wheels are deleted."""
    (tmp_path / "gossip_sgd-0.0.1-py3-none-any.whl").touch()
    wheel = make_wheel(tmp_path)
    assert list(tmp_path.glob("*.whl")) == [wheel]
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-deps", "--no-index"]
    subprocess.run([*pip, "--no-compile", "--target", tmp_path / "there", wheel], check=True)
    code = "import gossip, sys; from gossip.builtin.spec import load; "
    code += "print(gossip.__file__, load('mnist-mlp').recipe.name)"
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path / "there", capture_output=True, text=True, check=True
    )
    assert result.stdout.split() == [str(tmp_path / "there" / "gossip" / "__init__.py"), "mnist"]
    assert (tmp_path / "there" / "bin" / "gossip").is_file()


@pytest.mark.slow
def test_same_sources_have_the_same_fingerprint(tmp_path: Path) -> None:
    """An unstable fingerprint would make `gossip deploy up` report that unchanged hosts run an older version."""
    first = make_wheel(tmp_path / "first")
    second = fingerprint(make_wheel(tmp_path / "second"))
    assert fingerprint(first) == second
    with zipfile.ZipFile(first, "a") as archive:
        archive.writestr("gossip/new.py", "")
    assert fingerprint(first) != second


def test_wheelhouse_without_gossips_own_requirements_gets_the_command_that_fetches_them(tmp_path: Path) -> None:
    """A user who downloads the project's requirements.txt may have no clone of gossip."""
    (numpy := tmp_path / "numpy-2.4.0-cp314-cp314-manylinux_2_28_x86_64.whl").touch()
    (tmp_path / "gossip_sgd-0.0.1-py3-none-any.whl").touch()
    assert dependency_wheels(tmp_path, needs_all=False) == [numpy]
    with pytest.raises(SpecError, match="no wheels of pyzmq, msgpack") as raised:
        dependency_wheels(tmp_path, needs_all=True)
    for word in shlex.split(str(raised.value).splitlines()[-1]):
        if match := re.match(r"([a-z0-9-]+)>=", word):
            (tmp_path / f"{match[1].replace('-', '_')}-1-py3-none-any.whl").touch()
    assert numpy in dependency_wheels(tmp_path, needs_all=True)
    with pytest.raises(SpecError, match="no wheels of pyzmq, numpy"):
        dependency_wheels(tmp_path / "missing", needs_all=False)
