"""Measures the CPU time that nodes spend on exchanges, when they choose the exchange rate automatically.

Trains an experiment on this machine and reads the CPU time of each node about once a second, skipping the first quarter
of the run. The CPU time of the network loop and of the socket threads comes from /proc. The time that worker threads
spend on exchanges comes from the node's event log. Needs Linux.

    python analysis/bench/exchange_cost.py deploy/experiments/mnist-mlp.toml --data-dir FOLDER --json [--nodes 2]

--dense makes the nodes exchange half of the model, with momentum, after every two steps of 512 samples.
"""

import contextlib
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import gossip
from gossip.errors import GossipError
from gossip.node.history import Event
from gossip.node.observe import read_events
from harness.cli import Argument, ArgumentParser, Option, log_progress, print_result, run_script
from harness.live.lab import counter_rate, thread_cpu_s

# This fraction of the run is skipped, so that each node's exchange rate has stabilised.
WARMUP_PROGRESS = 0.25
DENSE_EXCHANGE_SETTINGS = {
    "train.batch": 512,
    "exchange.every_steps": 2,
    "exchange.blocks": 0.5,
    "exchange.momentum": "on",
}
THREAD_GROUPS = ("loop", "sockets", "workers")


def read_status(node: Path) -> Event:
    """Return the node's latest status, with the CPU seconds of each thread group.

    The main thread is the network loop.
    """
    latest = {event["event"]: event for event in read_events(node / "events.jsonl", names=("started", "status"))}
    pid = latest["started"]["pid"]
    status = latest["status"]
    cpu_s = thread_cpu_s(pid)
    sockets = sum(
        cpu_s[thread_id] for thread_id in cpu_s if Path(f"/proc/{thread_id}/comm").read_text().startswith("ZMQbg")
    )
    return status | {"t": time.monotonic(), "loop": cpu_s[pid], "sockets": sockets, "workers": status["exchange_cpu_s"]}


def summarise_statuses(statuses: list[Event]) -> dict[str, float]:
    """Compute one node's CPU cost of exchanges from its first and last status."""
    deltas = {
        key: statuses[-1][key] - statuses[0][key] for key in (*THREAD_GROUPS, "step", "exchanges", "exchanges_answered")
    }
    # The node takes one side in each exchange: it either offers or answers.
    sides = max(1, deltas["exchanges"] + deltas["exchanges_answered"])
    return {
        "core_share": sum(counter_rate(statuses, group) for group in THREAD_GROUPS),
        "workers_share": counter_rate(statuses, "workers"),
        "ms_per_side": 1e3 * sum(deltas[group] for group in THREAD_GROUPS) / sides,
        **{f"{group}_ms_per_side": 1e3 * deltas[group] / sides for group in THREAD_GROUPS},
        "steps_per_exchange": deltas["step"] / max(1, deltas["exchanges"]),
        "step_cpu_ms": 1e3 * statuses[-1]["step_cpu_s"],
    }


def main() -> None:
    samples = Option(None, "samples of the whole run, instead of the experiment's", type=int)
    args = ArgumentParser(
        __doc__, spec=Argument(type=Path), nodes=2, data_dir="", dense=False, samples=samples, json=False
    ).parse_args()
    changes = (DENSE_EXCHANGE_SETTINGS if args.dense else {}) | (
        {"train.samples": args.samples} if args.samples else {}
    )
    statuses: dict[str, list[Event]] = defaultdict(list)

    def poll(update: gossip.Progress) -> None:
        log_progress(update)
        for node in Path(folder).glob("nodes/*"):
            with contextlib.suppress(GossipError, LookupError, OSError):  # no status yet, or no process any more
                node_status = read_status(node)
                if node_status["phase"] == "training" and WARMUP_PROGRESS <= node_status["progress"] < 1:
                    statuses[node.name].append(node_status)

    with tempfile.TemporaryDirectory() as folder:
        gossip.train(args.spec, changes, nodes=args.nodes, folder=folder, data_dir=args.data_dir, on_progress=poll)
    rows = {
        name: summarise_statuses(node_statuses)
        for name, node_statuses in sorted(statuses.items())
        if len(node_statuses) > 1
    }
    print_result({"nodes": rows}, args.json, [{"node": name} | row for name, row in rows.items()])


if __name__ == "__main__":
    run_script(main)
