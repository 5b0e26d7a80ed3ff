"""Tests `gossip run` with programs that know nothing of gossip."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from namespaces import two_machines

from gossip.errors import SpecError
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, chosen_scaling, loop_options
from gossip.loop.callbacks.swarm_handle import announce
from gossip.loop.launch.environment import Launch

CHECKOUT = Path(__file__).parents[3]
QUICK_SITE = str(CHECKOUT / "tests/plugins/quick_site")  # for the PYTHONPATH of programs with large libraries
LOCAL = "--listen", "tcp://127.0.0.1:0"
posix_only = pytest.mark.skipif(os.name != "posix", reason="sends signals")


def start(folder: Path, *arguments: Any, prefix: Any = (), **variables: str) -> subprocess.Popen[str]:
    folder.mkdir(exist_ok=True)
    variables = {"HF_HUB_OFFLINE": "1", "KERAS_BACKEND": "torch", "OMP_NUM_THREADS": "1"} | variables
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, (variables.get("PYTHONPATH"), str(CHECKOUT))))
    return subprocess.Popen(
        [*prefix, sys.executable, "-m", "gossip", "run", *map(str, arguments)],
        cwd=folder,
        env=os.environ | {"KERAS_HOME": str(folder)} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def finish(process: subprocess.Popen[str], status: int = 0) -> str:
    try:
        output = process.communicate(timeout=180)[0]
    finally:
        process.kill()
    assert process.returncode == status, output
    return output


@contextmanager
def running(folder: Path, *arguments: Any, prefix: Any = (), **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Start a member on loopback, or in the namespace of `prefix`, and stop it at the end if it still runs."""
    with start(folder, *(() if prefix else LOCAL), *arguments, prefix=prefix, **variables) as process:
        try:
            yield process
        finally:
            process.terminate()  # a launcher passes this on to its ranks
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()


def read_ticket(process: subprocess.Popen[str]) -> str:
    lines = ""
    while not (invitation := re.search(r"gossip run --join (\S+) ", lines)):
        line = process.stdout.readline()
        assert line, lines
        lines += line
    return invitation[1]


def test_options_output_and_status_pass_through_and_another_sitecustomize_runs(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("HAS_RUN = True")
    code = "import os, sys, sitecustomize as s; print(s.HAS_RUN, os.environ['GOSSIP_OWN_DATA'], sys.argv[1]); exit(7)"
    path = str(tmp_path)
    process = start(tmp_path, "--own-data", ".", "--", sys.executable, "-c", code, "--upload", PYTHONPATH=path)
    assert finish(process, 7) == f"True {tmp_path} --upload\n"


@posix_only
def test_signals_reach_the_program(tmp_path: Path) -> None:
    process = start(tmp_path, "--", sys.executable, "-uc", "import time; print(); time.sleep(60)")
    process.stdout.readline()
    process.terminate()
    finish(process, -signal.SIGTERM)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["--", "train.py"], "train.py: there is no such command; write python"), (["--join", "abc", "python"], "ticket")],
)
def test_mistakes_get_one_message(arguments: list[str], message: str, tmp_path: Path) -> None:
    process = start(tmp_path, *arguments)
    output = process.communicate(timeout=60)[0]
    assert process.returncode and message in output and "Traceback" not in output


def test_variables_replace_only_the_arguments_that_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    launch = Launch(listen="none", meet="a.test,b.test", upload="1 mbit/s", run_dir="there", scaling="none")
    for name, value in launch.variables().items():
        monkeypatch.setenv(name, value)
    options = loop_options("", DEFAULT_LISTEN, "", (), False, "", None, False, None, None)
    assert (options.listen, len(options.meet), options.upload, options.run_dir) == (
        "none",
        2,
        "1 mbit/s",
        Path("there").absolute(),
    )
    assert (chosen_scaling(DEFAULT_SCALING), chosen_scaling("members")) == ("none", "members")
    options = loop_options("T", "tcp://0.0.0.0:0", "", "none", False, "2 mbit/s", "here", False, None, None)
    assert (options.listen, options.upload, options.run_dir) == ("tcp://0.0.0.0:0", "2 mbit/s", Path.cwd() / "here")


