"""What share of a core do exchanges take, at the rate that nodes choose themselves?

Trains an experiment on this machine and reads the CPU time of each node about once a second, from the first quarter of
the run on. That of its network loop and sockets comes from /proc, that of exchanges on its other threads from its
events. Needs Linux.

    python analysis/bench/exchange_cost.py deploy/experiments/mnist-mlp.toml --data-dir FOLDER --json [--nodes 2]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
from pathlib import Path

import gossip
from gossip.history import Event, RunHistory

SETTLED = 0.25  # of the run: by then a node has found its rate of exchanges


def loop_cpu_s(pid: int) -> float:
    """CPU seconds so far of a node's first thread and those of its sockets."""
    tasks = [task for task in Path(f"/proc/{pid}/task").iterdir() if _is_of_loop(task, pid)]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def _is_of_loop(task: Path, pid: int) -> bool:
    return task.name == str(pid) or (task / "comm").read_text().startswith("ZMQbg")


def last_status(node: Path) -> tuple[int, Event]:
    """The node's process id and its latest status. Raises OSError or LookupError where there is none yet."""
    history = RunHistory(node / "events.jsonl")
    history.update()
    pids = [event["pid"] for event in history.moments if event["event"] == "started"]
    return pids[-1], next(iter(history.nodes.values())).status


class Node:
    """What was measured of one node."""

    def __init__(self) -> None:
        self.readings: list[tuple[float, float, Event]] = []

    def poll(self, folder: Path) -> None:
        pid, status = last_status(folder)
        if status["phase"] == "training" and SETTLED <= status["progress"] < 1:
            self.readings.append((time.monotonic(), loop_cpu_s(pid), status))

    def row(self) -> dict[str, float]:
        (began, loop_began_s, first), (ended, loop_ended_s, last) = self.readings[0], self.readings[-1]
        exchanges = sum(last[name] - first[name] for name in ("exchanges", "exchanges_answered"))
        on_workers_s = last["exchange_cpu_s"] - first["exchange_cpu_s"]
        cpu_s = loop_ended_s - loop_began_s + on_workers_s
        return {
            "core_share": cpu_s / (ended - began),
            "workers_share": on_workers_s / (ended - began),
            "ms_per_side": 1e3 * cpu_s / max(1, exchanges),
            "steps_per_exchange": _ratio(first, last),
            "step_cpu_ms": 1e3 * last["step_cpu_s"],
        }


def _ratio(first: Event, last: Event) -> float:
    return (last["step"] - first["step"]) / max(1, last["exchanges"] - first["exchanges"])


def measure(spec: Path, nodes: int, data_dir: str) -> dict[str, dict[str, float]]:
    """By node. Raises GossipError where the swarm failed."""
    found: dict[str, Node] = {}
    with tempfile.TemporaryDirectory() as folder:

        def poll(progress: gossip.Progress) -> None:
            print(progress, file=sys.stderr, flush=True)
            for path in Path(folder).glob("nodes/*"):
                with contextlib.suppress(LookupError, OSError):  # it has no status yet, or no process any more
                    found.setdefault(path.name, Node()).poll(path)

        gossip.train(spec, nodes=nodes, folder=folder, data_dir=data_dir, on_progress=poll)
    return {name: node.row() for name, node in sorted(found.items()) if len(node.readings) > 1}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("spec", type=Path)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--data-dir", default="")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rows = measure(options.spec, options.nodes, options.data_dir)
    for name, row in rows.items():
        text = f"{name}: {row['core_share']:.1%} of a core, {row['ms_per_side']:.2f} ms a side of an exchange"
        print(f"{text}, one every {row['steps_per_exchange']:.0f} steps of {row['step_cpu_ms']:.2f} ms")
    if options.json:
        print(json.dumps({"nodes": rows}))


if __name__ == "__main__":
    main()
