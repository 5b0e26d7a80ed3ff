"""Measures how fast a live swarm recovers from a partition and detects a crash, and whether training stalls.

One swarm goes through all failures in turn. Times are in seconds. The number in parentheses is the largest acceptable
value on an idle machine.

    heal_link_s, heal_members_s   time from a partition's end to the first link across it (1), and until every node
                                  lists all members again (30)
    deaths_by_pauses              members wrongly declared dead while two nodes are each stopped for 2 s (0)
    killed_s, silent_s            time until all members have detected a killed node, and a node whose packets are all
                                  dropped (5)
    longest_gap_s                 longest time between two steps, among the nodes that were never stopped (1)
    stop_s                        time from SIGINT until a node has saved its model and ended (2)

Needs Linux, root and nft.

    python analysis/bench/failures.py [--nodes 8] [--apart 20]
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable

import _paths  # noqa: F401

from harness.cli import ArgumentParser, Option, run_script
from harness.live.lab import NO_WARMUP_SPEC, PACED, Lab, events_since
from harness.live.netlab import Machine, Machines, machines
from harness.live.processes import GossipProcess

SPEC = NO_WARMUP_SPEC | {"exchange.every_steps": 32, "exchange.blocks": 0.25}
PAUSE_S = 2.0
DETECTION_S = 5.0


def block_traffic(host: Machine, *peers: Machine) -> None:
    """Silently drop all packets between `host` and `peers`, or between `host` and everybody if none are given."""
    if peers:
        ips = ", ".join(peer.ip for peer in peers)
        matches = {"input": f"ip saddr {{ {ips} }}", "output": f"ip daddr {{ {ips} }}"}
    else:
        matches = {"input": 'iif != "lo"', "output": 'oif != "lo"'}
    commands = ["add table inet gossip"]
    for hook, match in matches.items():
        commands.append(f"add chain inet gossip {hook} {{ type filter hook {hook} priority 0; }}")
        commands.append(f"add rule inet gossip {hook} {match} drop")
    host.run("nft", "; ".join(commands))


def unblock_traffic(host: Machine) -> None:
    host.run("nft", "delete table inet gossip")


def seconds_until_all_report(nodes: list[GossipProcess], name: str, start_time: float, **fields: object) -> float:
    """Return seconds from `start_time` until each node has had an event of this name with these fields."""
    events = [node.wait_for(name, 120, lambda e: e["t"] > start_time and fields.items() <= e.items()) for node in nodes]
    return max(event["t"] for event in events) - start_time


def partition(nodes: list[GossipProcess], hosts: Machines, duration_s: float) -> dict[str, float]:
    """Split the network in two for `duration_s` seconds, and return how long the swarm takes to reconnect."""
    half = len(nodes) // 2
    for host in hosts[:half]:
        block_traffic(host, *hosts[half:])
    time.sleep(duration_s)
    healed_at = time.time()
    other_half_keys = [node.key() for node in nodes[half:]]
    for host in hosts[:half]:
        unblock_traffic(host)
    members_s = seconds_until_all_report(nodes, "status", healed_at, members=len(nodes))
    links = [
        link_event["t"]
        for node in nodes[:half]
        for link_event in events_since(node, "link_up", healed_at)
        if link_event["peer"] in other_half_keys
    ]
    return {"heal_link_s": min(links, default=float("inf")) - healed_at, "heal_members_s": members_s}


def count_false_deaths(nodes: list[GossipProcess]) -> int:
    """Suspend two nodes briefly, and return how often a member was declared dead."""
    start_time = time.time()
    for node in nodes[-2:]:
        node.interrupt(signal.SIGSTOP)
        time.sleep(PAUSE_S)
        node.interrupt(signal.SIGCONT)
    time.sleep(DETECTION_S)
    return sum(len(events_since(node, "member_dead", start_time)) for node in nodes)


def detection_seconds(nodes: list[GossipProcess], fail: Callable[[], object]) -> float:
    """Call `fail`, and return the seconds until all other nodes have declared the last node dead."""
    failed_at = time.time()
    fail()
    return seconds_until_all_report(nodes[:-1], "member_dead", failed_at, peer=nodes[-1].key())


def shutdown_seconds(node: GossipProcess) -> float:
    start_time = node.interrupt()
    node.wait()
    return time.perf_counter() - start_time


def main() -> None:
    apart = Option(20.0, "seconds that the partition lasts; at least 8")
    args = ArgumentParser(__doc__, nodes=Option(8, "at least 4"), apart=apart).parse_args()
    with machines(args.nodes) as hosts, Lab() as lab:
        nodes = lab.swarm(SPEC, hosts, via=PACED)
        seconds_until_all_report(nodes, "status", time.time(), members=len(nodes))
        metrics = partition(nodes, hosts, args.apart)
        metrics["deaths_by_pauses"] = count_false_deaths(nodes)
        metrics["killed_s"] = detection_seconds(nodes, nodes[-1].process.kill)
        metrics["silent_s"] = detection_seconds(nodes[:-1], lambda: block_traffic(hosts[-2]))
        metrics["stop_s"] = max(map(shutdown_seconds, nodes[:-2]))
        metrics["longest_gap_s"] = max(node.all("finished")[-1]["longest_gap_s"] for node in nodes[:-2])
    print(json.dumps({name: round(value, 2) for name, value in metrics.items()}))


if __name__ == "__main__":
    run_script(main)
