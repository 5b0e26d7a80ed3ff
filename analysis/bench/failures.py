"""Measures how fast a live swarm recovers from a partition and detects a crash, and whether training stalls.

One swarm goes through all failures in turn. Times are in seconds. The limits for an idle machine are in brackets.

    heal_link_s, heal_members_s   from a partition's end to the first link across it (1), and until all see all (30)
    deaths_by_pauses              members wrongly declared dead while two nodes are each stopped for 2 s (0)
    killed_s, silent_s            until the last member knows of a SIGKILL, and of a machine that falls silent (5)
    longest_gap_s                 between two steps, of the nodes that were never stopped (1)
    stop_s                        from SIGINT until a node has saved its model and ended (2)

Needs Linux, root and nft.

    python analysis/bench/failures.py [--nodes 8] [--apart 20]
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable

import _paths  # noqa: F401
from namespaces import cut_off, open_up
from netlab import Machines, machines
from processes import GossipProcess

from harness.cli import ArgumentParser, Option, main_of
from harness.live.lab import PACED, STEADY, Lab, since

SPEC = STEADY | {"exchange.every_steps": 32, "exchange.blocks": 0.25}
PAUSE_S = 2.0
VERDICT_S = 5.0


def all_report_s(nodes: list[GossipProcess], name: str, began: float, **fields: object) -> float:
    """Return seconds from `began` until each node has had an event of this name with these fields."""
    events = [node.wait_for(name, 120, lambda e: e["t"] > began and fields.items() <= e.items()) for node in nodes]
    return max(event["t"] for event in events) - began


def partition(nodes: list[GossipProcess], hosts: Machines, apart_s: float) -> dict[str, float]:
    """Split the network in two for `duration_s` seconds, and return how long the swarm takes to reconnect."""
    half = len(nodes) // 2
    for host in hosts[:half]:
        cut_off(host, *hosts[half:])
    time.sleep(apart_s)
    healed_at = time.time()
    far = [node.key() for node in nodes[half:]]
    for host in hosts[:half]:
        open_up(host)
    members_s = all_report_s(nodes, "status", healed_at, members=len(nodes))
    links = [each["t"] for node in nodes[:half] for each in since(node, "link_up", healed_at) if each["peer"] in far]
    return {"heal_link_s": min(links, default=float("inf")) - healed_at, "heal_members_s": members_s}


def deaths_by_pauses(nodes: list[GossipProcess]) -> int:
    """Suspend two nodes briefly, and return how often a member was declared dead."""
    began = time.time()
    for node in nodes[-2:]:
        node.interrupt(signal.SIGSTOP)
        time.sleep(PAUSE_S)
        node.interrupt(signal.SIGCONT)
    time.sleep(VERDICT_S)
    return sum(len(since(node, "member_dead", began)) for node in nodes)


def known_after_s(nodes: list[GossipProcess], fail: Callable[[], object]) -> float:
    """Call `fail`, and return the seconds until all other nodes have declared the last node dead."""
    failed_at = time.time()
    fail()
    return all_report_s(nodes[:-1], "member_dead", failed_at, peer=nodes[-1].key())


def stop_s(node: GossipProcess) -> float:
    began = node.interrupt()
    node.wait()
    return time.perf_counter() - began


def main() -> None:
    apart = Option(20.0, "seconds that the partition lasts; at least 8")
    given = ArgumentParser(__doc__, nodes=Option(8, "at least 4"), apart=apart).parse_args()
    with machines(given.nodes) as hosts, Lab() as lab:
        nodes = lab.swarm(SPEC, hosts, via=PACED)
        all_report_s(nodes, "status", time.time(), members=len(nodes))
        found = partition(nodes, hosts, given.apart)
        found["deaths_by_pauses"] = deaths_by_pauses(nodes)
        found["killed_s"] = known_after_s(nodes, nodes[-1].process.kill)
        found["silent_s"] = known_after_s(nodes[:-1], lambda: cut_off(hosts[-2]))
        found["stop_s"] = max(map(stop_s, nodes[:-2]))
        found["longest_gap_s"] = max(node.all("finished")[-1]["longest_gap_s"] for node in nodes[:-2])
    print(json.dumps({name: round(value, 2) for name, value in found.items()}))


if __name__ == "__main__":
    main_of(main)
