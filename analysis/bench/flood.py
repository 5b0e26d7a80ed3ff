"""Measures how much a flooding member slows a node's training, and how soon the node disconnects it.

A node trains on a core of its own, with one honest peer. Calm and flooded periods take turns; each flood begins with a
new key and address, and comes back whenever it is cut off. A row compares the flood with the calm periods before and
after it, as the median of some rounds: the node's steps per second, and the share of the core that its trainer gets.
The other core is never idle, since two cores may be hyperthreads of one physical core, and the flood's own work would
then count as harm. On a shared machine the speed of a core drifts by a tenth, and only the second figure is free of
that. Everything runs on loopback, between processes that this script starts. Needs Linux and two cores.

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
from processes import GossipProcess

from harness.cli import ArgumentParser, Option, line_of, main_of, progress, report, some_of
from harness.live.lab import BUSY, DIGITS, PACED, PATIENCE_S, SYSTEM_TESTS, Lab, Loopback, growth, since, thread_cpu_s

FLOODER = (sys.executable, str(SYSTEM_TESTS / "flooding_member.py"))
CALM_S = 8.0


def speed(node: GossipProcess, wait: Callable[[], object] = lambda: time.sleep(CALM_S)) -> np.ndarray:
    """Return the node's steps per second while `wait` runs, and the share of the core that its busiest thread gets."""
    began = time.time()
    before_s = max(thread_cpu_s(node.process.pid).values())
    wait()
    share = (max(thread_cpu_s(node.process.pid).values()) - before_s) / (time.time() - began)
    return np.array([growth(since(node, "status", began), "step"), share])


def floods(lab: Lab, kinds: list[str], seconds: float) -> Iterator[dict[str, Any]]:
    """Flood a node with each kind of traffic in turn, and yield the metrics of each flood."""
    ours, theirs = (Loopback(("taskset", "--cpu-list", str(core))) for core in sorted(os.sched_getaffinity(0))[:2])
    node, _ = lab.swarm(DIGITS | {"train.samples": 10**10}, [ours, Loopback((*theirs.prefix, *PACED))])
    node.wait_for("status", PATIENCE_S, lambda status: status["exchanges"] > 0)
    lab.start("busy", host=theirs, via=("nice", "-n", "19"), program=BUSY)
    after = speed(node)
    for number, kind in enumerate(kinds, 2):
        flooder = lab.start(kind, node.ticket(), kind, seconds, f"127.0.0.{number}", host=theirs, program=FLOODER)
        before = after
        flooded = speed(node, flooder.process.wait)
        linked, cut = (since(node, name, flooder.began_at) for name in ("link_up", "peer_cut_off"))
        assert linked, flooder.story()
        after = speed(node)
        steps, core = np.round(2 * flooded / (before + after), 3)
        cut_s = round(cut[0]["t"] - linked[0]["t"], 1) if cut else None
        row = {"steps_share": steps, "core_share": core, "cut_after_s": cut_s}
        progress(f"{kind}: {line_of(row)}")
        yield row


def medians(rows: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median of each metric over the rows, or None for a metric that some row lacks."""
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return {name: None if None in column else statistics.median(column) for name, column in columns.items()}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        kinds=some_of(["junk", "payloads", "parts", "links", "keys"]),
        seconds=Option(20.0, "duration of each flood"),
        rounds=Option(3, "repetitions of each kind", choices=range(1, 51), metavar="N"),
        json=False,
    )
    given = parser.parse_args()
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this machine has one core, expected two: the flood must not take the node's own")
    with Lab() as lab:
        rows = list(floods(lab, given.kinds * given.rounds, given.seconds))
    report(({"kind": kind} | medians(rows[n :: len(given.kinds)]) for n, kind in enumerate(given.kinds)), given.json)


if __name__ == "__main__":
    main_of(main)
