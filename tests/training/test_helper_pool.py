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


def play(folder: Path, steps: list[str], helpers: int) -> tuple[list[str], list[int]]:
    """What the helpers have noted, and the numbers of finished steps that were told."""
    story, told = folder / "story", list[int]()

    def start() -> subprocess.Popen[bytes]:
        words, pipe = [sys.executable, "-c", HELPER, str(story)], subprocess.PIPE
        return subprocess.Popen(words, stdin=pipe, stdout=pipe, bufsize=0)

    with helper_pool.Helpers(helpers, steps, start) as found:
        found.wait(lambda done, total, name: told.append(done))
    return story.read_text().splitlines(), told


def test_a_step_begins_once_all_that_it_links_is_compiled(tmp_path: Path) -> None:
    """And what contains its functions comes after it: three helpers once compiled the same ones side by side."""
    story, told = play(tmp_path, [*SHARED, *helper_pool.LAST], helpers=3)
    at = story.index("begin a step")
    assert all(f"end {name}" in story[:at] for name in SHARED)
    done = story.index("end a step")
    assert all(f"begin {name}" in story[done:] for name in helper_pool.AFTER_TRAINING_STEP)
    assert sorted(story) == sorted(
        f"{what} {name}" for what in ("begin", "end") for name in (*SHARED, *helper_pool.LAST)
    )
    assert told == list(range(len(SHARED) + len(helper_pool.LAST))), "each count once, at any speed"


def test_a_helper_that_fails_holds_nobody_up(tmp_path: Path) -> None:
    """One that is killed for its memory, for instance: another helper, or else the caller, does the rest."""
    story, _ = play(tmp_path, ["bad", *SHARED], helpers=2)
    assert {f"end {name}" for name in SHARED} <= set(story)
    (tmp_path / "story").unlink()
    assert play(tmp_path, ["bad", "bad", *SHARED], helpers=2)[0] == ["begin bad"] * 2


def test_what_is_in_the_cache_is_not_compiled_again() -> None:
    """The names are those of `warm_up`: a helper ends at one that it does not know."""
    warm_up()
    names: list[str] = []
    warm_up(lambda done, total, name: names.append(name))
    assert helper_pool.missing() == []
    assert set(helper_pool.LAST) <= set(names)


def test_a_kernel_counts_as_kept_once_it_is_compiled_for_any_numbers() -> None:
    """Which numbers it gets, only its callers know."""

    def added(x, y):
        return x + y

    one = kernel(added)
    assert not helper_pool.has_machine_code(kernel(lambda x: x))
    one(np.float32(1), np.float32(2))
    assert helper_pool.has_machine_code(one)
