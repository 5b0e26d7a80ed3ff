"""Runs unedited training programs as one process, and under `gossip run` as two live members.

The second member starts when the first has printed its ticket, so it joins late. Both ways follow the same
recipe, on one thread for each process. `python analysis/run.py programs` stores these figures for RESULTS.md.

A program is a file of analysis/programs/ that knows nothing of gossip. It works in the current folder, and ends by
writing result.json, with its "quality", the name of that "metric", and the SHA-256 of the "weights" in its final file.

    pip install trl peft sentence-transformers datasets diffusers lightning keras tensorflow ultralytics
"""

import json
import re
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from gossip.errors import GossipError
from harness import ANALYSIS
from harness.cli import log_progress
from harness.live.processes import GOSSIP, GossipProcess

INVITATION = re.compile(r"gossip run --join (\S+) -- ")
PROGRESS_EVERY_S = 15.0
TIMEOUT_S = 900.0


def start(folder: Path, program: str, seed: int, *launcher: str) -> GossipProcess:
    folder.mkdir(parents=True)
    script = ANALYSIS / "programs" / f"{program}.py"
    process = GossipProcess(script, cwd=folder, name="output", program=[*launcher, sys.executable], SEED=str(seed))
    process.run = folder / "member"
    return process


def output(process: GossipProcess) -> str:
    return process.out.read_text(errors="replace") + process.err.read_text(errors="replace")


def wait_for(what: str, poll: Callable[[], Any], processes: list[GossipProcess]) -> Any:
    """Return the first true value of `poll`. Raises GossipError if a process fails first, or if all have ended."""
    started_at = logged_at = time.monotonic()
    while True:
        statuses = [process.process.poll() for process in processes]
        if not any(statuses) and (value := poll()):
            return value
        if any(statuses) or None not in statuses or time.monotonic() > started_at + TIMEOUT_S:
            endings = "\n".join(f"--- {process.cwd.name}\n{output(process)[-1500:]}" for process in processes)
            raise GossipError(f"{endings}\ngave up waiting for {what}; the exit statuses are {statuses}")
        if time.monotonic() > logged_at + PROGRESS_EVERY_S:
            logged_at = time.monotonic()
            done = "".join(f"; {event['progress']:.0%} of the steps" for event in processes[0].all("status")[-1:])
            log_progress(f"  {logged_at - started_at:.0f} s of waiting for {what}{done}")
        time.sleep(0.1)


def results(processes: list[GossipProcess]) -> list[dict[str, Any]]:
    wait_for("the end", lambda: all(process.process.poll() == 0 for process in processes), processes)
    return [json.loads((process.cwd / "result.json").read_text(encoding="utf-8")) for process in processes]


def run_alone(folder: Path, program: str, seed: int) -> dict[str, float]:
    with closing(start(folder, program, seed)) as process:
        return {"quality": results([process])[0]["quality"]}


def run_pair(folder: Path, program: str, seed: int) -> dict[str, float]:
    launcher = *GOSSIP, "run", "--listen", "tcp://127.0.0.1:0", "--run-dir", "member"
    with ExitStack() as stack:
        first = stack.enter_context(closing(start(folder / "first", program, seed, *launcher, "--")))
        ticket = wait_for("the ticket", lambda: INVITATION.search(output(first)), [first])[1]
        second = stack.enter_context(
            closing(start(folder / "second", program, seed, *launcher, "--join", ticket, "--"))
        )
        first_result, second_result = results([first, second])
    ends = [member.all("finished")[-1] for member in (first, second)]
    return {
        "quality": first_result["quality"],
        "same_weights": float(first_result["weights"] == second_result["weights"]),
        "second_share": 100 * ends[1]["steps"] / sum(end["steps"] for end in ends),
        "MB": max(end["bytes_sent"] for end in ends) / 1e6,
    }


def figures(seed: int, program: str, method: str) -> dict[str, float]:
    """Return one run's metrics. A pair's quality is its first member's, and its MB are those of the busier sender."""
    log_progress(f"{program}, {method}, seed {seed}")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / f"{program}-{method}-{seed}"
        return (run_alone if method == "alone" else run_pair)(folder, program, seed)
