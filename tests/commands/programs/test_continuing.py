"""Tests that a program under `gossip run` saves when stopped, continues, and fails without the common model."""

import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.loop.launch.failures import NO_COMMON_MODEL_STATUS
from tests.commands.programs.test_run import finish, posix_only, read_ticket, running, start

pytestmark = [pytest.mark.slow, posix_only]

# Each step adds 1 to the weights, so they show how many steps a model has had.
COUNTING = """
import os, signal, sys, time, numpy as np, gossip.arrays
signal.signal(signal.SIGINT, signal.default_int_handler)
if os.environ.get("HANDLER"):
    signal.signal(signal.SIGTERM, lambda *_: print("handled", flush=True))
if os.environ.get("MOVES"):
    os.mkdir(folder := str(os.getpid())), os.chdir(folder)
log = open("unclosed.txt", "w")
with gossip.arrays.join(np.zeros(8, "f4"), steps=100_000, scaling="none") as swarm:
    weights = swarm.params
    print("state", round(float(weights[0])), round(swarm.progress * 100_000), flush=True)
    for step in range(int(os.environ.get("STEPS", 10**9))):
        weights = swarm.step(weights + 1)
        if step == 20:
            print("trains", flush=True)
        time.sleep(1000 if step == 20 and os.environ.get("HANGS") else 0.01)
    if os.environ.get("RETURNS"):
        gossip.arrays.save("run.npz", swarm)
log.write("kept")
"""
PROGRAM = "--", sys.executable, "-c", COUNTING


def read_until(process: subprocess.Popen[str], word: str) -> None:
    lines = ""
    while not (line := process.stdout.readline()).startswith(word):
        assert line, lines
        lines += line


def first_state(folder: Path, *arguments: str, **variables: str) -> tuple[int, int, str]:
    """Start the program without steps, and return its weight, its progress in steps and its output."""
    with running(folder, *arguments, STEPS="0", **variables) as process:
        output = finish(process)
    weight, progress = output.partition("state ")[2].split()[:2]
    return int(weight), int(progress), output


@pytest.mark.parametrize(("how", "quirk"), [("SIGTERM", "HANGS"), ("SIGINT", "MOVES"), ("gossip stop", "")])
def test_stopped_program_continues_with_the_same_command(how: str, quirk: str, tmp_path: Path) -> None:
    variables = {quirk: "1"} if quirk else {}
    number = signal.SIGINT if how == "SIGINT" else signal.SIGTERM
    with running(tmp_path, *PROGRAM, **variables) as process:
        read_until(process, "trains")
        if how == "gossip stop":
            stop = subprocess.Popen([sys.executable, "-m", "gossip", "stop"], cwd=tmp_path, stdout=subprocess.PIPE)
        else:
            process.send_signal(number)
        assert "the same command continues" in finish(process, -number)
        assert how != "gossip stop" or b"start the program again" in stop.communicate()[0]
    weight, progress, output = first_state(tmp_path, *PROGRAM, **variables)
    assert weight > 20 and abs(progress - weight) <= 1 and output.count("continuing at") == 1


def test_programs_own_handler_decides_whether_it_ends(tmp_path: Path) -> None:
    with running(tmp_path, *PROGRAM, HANDLER="1", STEPS="300") as process:
        read_until(process, "trains")
        process.terminate()
        assert "handled" in finish(process)


@pytest.mark.soak_except("folder0")
@pytest.mark.parametrize("folder", [(), ("--run-dir", "mine")])
def test_changed_command_and_fresh_begin_anew_and_keep_the_old_model(folder: tuple[str, ...], tmp_path: Path) -> None:
    for options, words in ((), ()), ((), ("--lr=2",)), (("--fresh",), ("--lr=2",)):
        with running(tmp_path, *folder, *options, *PROGRAM, *words, STEPS="30") as process:
            assert "state 0 0" in finish(process)
    assert len(list(tmp_path.rglob("member-30.weights"))) == 3
    assert first_state(tmp_path, *folder, *PROGRAM, "--lr=2")[:2] == (30, 30)


def test_member_says_that_its_work_is_lost(tmp_path: Path) -> None:
    with running(tmp_path, *PROGRAM, STEPS="200") as process:
        finish(process)
    next(tmp_path.rglob("member.json")).unlink()
    weight, progress, output = first_state(tmp_path, *PROGRAM)
    assert weight == progress == 0 and "steps is lost" in output


def test_member_without_the_common_model_fails_after_it_has_written_its_files(tmp_path: Path) -> None:
    reason = tmp_path / "reason.json"
    with running(tmp_path / "a", *PROGRAM) as first:
        joining = "--join", read_ticket(first), *PROGRAM
        with running(tmp_path / "b", *joining, STEPS="5", RETURNS="1", GOSSIP_REASON_FILE=str(reason)) as second:
            assert "without the final model" in finish(second, NO_COMMON_MODEL_STATUS)
    assert (tmp_path / "b" / "unclosed.txt").read_text() == "kept"
    assert json.loads(reason.read_text())["reason"] == "no-common-model"


def test_port_in_use_and_unwritable_folder_are_refused_before_the_program_starts(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        for options, cause in (("--listen", address), "in use"), (("--run-dir", "file/run"), "cannot be written"):
            [line] = finish(start(tmp_path, *options, *PROGRAM), 1).splitlines()
            assert cause in line and not (tmp_path / "unclosed.txt").exists()
