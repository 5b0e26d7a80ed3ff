"""Tests `gossip plan -- COMMAND` with real programs."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from click.testing import CliRunner

import gossip.arrays
from gossip.commands.cli import cli
from gossip.commands.programs.looking import look_at
from gossip.deploy.planning.program_report import plan_program
from gossip.errors import GossipError, SpecError
from tests.commands.programs.noisy_line import INPUTS, STEPS, make_member
from tests.commands.programs.test_run import QUICK_SITE

pytestmark = pytest.mark.posix("the private view of a program's files")
CHECKOUT = Path(__file__).parents[3]
LINE = [sys.executable, str(Path(__file__).with_name("noisy_line.py"))]
GOSSIP = [sys.executable, "-m", "gossip"]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder. Temporary files and caches are beside it."""
    for name, variable in ("project", "PWD"), ("tmp", "TMPDIR"), ("cache", "TORCH_HOME"):
        (tmp_path / name).mkdir()
        monkeypatch.setenv(variable, str(tmp_path / name))
    monkeypatch.setenv("PYTHONPATH", str(CHECKOUT))
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.slow
def test_plan_leaves_an_unfinished_run_and_all_files_as_they_are(project: Path) -> None:
    """The program names its own run folder, address and ticket, and the environment names a swarm too."""
    stopped = subprocess.run([*GOSSIP, "run", "--", *LINE], env=os.environ | {"STOP_AT": "20"}, check=False)
    assert stopped.returncode == 3
    (project / "hosts").write_text("lab1 slots=2 price=0.5\nlab2\n")
    before = contents(project.parent)
    assert project / "checkpoint.npy" in before and project / "own-run/run.json" in before

    variables = os.environ | {"TICKET": "not to be used", "LISTEN": "127.0.0.2:0", "GOSSIP_JOIN": "nor this"}
    command = [*GOSSIP, "plan", "--json", "--seconds", "0.5", "--hosts", "hosts", "--", *LINE]
    plan = json.loads(subprocess.check_output(command, env=variables))
    assert contents(project.parent) == before
    assert (plan["parameters"], plan["steps"], plan["progress"]) == (INPUTS, STEPS, 0)
    assert plan["measured"]["step_s"] > 0.005
    assert plan["memory"]["measured"] > 20e6
    rows = plan["links"][0]["by_members"]
    assert [row["members"] for row in rows] == [2, 3, 4, 8, 16, 32]
    assert rows[0]["price"] == pytest.approx(0.5 * (plan["measured"]["start_s"] + rows[0]["seconds"]) / 3600)

    result = CliRunner().invoke(cli, ["plan", "own-run"])
    assert isinstance(result.exception, SpecError)
    assert str(result.exception).endswith(f"gossip plan -- {' '.join(LINE)}")


@pytest.mark.soak
def test_predicted_time_is_that_of_a_simulated_swarm(project: Path) -> None:
    look, step_s = look_at(LINE, seconds=600.0, timeout_s=300.0), 0.1
    assert look.cosines and look.points[-1].movement > 0 and not (project.parent / "cache/uploaded").exists()
    look.points = [msgspec.structs.replace(point, seconds=point.steps * step_s) for point in look.points]
    look.sync_s = look.busy_cores = 0.0
    for row in plan_program(look)["links"][0]["by_members"][:2]:
        run = gossip.arrays.simulate(make_member, members=row["members"], steps=STEPS, step_s=step_s, together=True)
        assert row["seconds"] == pytest.approx(run.result["virtual_s"], rel=0.25)


@pytest.mark.slow
def test_trainer_is_measured_without_an_edit(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("transformers")
    monkeypatch.setenv("PYTHONPATH", QUICK_SITE, prepend=os.pathsep)
    monkeypatch.setenv("TEST_USES", "transformers")
    (project.parent / "has-joined").touch()
    look = look_at([sys.executable, str(Path(__file__).with_name("trainers.py")), "transformers"], 0.5, 300.0)
    assert (look.total_steps, look.values, look.is_adam, look.peak_rate) == (200, 4, True, pytest.approx(0.1))
    assert look.cosines
    assert not contents(project)


@pytest.mark.parametrize(
    ("code", "timeout_s", "message", "output"),
    [
        ("open('log', 'w'); {}['rate']", 60, "failed with status 1, before it joined", "KeyError: 'rate'"),
        ("print('done')", 60, "^the program has ended without joining the swarm", ""),
        ("import time; time.sleep(600)", 0.5, "stopped after 0.5 s, before it joined; .* raise --timeout", ""),
    ],
)
def test_program_without_steps_gets_one_error(
    project: Path, code: str, timeout_s: float, message: str, output: str, capsys: Any
) -> None:
    with pytest.raises(GossipError, match=message):
        look_at([sys.executable, "-c", code], 1.0, timeout_s)
    assert output in capsys.readouterr().err and not contents(project)


@pytest.mark.slow
def test_ctrl_c_leaves_neither_processes_nor_files(project: Path) -> None:
    """The program's child leaves its process group, as the ranks of torchrun do."""
    code = "import subprocess; subprocess.run(['sleep', '600'], start_new_session=True)"
    with subprocess.Popen([*GOSSIP, "plan", "--", sys.executable, "-c", code]) as process:
        children: list[Any] = []
        while len(children) < 3 and process.poll() is None:  # the guard, the program and its child
            children = psutil.Process(process.pid).children(recursive=True)
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
    assert process.returncode == 130
    assert all(child.status() == psutil.STATUS_ZOMBIE for child in psutil.wait_procs(children, 1)[1])
    assert not contents(project.parent / "tmp")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("train.py", "gossip plan -- python train.py"),
        ("python train.py", "gossip plan -- python train.py"),
        ("--slots 2 -- python train.py", "--slots goes with SPEC or DATA"),
        ("mnist-mlp --steps 5", "--steps goes with -- COMMAND"),
        ("--upload fast -- python train.py", "expected a number and a unit"),
    ],
)
def test_wrong_usage_is_explained_before_anything_starts(arguments: str, message: str) -> None:
    result = CliRunner().invoke(cli, ["plan", *arguments.split()])
    assert result.exit_code == 2 and message in result.output
