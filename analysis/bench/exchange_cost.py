"""What share of a core do exchanges take, at the rate that nodes choose themselves?

Trains an experiment on this machine and reads the CPU time of each node about once a second, from the first quarter of
the run on. That of its network loop and sockets comes from /proc, that of exchanges on its other threads from its
events. Needs Linux.

    python analysis/bench/exchange_cost.py deploy/experiments/mnist-mlp.toml --data-dir FOLDER --json [--nodes 2]

--dense makes the nodes exchange half of the model, with momentum, after every two steps of 512 samples.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import _paths  # noqa: F401

import gossip
from gossip.errors import GossipError
from gossip.observe import Event, read_events
from harness.cli import Argument, ArgumentParser, Option, main_of, progress, show
from harness.live.lab import growth, thread_cpu_s

SETTLED = 0.25  # the progress by which a node's exchange rate has stabilised
DENSE = {"train.batch": 512, "exchange.every_steps": 2, "exchange.blocks": 0.5, "exchange.momentum": "on"}
PARTS = ("loop", "sockets", "workers")


def reading(node: Path) -> Event:
    """Return the node's latest status, with the CPU seconds of each of PARTS. The main thread is the network loop."""
    latest = {event["event"]: event for event in read_events(node / "events.jsonl", names=("started", "status"))}
    pid = latest["started"]["pid"]
    status = latest["status"]
    cpu_s = thread_cpu_s(pid)
    sockets = sum(cpu_s[each] for each in cpu_s if Path(f"/proc/{each}/comm").read_text().startswith("ZMQbg"))
    return status | {"t": time.monotonic(), "loop": cpu_s[pid], "sockets": sockets, "workers": status["exchange_cpu_s"]}


def row_of(readings: list[Event]) -> dict[str, float]:
    """Compute one node's CPU cost of exchanges from its first and last status."""
    grown = {key: readings[-1][key] - readings[0][key] for key in (*PARTS, "step", "exchanges", "exchanges_answered")}
    sides = max(1, grown["exchanges"] + grown["exchanges_answered"])
    return {
        "core_share": sum(growth(readings, part) for part in PARTS),
        "workers_share": growth(readings, "workers"),
        "ms_per_side": 1e3 * sum(grown[part] for part in PARTS) / sides,
        **{f"{part}_ms_per_side": 1e3 * grown[part] / sides for part in PARTS},
        "steps_per_exchange": grown["step"] / max(1, grown["exchanges"]),
        "step_cpu_ms": 1e3 * readings[-1]["step_cpu_s"],
    }


def main() -> None:
    samples = Option(None, "samples of the whole run, instead of the experiment's", type=int)
    given = ArgumentParser(
        __doc__, spec=Argument(type=Path), nodes=2, data_dir="", dense=False, samples=samples, json=False
    ).parse_args()
    changes = (DENSE if given.dense else {}) | ({"train.samples": given.samples} if given.samples else {})
    readings: dict[str, list[Event]] = defaultdict(list)

    def poll(line: gossip.Progress) -> None:
        progress(line)
        for node in Path(folder).glob("nodes/*"):
            with contextlib.suppress(GossipError, LookupError, OSError):  # no status yet, or no process any more
                now = reading(node)
                if now["phase"] == "training" and SETTLED <= now["progress"] < 1:
                    readings[node.name].append(now)

    with tempfile.TemporaryDirectory() as folder:
        gossip.train(given.spec, changes, nodes=given.nodes, folder=folder, data_dir=given.data_dir, on_progress=poll)
    rows = {name: row_of(own) for name, own in sorted(readings.items()) if len(own) > 1}
    show({"nodes": rows}, given.json, [{"node": name} | row for name, row in rows.items()])


if __name__ == "__main__":
    main_of(main)
