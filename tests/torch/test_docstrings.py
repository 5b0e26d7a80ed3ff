"""Runs the examples in the docstrings of the interfaces for loops."""

import doctest
from importlib import import_module
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


@pytest.mark.parametrize("module", ["torch.joining", "torch.checkpoint", "loop.member", "rule.rule"])
def test_examples_give_what_they_show(module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = doctest.testmod(import_module(f"gossip.{module}"), verbose=False)
    assert result.attempted and not result.failed
