"""Compares gossip's interfaces for PyTorch, JAX and Keras on one MLP, with live members on this machine.

accuracy   Three members have different classes of MNIST. The third joins at a tenth of the run. The second is killed at
           a third, and is back at 40 %. All must end with one digest. In keras-mixed, each has another backend.
cost       A member's time for a step and its peak memory, beside the plain loop's. It and its peer have one core each,
           and other classes unless --iid is given. The plain loop also runs beside a second one. Needs Linux.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from harness import ANALYSIS
from harness.cli import Argument, ArgumentParser, print_rows, run_script, subset_option
from harness.grid import Row, temporary_folder
from harness.live.interface_member import Task

INTERFACES = "torch", "jax", "keras-jax", "keras-tensorflow", "keras-torch", "keras-mixed"
HIDDEN_LAYERS = 10  # for the cost


@contextlib.contextmanager
def running(task: Task, core: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    Path(task.folder).mkdir(exist_ok=True)
    command = [sys.executable, "-m", "harness.live.interface_member", json.dumps(asdict(task))]
    pin = None if core is None else lambda: os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[core]])
    with Path(task.folder, "log").open("a") as log:
        process = subprocess.Popen(command, cwd=ANALYSIS, stdout=log, stderr=log, preexec_fn=pin)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def read_when(task: Task, process: subprocess.Popen[bytes], name: str, is_ready: Callable[[str], Any] = bool) -> str:
    """Wait until a member has written a file. Raises RuntimeError if it ends without that."""
    path = Path(task.folder, name)
    while True:
        has_ended = process.poll() is not None
        if path.exists() and (text := path.read_text()) and is_ready(text):
            return text
        if has_ended:
            raise RuntimeError(Path(task.folder, "log").read_text())
        time.sleep(0.05)


def accuracy(interface: str, optimizer: str, seed: int, steps: int) -> float:
    with temporary_folder() as folder, contextlib.ExitStack() as stack:
        first = Task(interface, str(folder / "0"), [64], optimizer, 32, steps, seed, members=3, step_s=0.025)
        killed, late, back = (
            replace(first, folder=str(folder / str(number)), number=number, ticket_file=str(folder / name))
            for number, name in ((1, "first"), (2, "late"), (1, "back"))
        )
        if interface == "keras-mixed":
            first, late = replace(first, interface="keras-jax"), replace(late, interface="keras-tensorflow")
            killed, back = (replace(task, interface="keras-torch") for task in (killed, back))
        processes = [stack.enter_context(running(task)) for task in (first, late, back, killed)]
        ticket = read_when(first, processes[0], "ticket")
        for task, process in zip((late, back, killed), processes[1:], strict=True):
            read_when(task, process, f"{Path(task.ticket_file).name}.awaited")
        for task, progress in (killed, 0.0), (late, 0.1), (None, 1 / 3), (back, 0.4):
            if progress:
                read_when(first, processes[0], "progress", lambda text, progress=progress: float(text) > progress)
            if task is None:
                processes.pop().kill()
            else:
                Path(task.ticket_file).write_text(ticket)
        tasks = first, late, back
        results = [json.loads(read_when(*pair, "result.json")) for pair in zip(tasks, processes, strict=True)]
    if len({result["digest"] or number for number, result in enumerate(results)}) > 1:
        raise RuntimeError(f"the members have different models: {results}")
    return 100 * results[0]["accuracy"]


def cost(
    interface: str, optimizer: str, parameters: int, batch: int, seconds: float, is_iid: bool, is_plain: bool
) -> Row:
    widths = [round((parameters / HIDDEN_LAYERS) ** 0.5)] * HIDDEN_LAYERS
    with temporary_folder() as folder:
        first = Task(interface, str(folder / "0"), widths, optimizer, batch, 10**5, 1, rate_share=0.05)
        first = replace(first, members=1 if is_iid else 2, is_plain=is_plain, seconds=seconds)
        with running(first, core=0) as process:
            ticket_file = "" if is_plain else str(folder / "0" / "ticket")
            with running(
                replace(first, folder=str(folder / "1"), number=1, ticket_file=ticket_file, seconds=1e6), core=1
            ):
                return json.loads(read_when(first, process, "result.json"))


def main() -> None:
    args = ArgumentParser(
        __doc__, what=Argument(choices=["accuracy", "cost"]), interfaces=subset_option(INTERFACES), optimizer="adam",
        seeds=3, steps=4_500, parameters=10_000_000, batch=256, seconds=30.0, iid=False, json=False,
    ).parse_args()  # fmt: skip

    def measure(interface: str) -> Row:
        if args.what == "accuracy":
            scores = [accuracy(interface, args.optimizer, seed, args.steps) for seed in range(1, args.seeds + 1)]
            return {"median": statistics.median(scores), "lowest": min(scores), "highest": max(scores)}
        task = interface, args.optimizer, args.parameters, args.batch, args.seconds, args.iid
        pairs = [(cost(*task, is_plain=True), cost(*task, is_plain=False)) for _ in range(args.seeds)]
        return {
            "plain_ms": statistics.median(1e3 * plain["step_s"] for plain, _ in pairs),
            "time_ratio": statistics.median(member["step_s"] / plain["step_s"] for plain, member in pairs),
            "extra_mb": statistics.median(
                (member["peak_bytes"] - plain["peak_bytes"]) / 1e6 for plain, member in pairs
            ),
        }

    names = [name for name in args.interfaces if args.what == "accuracy" or name != "keras-mixed"]
    print_rows(({"interface": name} | measure(name) for name in names), args.json)


if __name__ == "__main__":
    run_script(main)
