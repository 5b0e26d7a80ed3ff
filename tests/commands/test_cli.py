"""Tests for the command line's argument validation, final output and exit status."""

import json
import math
import signal
from pathlib import Path
from typing import Any

import click
import numpy as np
import pytest
from click.testing import CliRunner, Result

from gossip.__main__ import main
from gossip.commands import cli
from gossip.commands.background import rebuild_arguments
from gossip.commands.evaluate import _print_confusion
from gossip.commands.options import as_json
from gossip.commands.output import print_json
from gossip.commands.sections import SECTIONS
from gossip.deploy.local import Launcher
from gossip.errors import GossipError

SPEC = '[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n'


def run(*args: str) -> Result:
    return CliRunner().invoke(cli.cli, list(args))


@pytest.mark.parametrize("name", ["[/x]", "", "a" * 33, "a b", "ü", "a\n"])
def test_invalid_node_name_is_rejected(name: str) -> None:
    result = run("node", "--name", name)
    assert result.exit_code == 2
    assert "expected 1 to 32 letters, digits, '.', '_' or '-'" in " ".join(result.output.split())


@pytest.mark.parametrize("path", ["picturs", "home/picturs", "home/plants.csv"])
@pytest.mark.parametrize(
    "command", ["node --classes cat,dog", "node --join TICKET --share 1%", "train --label species", "train --epsilon 8"]
)
def test_missing_data_are_reported_before_the_options_that_need_them(command: str, path: str) -> None:
    assert str(run(*command.split(), path).exception).startswith(f"{Path(path)}: no such file or folder")


def test_empty_ticket_is_rejected() -> None:
    """`--join "$TICKET"` with an unset variable must fail, instead of starting a new run."""
    result = run("node", "--join", "")
    assert result.exit_code == 2 and "the ticket is empty" in result.output


def test_ticket_given_as_experiment_suggests_join() -> None:
    ticket = "AGWSTPRN47VOGQJSBDES7VPQTLCKWCAGSJA5HKNTGY7I4QAILBXAMT4FTVQ3ZZJW6EGY74NWZAGCMBTLFCFY6AIP"
    error = str(run("node", ticket).exception)
    assert "gossip node --join TICKET" in error and ticket not in error


def test_json_output_replaces_non_finite_numbers() -> None:
    @click.command()
    @as_json
    def command() -> None:
        print_json({"loss": math.nan, "gap": [math.inf]})

    printed = CliRunner().invoke(command, ["--json"]).output
    assert json.loads(printed, parse_constant=pytest.fail) == {"loss": None, "gap": [None]}
    assert not CliRunner().invoke(command, catch_exceptions=False).output


def train_with_stub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, failed: list[str]) -> Result:
    """Run `gossip train --json` with a stub launcher whose result lists the `failed` nodes."""
    run_result = {"failed": failed, "nodes": [{}, {}], "run": "runs/small"}

    def stub_run(self: Launcher, alone_steps: int) -> dict[str, Any]:
        return run_result

    monkeypatch.setattr(Launcher, "run", stub_run)
    (tmp_path / "small.toml").write_text(SPEC)
    return run("train", str(tmp_path / "small.toml"), "--run-dir", str(tmp_path / "run"), "--json")


def test_train_fails_if_a_node_failed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The JSON result is still printed first."""
    result = train_with_stub(monkeypatch, tmp_path, ["n1"])
    assert isinstance(result.exception, GossipError)
    assert str(result.exception) == "1 of 2 nodes failed: n1; the logs are in runs/small/nodes/"
    assert json.loads(result.stdout.splitlines()[-1])["failed"] == ["n1"]


def test_train_exits_with_zero_on_success(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert train_with_stub(monkeypatch, tmp_path, []).exit_code == 0


def test_node_prints_its_model_path_and_the_eval_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cli._print_model_location(str(tmp_path))
    assert not capsys.readouterr().out, "nothing is printed if there is no model"
    (tmp_path / "model.safetensors").touch()
    cli._print_model_location(str(tmp_path))
    assert capsys.readouterr().out.splitlines() == [
        f"model    {tmp_path / 'model.safetensors'}",
        "look at it with",
        f"  gossip eval {tmp_path}",
    ]


def test_confusion_matrix_escapes_class_names(capsys: pytest.CaptureFixture[str]) -> None:
    """Class names may come from an untrusted peer, and may contain markup or terminal escapes."""
    _print_confusion(np.array([[3, 0], [1, 0]]), ("[/x]", "b\x1b[2J"))
    text = click.unstyle(capsys.readouterr().out)
    assert "[/x]" in text
    assert "b?[2J" in text
    assert "\x1b" not in text


def test_confusion_counts_are_not_truncated_in_a_narrow_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "50")
    _print_confusion(np.full((10, 10), 1234), tuple("0123456789"))
    assert "0 (1234), 2 (1234), 3 (1234)" in " ".join(capsys.readouterr().out.split())


def test_detached_node_receives_all_arguments() -> None:
    """`--shard 0` must be passed on, although 0 is falsy."""
    arguments = ["a.toml", "--shard", "0", "--fresh", "--upload", "1 mbit/s"]
    context = cli.node.make_context("node", [*arguments, "--detach"])
    assert sorted(rebuild_arguments(context)) == sorted(arguments)


@pytest.mark.parametrize(
    ("error", "expected"),
    [(MemoryError(), "out of memory; gossip plan SPEC"), (RuntimeError("can't start new thread"), "ulimit -u")],
)
def test_resource_exhaustion_gives_a_clear_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception, expected: str
) -> None:
    def fail(**_: Any) -> None:
        raise error

    monkeypatch.setattr(cli.cli, "main", fail)
    monkeypatch.setattr("gossip.ui.streams.prepare", lambda: None)
    handler = signal.getsignal(signal.SIGINT)
    try:
        with pytest.raises(SystemExit) as raised:
            main()
    finally:
        signal.signal(signal.SIGINT, handler)
    assert raised.value.code == 1 and expected in capsys.readouterr().err


def test_help_has_each_command_once() -> None:
    """The help groups commands by task."""
    listed = [name for names in SECTIONS.values() for name in names]
    assert sorted(listed) == sorted(cli.cli.commands)
