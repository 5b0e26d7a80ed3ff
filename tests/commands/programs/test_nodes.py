"""Tests `gossip run --nodes` with live members."""

import json
import os
import signal
import sys
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from gossip.commands.programs.local_launcher import with_local_defaults
from gossip.commands.programs.local_member import share_of_machine
from gossip.loop.launch.environment import Launch
from gossip.node.pidfile import running_pid
from gossip.ui.program_console import ProgramConsole
from harness.live.processes import wait_until
from tests.commands.programs.test_run import finish, start

pytestmark = pytest.mark.posix

# Each step adds 0.001 to the weights. While HOLD exists, the run stays far from its end.
PROGRAM = """
import itertools, os, pathlib, sys, time, numpy as np, gossip.arrays
name, hold, out = os.environ["GOSSIP_MEMBER_NAME"], pathlib.Path(os.environ["HOLD"]), pathlib.Path(sys.argv[1])
log = next(path for n in itertools.count() if not (path := pathlib.Path(f"version_{n}")).exists())
log.mkdir()
if name.endswith("-2"):
    time.sleep(1)
with gossip.arrays.join({"w": np.zeros(300, np.float32)}, steps=int(pathlib.Path("steps.txt").read_text())) as swarm:
    weights = swarm.params
    while not swarm.is_over:
        weights = swarm.step({"w": weights["w"] + np.float32(0.001)})
        print(f"\\rbar of {name}", end="")
        is_held = swarm.progress > 0.2 and hold.exists()
        if is_held and swarm.members == 2:
            (hold / name).touch()
        time.sleep(0.2 if is_held else 0.002)
out.mkdir(exist_ok=True)
np.save(out / "model.npy", swarm.params["w"])
(log / "writer").write_text(name)
print(f"\\n{name} has read back", np.load(out / "model.npy").shape)
"""


def launch(top: Path, steps: int, *options: str, shell: tuple[str, ...] = ()):
    (project := top / "project").mkdir(exist_ok=True)
    (project / "train.py").write_text(PROGRAM)
    (project / "steps.txt").write_text(str(steps))
    variables = {"HOLD": str(top / "cache/hold"), "HF_HOME": str(top / "cache"), "GOSSIP_MEMBER_NAME": "m"}
    command = *shell, sys.executable, "train.py", top / "out"
    return start(project, "--nodes", 2, *options, "--", *command, **variables)


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.slow
def test_short_program_trains_on_all_members_and_its_files_are_there_once(tmp_path: Path) -> None:
    """The second member is a second late, and the whole run takes less."""
    output = finish(launch(tmp_path, 100, "--name", "short", "--upload", "10 mbit/s"))
    run = tmp_path / "project/runs/short"
    results = [json.loads((folder / "run.json").read_text())["result"] for folder in (run, run / "nodes/2")]
    assert results[0]["model_digest"] == results[1]["model_digest"] is not None
    assert all(result["steps"] for result in results)
    assert names_in(tmp_path / "project") == ["runs", "steps.txt", "train.py", "version_0"]
    assert (tmp_path / "project/version_0/writer").read_text() == "m-1"
    assert names_in(tmp_path / "out") == ["model.npy"]
    assert output.count("bar of m-1") == 1 and "m-1 has read back (300,)" in output and "m-2" not in output
    assert "m-2 has read back (300,)" in (run / "nodes/2/output.log").read_text()
    assert all(word in output for word in ("speed-up", "traffic", "version_0/", str(tmp_path / "out"), "runs/short"))
    assert all("127.0.0.1:" in (folder / "swarm.json").read_text() for folder in (run, run / "nodes/2"))
    assert "--join" not in output


