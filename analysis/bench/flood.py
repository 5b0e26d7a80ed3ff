"""What does a member that floods a node cost that node's training, and how soon is it cut off?

A node trains on a core of its own, with one honest peer. Calm and flooded periods take turns; each flood begins with a
new key and address, and comes back whenever it is cut off. A row compares the flood with the calm periods before and
after it, as the median of some rounds: the node's steps per second, and the share of the core that its trainer gets.
The other core is never idle, since two cores may be threads of one, and the flood's own work would then count as harm.
On a shared machine the speed of a core drifts by a tenth, and only the second figure is free of that. All runs on
loopback, between processes that this script starts. Needs Linux and two cores.

    python analysis/bench/flood.py [--json] [--kinds junk payloads parts links keys] [--seconds 20] [--rounds 3]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from lending import BUSY, GOSSIP, PACED, SPEC, Person, wait_until

from gossip.observe import Event, read_events

FLOODER = (sys.executable, str(Path(__file__).parents[2] / "tests/system/flooding_member.py"))
KINDS = ("junk", "payloads", "parts", "links", "keys")
CALM_S = 8.0
JOIN = "gossip node --join "


def events_of(person: Person, name: str, began: float = 0.0, ended: float = float("inf")) -> list[Event]:
    """Those of this name in the person's run. began, ended: unix seconds."""
    found = read_events(person.home / "run/events.jsonl")
    return [event for event in found if event["event"] == name and began <= event["t"] <= ended]


def steps_per_s(person: Person, began: float, ended: float) -> float:
    first, *_, last = events_of(person, "status", began, ended)
    return float((last["step"] - first["step"]) / (last["t"] - first["t"]))


def trainer_cpu_s(pid: int) -> float:
    """So far, of the node's busiest thread."""
    return max(int(task.read_text().split()[0]) for task in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def during(person: Person, pid: int, wait: Callable[[], object]) -> tuple[float, float]:
    """The node's steps per second while `wait` runs, and its trainer's share of the core."""
    began, cpu_s = time.time(), trainer_cpu_s(pid)
    wait()
    ended = time.time()
    return steps_per_s(person, began, ended), (trainer_cpu_s(pid) - cpu_s) / (ended - began)


def floods(kinds: list[str], seconds: float, folder: Path, stack: contextlib.ExitStack) -> Iterator[dict[str, Any]]:
    """The figures of each, in this order."""
    ours, theirs = (("taskset", "--cpu-list", str(core)) for core in sorted(os.sched_getaffinity(0))[:2])
    node, others = Person(stack, folder / "node", ours), Person(stack, folder / "others", theirs)
    (node.home / "spec.toml").write_text(SPEC.format(seed=1, shards=2, samples=10**10), encoding="utf-8")
    own = ("--run-dir", "run", "--listen", "tcp://127.0.0.1:0")
    pid = node.start("node", *GOSSIP, "node", "spec.toml", *own).pid
    wait_until(lambda: JOIN in node.output("node"), "the node")
    ticket = node.output("node").partition(JOIN)[2].split()[0]
    others.start("peer", *PACED, *GOSSIP, "node", "--join", ticket, "--shard", "1", *own)
    wait_until(lambda: any(status["exchanges"] for status in events_of(node, "status")), "an exchange")
    others.start("busy", "nice", "-n", "19", *BUSY)
    calm = partial(during, node, pid, partial(time.sleep, CALM_S))
    after = calm()
    for number, kind in enumerate(kinds, 2):
        before, began = after, time.time()
        flooded = during(node, pid, others.start(kind, *FLOODER, ticket, kind, str(seconds), f"127.0.0.{number}").wait)
        came = min(event["t"] for event in events_of(node, "link_up", began))
        cut = [event["t"] - came for event in events_of(node, "peer_cut_off", began)]
        after = calm()
        yield {
            "kind": kind,
            "steps_share": round(2 * flooded[0] / (before[0] + after[0]), 3),
            "core_share": round(2 * flooded[1] / (before[1] + after[1]), 3),
            "cut_after_s": round(cut[0], 1) if cut else None,
        }


def row_of(kind: str, found: list[dict[str, Any]]) -> dict[str, Any]:
    """The medians of its floods; None where they have no such figure."""
    figures = {name: [each[name] for each in found if each["kind"] == kind] for name in found[0] if name != "kind"}
    return {"kind": kind} | {name: None if None in all_ else statistics.median(all_) for name, all_ in figures.items()}


def line_of(row: dict[str, Any]) -> str:
    return "  ".join(f"{name} {value}" for name, value in row.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--seconds", type=float, default=20.0, help="of each flood")
    parser.add_argument("--rounds", type=int, choices=range(1, 51), default=3, metavar="N", help="of all kinds")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this machine has one core, expected two: the flood must not take the node's own")
    found = []
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        for row in floods(options.kinds * options.rounds, options.seconds, Path(folder), stack):
            found.append(row)
            print(line_of(row), file=sys.stderr, flush=True)
    rows = [row_of(kind, found) for kind in options.kinds]
    print(json.dumps({"rows": rows}) if options.json else "\n".join(f"median: {line_of(row)}" for row in rows))


if __name__ == "__main__":
    main()
