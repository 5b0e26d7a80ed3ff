"""Helpers compile side by side, each function once, and what one of them cannot do is left to the caller."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np

from gossip.kernels.compiling import kernel
from gossip.training import helper_pool
from gossip.training.warmup import warm_up

# Notes when each step begins and ends; "bad" ends the helper.
HELPER = """
import sys
def note(text):
    with open(sys.argv[1], "a") as file:
        file.write(text + "\\n")
for line in sys.stdin:
    name = line.strip()
    note("begin " + name)
    if name == "bad":
        break
    note("end " + name)
    print(name, flush=True)
"""
SHARED = ["dense", "conv", "pool", "norm"]


def run_helpers(folder: Path, steps: list[str], helpers: int) -> tuple[list[str], list[int]]:
    """What the helpers have noted, and the numbers of finished steps that were told."""
    log, progress = folder / "story", list[int]()

    def start() -> subprocess.Popen[bytes]:
        command, pipe = [sys.executable, "-c", HELPER, str(log)], subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0)

    with helper_pool.Helpers(helpers, steps, start) as pool:
        pool.wait(lambda done, total, name: progress.append(done))
    return log.read_text().splitlines(), progress


def test_warm_up_steps_start_after_their_dependencies(tmp_path: Path) -> None:
    """And what contains its functions comes after it: three helpers once compiled the same ones side by side."""
    log, progress = run_helpers(tmp_path, [*SHARED, *helper_pool.LAST], helpers=3)
    begin_index = log.index("begin a step")
    assert all(f"end {name}" in log[:begin_index] for name in SHARED)
    done = log.index("end a step")
    assert all(f"begin {name}" in log[done:] for name in helper_pool.AFTER_TRAINING_STEP)
    assert sorted(log) == sorted(
        f"{event} {name}" for event in ("begin", "end") for name in (*SHARED, *helper_pool.LAST)
    )
    assert progress == list(range(len(SHARED) + len(helper_pool.LAST))), "each count once, at any speed"


def test_failed_helper_does_not_block_the_others(tmp_path: Path) -> None:
    """One that is killed for its memory, for instance: another helper, or else the caller, does the rest."""
    log, _ = run_helpers(tmp_path, ["bad", *SHARED], helpers=2)
    assert {f"end {name}" for name in SHARED} <= set(log)
    (tmp_path / "story").unlink()
    assert run_helpers(tmp_path, ["bad", "bad", *SHARED], helpers=2)[0] == ["begin bad"] * 2


def test_no_step_is_missing_after_warm_up() -> None:
    """The names are those of `warm_up`: a helper ends at one that it does not know."""
    warm_up()
    names: list[str] = []
    warm_up(lambda done, total, name: names.append(name))
    assert helper_pool.missing() == []
    assert set(helper_pool.LAST) <= set(names)


def test_has_machine_code_is_true_after_compiling_any_signature() -> None:
    """Which numbers it gets, only its callers know."""

    def add(x, y):
        return x + y

    add_kernel = kernel(add)
    assert not helper_pool.has_machine_code(kernel(lambda x: x))
    add_kernel(np.float32(1), np.float32(2))
    assert helper_pool.has_machine_code(add_kernel)
