"""What share of a core do exchanges take, at the rate that nodes choose themselves?

Trains an experiment on this machine and reads the CPU time of each node about once a second, from the first quarter of
the run on. That of its network loop and sockets comes from /proc, that of exchanges on its other threads from its
events. Needs Linux.

    python analysis/bench/exchange_cost.py deploy/experiments/mnist-mlp.toml --data-dir FOLDER --json [--nodes 2]

--dense makes the nodes exchange half of the model, with momentum, after every two steps of 512 samples.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import gossip
from gossip.history import Event, RunHistory

SETTLED = 0.25  # of the run: by then a node has found its rate of exchanges
DENSE = {"train.batch": 512, "exchange.every_steps": 2, "exchange.blocks": 0.5, "exchange.momentum": "on"}


def threads_cpu_s(pid: int) -> dict[str, float]:
    """CPU seconds so far of a node's first thread, which runs the network loop, and of ZeroMQ's threads."""
    tasks = Path(f"/proc/{pid}/task")
    sockets = [task for task in tasks.iterdir() if (task / "comm").read_text().startswith("ZMQbg")]
    return {"loop": _cpu_s(tasks / str(pid)), "sockets": sum(map(_cpu_s, sockets))}


def _cpu_s(task: Path) -> float:
    return int((task / "schedstat").read_text().split()[0]) / 1e9


def last_status(node: Path) -> tuple[int, Event]:
    """The node's process id and its latest status. Raises OSError or LookupError where there is none yet."""
    history = RunHistory(node / "events.jsonl")
    history.update()
    pids = [event["pid"] for event in history.moments if event["event"] == "started"]
    return pids[-1], next(iter(history.nodes.values())).status


class Node:
    """What was measured of one node."""

    def __init__(self) -> None:
        self.readings: list[tuple[float, dict[str, float], Event]] = []

    def poll(self, folder: Path) -> None:
        pid, status = last_status(folder)
        if status["phase"] == "training" and SETTLED <= status["progress"] < 1:
            cpu_s = threads_cpu_s(pid) | {"workers": status["exchange_cpu_s"]}
            self.readings.append((time.monotonic(), cpu_s, status))

    def row(self) -> dict[str, float]:
        (began, before_s, first), (ended, after_s, last) = self.readings[0], self.readings[-1]
        sides = max(1, sum(last[name] - first[name] for name in ("exchanges", "exchanges_answered")))
        cpu_s = {part: after_s[part] - before_s[part] for part in after_s}
        return {
            "core_share": sum(cpu_s.values()) / (ended - began),
            "workers_share": cpu_s["workers"] / (ended - began),
            "ms_per_side": 1e3 * sum(cpu_s.values()) / sides,
            **{f"{part}_ms_per_side": 1e3 * seconds / sides for part, seconds in cpu_s.items()},
            "steps_per_exchange": _ratio(first, last),
            "step_cpu_ms": 1e3 * last["step_cpu_s"],
        }


def _ratio(first: Event, last: Event) -> float:
    return (last["step"] - first["step"]) / max(1, last["exchanges"] - first["exchanges"])


def measure(spec: Path, nodes: int, data_dir: str, changes: dict[str, Any]) -> dict[str, dict[str, float]]:
    """By node. changes: to the experiment, by key. Raises GossipError where the swarm failed."""
    found: dict[str, Node] = {}
    with tempfile.TemporaryDirectory() as folder:

        def poll(progress: gossip.Progress) -> None:
            print(progress, file=sys.stderr, flush=True)
            for path in Path(folder).glob("nodes/*"):
                with contextlib.suppress(LookupError, OSError):  # it has no status yet, or no process any more
                    found.setdefault(path.name, Node()).poll(path)

        gossip.train(spec, changes, nodes=nodes, folder=folder, data_dir=data_dir, on_progress=poll)
    return {name: node.row() for name, node in sorted(found.items()) if len(node.readings) > 1}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("spec", type=Path)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--data-dir", default="")
    parser.add_argument("--dense", action="store_true")
    parser.add_argument("--samples", type=int, help="of the whole run, instead of the experiment's")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    changes = (DENSE if options.dense else {}) | ({"train.samples": options.samples} if options.samples else {})
    rows = measure(options.spec, options.nodes, options.data_dir, changes)
    for name, row in rows.items():
        text = f"{name}: {row['core_share']:.1%} of a core, {row['ms_per_side']:.2f} ms a side of an exchange"
        parts = ", ".join(f"{part} {row[f'{part}_ms_per_side']:.2f}" for part in ("loop", "sockets", "workers"))
        print(f"{text} ({parts}), one every {row['steps_per_exchange']:.0f} steps of {row['step_cpu_ms']:.2f} ms")
    if options.json:
        print(json.dumps({"nodes": rows}))


if __name__ == "__main__":
    main()
