"""Tests that a program under `gossip run` either joins or fails, however it is started."""

import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossip.commands.programs import adapters, not_joining
from gossip.commands.programs.interpreters import plan_start
from gossip.loop.launch.failures import Reason, read_failure
from tests.commands.programs.test_run import finish, posix_only, start

JOINS = "import gossip.loop.launch.environment as e; e.claim()"


@pytest.mark.parametrize(
    ("given", "started"),
    [
        ("python -E a.py -E", "python a.py -E"),
        ("python -uIm pkg -I", "python -usPm pkg -I"),
        ("python -X dev -WIgnorE -Ec -E", "python -X dev -WIgnorE -c -E"),
        ("python a.py -I", "python a.py -I"),
        ("conda run -n a python", "conda run --no-capture-output -n a python"),
    ],
)
def test_options_that_would_hide_gossip_are_replaced(given: str, started: str) -> None:
    assert plan_start(given.split()[0], given.split()).words == started.split()


@pytest.mark.slow
@posix_only
def test_script_of_pipx_gets_the_adapters_but_stays_isolated(tmp_path: Path) -> None:
    code = "import os, sys; print('AdaptingFinder' in str(sys.meta_path), '/elsewhere' in sys.path); exit(3)"
    (script := tmp_path / "yolo").write_text(f"#!/usr/bin/env -S {sys.executable} -E\n{code}")
    script.chmod(0o755)
    assert finish(start(tmp_path, script, PYTHONPATH="/elsewhere"), 3) == "True False\n"


@pytest.mark.slow
@posix_only
@pytest.mark.parametrize("wrapper", [(), ("sh", "-c", '"$@"; exit', "sh")], ids=["python", "shell"])
@pytest.mark.parametrize(
    ("code", "status"),
    [("pass", 1), ("file.close(); sys.stdout.flush(); os._exit(0)", 1), ("raise SystemExit(7)", 7), (JOINS, 0)],
)
def test_success_without_joining_becomes_a_failure(wrapper: Any, code: str, status: int, tmp_path: Path) -> None:
    """The program's helper, which never joins, must not fail. Its output and files must be written once."""
    code = (
        f"import os, sys; os.spawnl(os.P_WAIT, sys.executable, sys.executable, '-c', '') and exit(9); print(1); {code}"
    )
    code = f"file = open('out', 'w'); file.write('saved'); {code}"
    variables = {"GOSSIP_REASON_FILE": str(tmp_path / "reason"), "TMPDIR": str(tmp_path)}
    output = finish(start(tmp_path, "--", *wrapper, sys.executable, "-c", code, **variables), status)
    failure = read_failure(tmp_path / "reason")
    assert output == (f"1\ngossip: {failure.text}\n" if failure else "1\n")
    assert (failure and failure.reason) == (Reason.NOT_JOINED if status == 1 else None)
    assert (tmp_path / "out").read_text() == "saved" and not list(tmp_path.glob("gossip-pending-*"))


@pytest.mark.slow
@posix_only
def test_signals_pass_through_the_parent_of_a_wrapper(tmp_path: Path) -> None:
    process = start(tmp_path, "--", "sh", "-c", "echo; exec sleep 60")
    process.stdout.readline()
    process.terminate()
    finish(process, -signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize("error", ["ImportError", "NameError"], ids=["no dependencies", "older Python"])
def test_python_that_cannot_import_gossip_stops_before_training(tmp_path: Path, error: str) -> None:
    (tmp_path / "gossip_dependencies").mkdir()
    (tmp_path / "gossip_dependencies" / "msgspec.py").write_text(f"raise {error}('no msgspec')")
    (tmp_path / "keras.py").touch()
    code = "import sys; sys.path.insert(0, 'gossip_dependencies'); import keras; print('trains')"
    output = finish(start(tmp_path, "--", sys.executable, "-c", code), 1)
    assert output.count("\n") == 1 and "cannot join a swarm (no msgspec); install" in output


@pytest.mark.parametrize("may_join_later", [False, True])
def test_backward_passes_stop_only_a_program_that_cannot_join_later(
    may_join_later: bool, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setenv("GOSSIP_PID", str(os.getpid()))
    monkeypatch.setattr(not_joining, "program_has", lambda words: may_join_later)
    monkeypatch.delitem(sys.modules, "gossip.torch", raising=False)
    passes: list[int] = []
    not_joining.watch_backward(autograd := SimpleNamespace(backward=passes.append), lambda: False)
    try:
        for number in range(1000):
            autograd.backward(number)
    except SystemExit as ending:
        assert ending.code == 1
    assert len(passes) == (1000 if may_join_later else not_joining.PASSES_BEFORE_STOP - 1)
    assert ("has not joined" in capsys.readouterr().err) != may_join_later


def test_old_libraries_are_refused_when_they_train(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setitem(sys.modules, "transformers", SimpleNamespace(__version__="4.40.2"))
    model, trainer = type("Model", (), {"fit": lambda self: 0}), type("Trainer", (), {"train": lambda self: 0})
    adapters.adapt_keras(SimpleNamespace(__name__="keras", __version__="2.15.0", Model=model))
    adapters.adapt_transformers(SimpleNamespace(Trainer=trainer))
    for train, message in (model().fit, "keras 2.15.0 cannot join"), (trainer().train, "install 4.41 or newer"):
        with pytest.raises(SystemExit):
            train()
        assert message in capsys.readouterr().err
