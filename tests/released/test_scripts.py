"""Tests that every script of an earlier release still exists, starts, and has the same options and defaults."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.released import script_options
from tests.released.settings import released

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released-scripts"), pytest.mark.posix("the benchmarks")]

OPTIONAL_PACKAGES = ("torch", "torchvision", "transformers", "peft", "matplotlib", "sklearn", "pandas", "scipy")


@pytest.fixture(scope="module")
def checker() -> Iterator[subprocess.Popen[str]]:
    """Yield a process that reads a script's name, and replies with a JSON list of the script's breaking changes."""
    command = [sys.executable, "-m", script_options.__name__]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=script_options.CHECKOUT, stdin=pipe, stdout=pipe, text=True) as process:
        yield process
        process.kill()


@pytest.mark.parametrize("script", released("scripts"))
def test_a_script_keeps_its_options(checker: subprocess.Popen[str], script: str) -> None:
    assert checker.stdin and checker.stdout
    print(script, file=checker.stdin, flush=True)
    changes = "\n".join(json.loads(checker.stdout.readline()))
    for package in OPTIONAL_PACKAGES:
        if f"No module named '{package}'" in changes:
            pytest.importorskip(package)
    assert not changes, changes
