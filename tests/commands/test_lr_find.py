"""Tests the `gossip lr-find` command."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip.commands.cli import cli
from gossip.errors import GossipError

SPEC = '[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n'


def find(tmp_path: Path, *args: str) -> Result:
    """Run `gossip lr-find` on SPEC with these additional arguments."""
    (tmp_path / "small.toml").write_text(SPEC)
    picture = str(tmp_path / "new" / "small.svg")
    return CliRunner().invoke(cli, ["lr-find", str(tmp_path / "small.toml"), "--picture", picture, *args])


def test_lr_find_prints_rate_and_reason_and_writes_plot(tmp_path: Path) -> None:
    result = find(tmp_path, "--sample", "2000", "--json")
    report = json.loads(result.stdout.splitlines()[-1])
    assert report["samples"] == 2000 and 0.01 < report["learning_rate"] < 1
    assert f"learning_rate = {report['learning_rate']:.2g}   # {report['reason']}" in result.stdout
    assert (tmp_path / "new" / "small.svg").read_text().startswith("<svg")
    second_report = json.loads(find(tmp_path, "--sample", "2000", "--json").stdout.splitlines()[-1])
    assert second_report == report  # the result is deterministic


def test_lr_find_fails_if_the_loss_never_falls(tmp_path: Path) -> None:
    """All rates are far too low. The command must fail, so that a script does not use an arbitrary rate."""
    result = find(tmp_path, "--to", "1e-4", "--steps", "40")
    assert isinstance(result.exception, GossipError) and "the loss never fell" in str(result.exception)
    assert (tmp_path / "new" / "small.svg").exists()


@pytest.mark.parametrize("args", [("--sample", "0%"), ("--to", "1e-6"), ("--steps", "3"), ("--sample", "200%")])
def test_invalid_options_fail_before_training(tmp_path: Path, args: tuple[str, str]) -> None:
    result = find(tmp_path, *args)
    assert result.exit_code != 0 and not (tmp_path / "new").exists()
    assert "expected" in str(result.exception) or "range" in result.output


@pytest.mark.parametrize("optimizer", ["sgd", "nesterov", "adamw"])
def test_lr_find_works_for_every_optimizer(tmp_path: Path, optimizer: str) -> None:
    """AdamW has no default learning rate, so its file is incomplete until lr-find supplies one."""
    (tmp_path / "o.toml").write_text(SPEC + f'[train]\noptimizer = "{optimizer}"\n')
    args = ["lr-find", str(tmp_path / "o.toml"), "--picture", str(tmp_path / "o.svg"), "--json"]
    report = json.loads(CliRunner().invoke(cli, args).stdout.splitlines()[-1])
    assert 0.002 < report["learning_rate"] < (0.05 if optimizer == "adamw" else 0.5)