@pytest.mark.parametrize(("ticket", "port"), [("", 7700), ("T", 0)])
def test_first_member_has_the_port_of_a_node(ticket: str, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.loop.launch.environment.claim", lambda: Launch(run="train", join=ticket))
    options = loop_options("", DEFAULT_LISTEN, "", (), False, "", None, False, None, None)
    assert options.listen.endswith(f":{port}")


def test_misspelt_variable_is_named() -> None:
    with pytest.raises(SpecError, match="GOSSIP_OPEN_PORT=true: expected 1 or 0"):
        Launch.read({"GOSSIP_OPEN_PORT": "true"})


@pytest.mark.parametrize(
    ("command", "is_joiner", "planned_steps", "expected"),
    [
        ("", False, 100, 'gossip: others join with callback("T")\n'),
        ("train", False, 100, ""),
        ("train", True, 100, ""),
        ("train", True, 40, "gossip: this program plans 40 steps, but follows the swarm's run of 100"),
    ],
)
def test_callbacks_print_the_ticket_or_another_length(
    command: str, is_joiner: bool, planned_steps: int, expected: str, monkeypatch: Any, capsys: Any
) -> None:
    monkeypatch.setattr("gossip.loop.launch.trackers.TRACKERS", ())  # another test may have imported one
    monkeypatch.setenv("GOSSIP_RUN", command)
    announce(SimpleNamespace(ticket="T", folder=Path("run"), total_steps=100), "callback", is_joiner, planned_steps)
    assert capsys.readouterr().err.partition(". ")[0] == expected


def run_pair(folder: Path, library: str, *command: Any, **variables: str) -> tuple[list[str], list[Any]]:
    """Run trainers.py as two members, check that they save the same weights, and return their outputs and files."""
    if find_spec(library) is None or find_spec("torch") is None:
        pytest.skip(f"needs {library} and torch")
    command = *command, Path(__file__).with_name("trainers.py"), library
    variables |= {"PYTHONPATH": QUICK_SITE, "TEST_USES": library}
    with (
        running(folder / "first", *command, **variables) as first,
        running(folder / "second", "--join", read_ticket(first), *command, **variables) as second,
    ):
        outputs = [finish(second), finish(first)]
    assert all("the mean of 2 members' models" in output and "has not joined" not in output for output in outputs)
    saved = [np.load(path) for path in sorted(folder.glob("*/model-*.npz"))]
    assert all(np.array_equal(saved[0]["weights"], model["weights"]) for model in saved)
    return outputs, saved


def largest_error(model: Any) -> float:
    """Return how far a weight is at most from its true value. An untrained half of the weights gives 1.5 or more."""
    return np.abs(model["weights"].ravel() - [1, 2, 3, 4]).max()


@pytest.mark.soak_except("keras-")
@pytest.mark.slow
@pytest.mark.parametrize(("library", "scaling"), [("transformers", "none"), ("lightning", "none"), ("keras", "")])
def test_unedited_programs_save_the_same_model(library: str, scaling: str, tmp_path: Path) -> None:
    """With the default scaling, a member may make all 200 steps of so short a run."""
    outputs, saved = run_pair(tmp_path, library, "--", sys.executable, GOSSIP_SCALING=scaling)
    assert all(output.count("trains a second time") == 1 and "others join" not in output for output in outputs)
    assert len(saved) == 2 and min(model["steps"] for model in saved) > 5, "both train after they have met"
    if scaling == "none":
        assert max(model["steps"] for model in saved) < 200  # neither has made all the steps
    assert largest_error(saved[0]) < 0.1


@pytest.mark.root
def test_two_machines_need_no_option_but_the_ticket(tmp_path: Path) -> None:
    """The first member is an ordinary process, in which Lightning also imports transformers."""
    if find_spec("lightning") is None:
        pytest.skip("needs lightning")
    command = "--", sys.executable, Path(__file__).with_name("trainers.py"), "lightning"
    with (
        two_machines() as (here, there),
        running(tmp_path / "first", *command, prefix=here.prefix) as first,
        running(
            tmp_path / "second", "--join", read_ticket(first), *command, prefix=there.prefix, PYTHONPATH=QUICK_SITE
        ) as second,
    ):
        assert all("the mean of 2 members' models" in finish(member) for member in (second, first))


@pytest.mark.slow
def test_members_with_own_data_save_the_same_model(tmp_path: Path) -> None:
    """Each member's data determine only half of the weights."""
    outputs, saved = run_pair(tmp_path, "transformers", "--own-data", ".", "--", sys.executable)
    assert all(output.count("trains a second time") == 1 and "others join" not in output for output in outputs)
    assert largest_error(saved[0]) < 1


@pytest.mark.soak
@posix_only
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_all_ranks_of_two_members_save_the_same_model(library: str, tmp_path: Path) -> None:
    """`accelerate launch` starts the ranks of transformers, and Lightning starts its own."""
    launcher = "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes=2", "--main_process_port=0"
    command = sys.executable, *(launcher if library == "transformers" else ())
    _, saved = run_pair(tmp_path, library, "--", *command, DEVICES="2", GLOO_SOCKET_IFNAME="lo")
    assert len(saved) == 4 and largest_error(saved[0]) < 1


PLAIN_LOOP = """
import subprocess, sys, torch
model = torch.nn.Linear(4, 1)
for _ in range(50):  # a warm-up
    model(torch.ones(4)).backward()
print("has warmed up")
"""
JOINING = """
import gossip.torch
gossip.swarm.protocol.missing_data.SECOND_MEMBER_WITHIN_S = 0
with gossip.torch.join(model, None, steps=5) as swarm:
    for _ in range(5):
        model(torch.ones(4)).backward()
        swarm.step()
    subprocess.run([sys.executable, "-c", "import os; print('child', 'GOSSIP_LISTEN' in os.environ)"])
print("progress", swarm.progress)
"""


@pytest.mark.slow
def test_plain_loop_is_stopped_unless_it_joins_and_then_its_children_stay_out(tmp_path: Path) -> None:
    if find_spec("torch") is None:
        pytest.skip("needs torch")
    command = *LOCAL, "--own-data", ".", sys.executable, "-c"
    processes = (
        start(tmp_path / "joins", *command, PLAIN_LOOP + JOINING, PYTHONPATH=QUICK_SITE),
        start(tmp_path / "alone", *command, PLAIN_LOOP, PYTHONPATH=QUICK_SITE),
    )
    joined, alone = map(finish, processes, (0, 1), strict=True)
    assert "has warmed up" not in alone
    assert alone.count("has not joined the swarm") == 1 and "has not joined" not in joined
    assert " --own-data FOLDER -- " in joined and "child False" in joined and "progress 1.0" in joined