@pytest.mark.slow
def test_ctrl_c_saves_and_the_continued_run_survives_its_first_member(tmp_path: Path) -> None:
    (hold := tmp_path / "cache/hold").mkdir(parents=True)
    run = tmp_path / "project/runs/arrays"

    def launch_and_wait(*shell: str):
        process = launch(tmp_path, 1500, shell=shell)
        wait_until(lambda: len(names_in(hold)) == 2 or process.poll() is not None, 120.0, "both members train")
        return process

    # A shell ends at the signal, and does not pass it on.
    (process := launch_and_wait("sh", "-c", '"$@"; true', "sh")).send_signal(signal.SIGINT)
    assert "the same command continues it from runs/arrays" in finish(process, 128 + signal.SIGINT)
    assert all("its model is saved" in (folder / "output.log").read_text() for folder in (run, run / "nodes/2"))

    for path in hold.iterdir():
        path.unlink()
    process = launch_and_wait()
    os.kill(running_pid(run), signal.SIGKILL)
    hold.rename(hold.with_name("released"))
    output = finish(process)
    assert "continuing at 2" in output and output.count("m-1 has failed") == 1 and "signal 9" in output
    assert "runs/arrays, with each member's output.log" in output
    assert np.load(tmp_path / "out/model.npy")[0] > 0.5
    assert (tmp_path / "project/version_1/writer").read_text() == "m-2"
    assert names_in(run.parent) == ["arrays"] and json.loads((run / "run.json").read_text())["result"]["steps"]


@pytest.mark.slow
def test_error_of_another_member_is_shown_with_its_log(tmp_path: Path) -> None:
    """The first member ends only once the console has the second one's error."""
    code = "import os, time; os.environ['GOSSIP_MEMBER_NAME'].endswith('-2') and 1 / 0; time.sleep(120)"
    process = start(tmp_path, "--nodes", 2, "--", sys.executable, "-c", code, TMPDIR=str(tmp_path))
    log = Path(process.stdout.readline().partition("has failed; the others go on. Its output is in ")[2].strip())
    process.terminate()
    assert process.stdout.read().count("ZeroDivisionError") == 1
    finish(process, 128 + signal.SIGTERM)
    assert "ZeroDivisionError" in (tmp_path / log).read_text()
    assert names_in(tmp_path) == [log.name], "the private files are gone"


@pytest.mark.slow
def test_error_of_all_members_is_shown_once(tmp_path: Path) -> None:
    output = finish(start(tmp_path, "--nodes", 3, "--", sys.executable, "-c", "1 / 0"), 1)
    assert output.count("ZeroDivisionError") == 1
    assert not names_in(tmp_path)


@pytest.mark.parametrize(
    ("options", "message"),
    [(["--own-data", "."], "--own-data is one member's"), (["--name", "a/b"], "expected up to 64 letters")],
)
def test_mistakes_are_reported_before_the_program_starts(options: list[str], message: str, tmp_path: Path) -> None:
    process = start(tmp_path, "--nodes", 2, *options, "--", sys.executable, "-c", "print('started')")
    output = process.communicate(timeout=60)[0]
    assert process.returncode and message in output and "started" not in output


def test_members_listen_on_loopback_unless_other_machines_are_meant() -> None:
    assert with_local_defaults(Launch(upload="1 mbit/s")).listen == "127.0.0.1:0"
    assert with_local_defaults(Launch(listen="10.0.0.1:7700")).listen == "10.0.0.1:7700"
    assert with_local_defaults(Launch(join="TICKET")).listen == ""


def test_members_get_a_gpu_each_or_share_them_in_turn() -> None:
    def gpus_of(count: int) -> list[str]:
        return [share_of_machine(n, count, ["2", "5", "7"])["CUDA_VISIBLE_DEVICES"] for n in range(1, count + 1)]

    assert (gpus_of(2), gpus_of(4)) == (["2", "5"], ["2", "5", "7", "2"])


def test_console_shows_only_the_last_state_of_a_progress_bar() -> None:
    screen = Console(width=80, force_terminal=False)
    with screen.capture() as capture, ProgramConsole("", screen) as console:
        for text in "[bold]a\n\r 1%", "\r\x1b[32m50%\x1b[0m", "\r100%\r", "\nunfinished":
            console.on_output(text)
    assert capture.get() == "[bold]a\n100%\nunfinished\n"
