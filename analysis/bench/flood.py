"""Measures how much a flooding member slows a node's training, and how soon the node disconnects it.

A node trains on a core of its own, with one honest peer. Periods without and with a flood of messages alternate. Each
flooding process starts with a new key and address, and reconnects whenever the node disconnects it. A row reports two
metrics: the node's steps per second, and the fraction of the core that its training thread gets. Both are relative to
the calm periods before and after the flood, and are medians over the rounds. A busy loop keeps the flooder's core
loaded in calm periods too. The two cores may be hyperthreads of one physical core, so the flooder's own CPU use would
otherwise be mistaken for an effect of its messages. On a shared machine, a core's speed drifts by 10 %. This affects
the steps per second, but not the fraction of the core. Everything runs on loopback, between processes that this script
starts. Needs Linux and two cores.

The kinds of flood are undecodable frames (junk), undecodable model data (payloads), messages of 10,000 parts (parts),
and repeated connections, either with one key (links) or with a new key each (keys).

    python analysis/bench/flood.py [--json] [--kinds junk payloads parts links keys] [--seconds 20] [--rounds 3]
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import _paths  # noqa: F401
import numpy as np

from harness.cli import ArgumentParser, Option, format_row, log_progress, report, run_script, subset_option
from harness.live.lab import (
    BUSY_LOOP,
    LIVE_FOLDER,
    MNIST_SPEC,
    PACED,
    TIMEOUT_S,
    Lab,
    Loopback,
    counter_rate,
    events_since,
    thread_cpu_s,
)
from harness.live.processes import GossipProcess

FLOODER = (sys.executable, str(LIVE_FOLDER / "flooding_member.py"))
CALM_S = 8.0


def measure_speed(node: GossipProcess, wait: Callable[[], object] = lambda: time.sleep(CALM_S)) -> np.ndarray:
    """Return the node's steps per second while `wait` runs, and the share of the core that its busiest thread gets."""
    start_time = time.time()
    before_s = max(thread_cpu_s(node.process.pid).values())
    wait()
    share = (max(thread_cpu_s(node.process.pid).values()) - before_s) / (time.time() - start_time)
    return np.array([counter_rate(events_since(node, "status", start_time), "step"), share])


def measure_floods(lab: Lab, kinds: list[str], seconds: float) -> Iterator[dict[str, Any]]:
    """Flood a node with each kind of traffic in turn, and yield the metrics of each flood."""
    node_core, other_core = (
        Loopback(("taskset", "--cpu-list", str(core))) for core in sorted(os.sched_getaffinity(0))[:2]
    )
    node, _ = lab.swarm(MNIST_SPEC | {"train.samples": 10**10}, [node_core, Loopback((*other_core.prefix, *PACED))])
    node.wait_for("status", TIMEOUT_S, lambda status: status["exchanges"] > 0)
    lab.start("busy", host=other_core, via=("nice", "-n", "19"), program=BUSY_LOOP)
    speed_after = measure_speed(node)
    for number, kind in enumerate(kinds, 2):
        flooder = lab.start(kind, node.ticket(), kind, seconds, f"127.0.0.{number}", host=other_core, program=FLOODER)
        speed_before = speed_after
        flooded = measure_speed(node, flooder.process.wait)
        link_events, cut_off_events = (
            events_since(node, name, flooder.began_at) for name in ("link_up", "peer_cut_off")
        )
        assert link_events, flooder.diagnostics()
        speed_after = measure_speed(node)
        steps, core = np.round(2 * flooded / (speed_before + speed_after), 3)
        cut_off_s = round(cut_off_events[0]["t"] - link_events[0]["t"], 1) if cut_off_events else None
        row = {"steps_share": steps, "core_share": core, "cut_after_s": cut_off_s}
        log_progress(f"{kind}: {format_row(row)}")
        yield row


def medians(rows: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median of each metric over the rows, or None for a metric that some row lacks."""
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return {name: None if None in column else statistics.median(column) for name, column in columns.items()}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        kinds=subset_option(["junk", "payloads", "parts", "links", "keys"]),
        seconds=Option(20.0, "duration of each flood"),
        rounds=Option(3, "repetitions of each kind", choices=range(1, 51), metavar="N"),
        json=False,
    )
    args = parser.parse_args()
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this machine has one core, expected two: the flood must not take the node's own")
    with Lab() as lab:
        rows = list(measure_floods(lab, args.kinds * args.rounds, args.seconds))
    report(({"kind": kind} | medians(rows[n :: len(args.kinds)]) for n, kind in enumerate(args.kinds)), args.json)


if __name__ == "__main__":
    run_script(main)
