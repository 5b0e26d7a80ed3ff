"""Tests that helper processes compile each function once, in parallel, and leave failed steps to the caller.

Compilation is divided into named *warm-up steps*. The step that is named "a step" compiles the training step.
"""

import subprocess
import sys
from pathlib import Path

import numpy as np

from gossip.builtin.training import helper_pool
from gossip.builtin.training.warmup import warm_up
from gossip.kernels.compiling import kernel

# A fake helper that logs when each step begins and ends. The step "bad" makes it exit.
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
SHARED = ["dense", "conv", "pool", "norm"]  # names of the common kernels, which "a step" depends on


def run_helpers(folder: Path, steps: list[str], helpers: int) -> tuple[list[str], list[int]]:
    """Run fake helpers, and return their log lines and the reported counts of finished steps."""
    log = folder / "log"
    progress = list[int]()

    def start() -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", HELPER, str(log)]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0)

    with helper_pool.Helpers(helpers, steps, start) as pool:
        pool.wait(lambda done, total, name: progress.append(done))
    return log.read_text().splitlines(), progress


def test_warm_up_steps_start_after_their_dependencies(tmp_path: Path) -> None:
    """Otherwise several helpers would compile the same functions at the same time."""
    log, progress = run_helpers(tmp_path, [*SHARED, *helper_pool.LAST_KERNEL_BY_STEP], helpers=3)
    begin_index = log.index("begin a step")
    assert all(f"end {name}" in log[:begin_index] for name in SHARED)
    done = log.index("end a step")
    assert all(f"begin {name}" in log[done:] for name in helper_pool.STEPS_AFTER_TRAINING_STEP)
    assert sorted(log) == sorted(
        f"{event} {name}" for event in ("begin", "end") for name in (*SHARED, *helper_pool.LAST_KERNEL_BY_STEP)
    )
    assert progress == list(range(len(SHARED) + len(helper_pool.LAST_KERNEL_BY_STEP))), "each count is reported once"


def test_failed_helper_does_not_block_the_others(tmp_path: Path) -> None:
    """A helper may be killed for lack of memory. Another helper, or else the caller, does the remaining steps."""
    log, _ = run_helpers(tmp_path, ["bad", *SHARED], helpers=2)
    assert {f"end {name}" for name in SHARED} <= set(log)
    (tmp_path / "log").unlink()
    assert run_helpers(tmp_path, ["bad", "bad", *SHARED], helpers=2)[0] == ["begin bad"] * 2


def test_no_step_is_missing_after_warm_up() -> None:
    """The pool's step names must match those of `warm_up`, since a helper exits on an unknown name."""
    warm_up()
    names: list[str] = []
    warm_up(lambda done, total, name: names.append(name))
    assert helper_pool.uncached_steps() == []
    assert set(helper_pool.LAST_KERNEL_BY_STEP) <= set(names)


def test_has_machine_code_is_true_after_compiling_any_signature() -> None:
    """The check cannot look for a particular signature, because only a kernel's callers know its argument types."""

    def add(x, y):
        return x + y

    add_kernel = kernel(add)
    assert not helper_pool.has_machine_code(kernel(lambda x: x))
    add_kernel(np.float32(1), np.float32(2))
    assert helper_pool.has_machine_code(add_kernel)
