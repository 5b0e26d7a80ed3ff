"""How soon does a live swarm recover from a partition and notice a crash, and does anybody wait or get lost meanwhile?

One swarm goes through all of it in turn. Figures are seconds; in brackets is what an idle machine should stay within.

    heal_link_s, heal_members_s   from a partition's end to the first link across it (1), and until all see all (30)
    deaths_by_pauses              members taken for dead while two in turn are stopped for 2 s (0)
    killed_s, silent_s            until the last member knows of a SIGKILL, and of a machine that falls silent (5)
    longest_gap_s                 between two steps, of the nodes that were never stopped (1)
    stop_s                        from SIGINT until a node has saved its model and ended (2)

Needs Linux, root and nft.

    python analysis/bench/failures.py [--nodes 8] [--apart 20]
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import time
from collections.abc import Callable, Collection, Sequence

from live_swarm import GossipProcess, cut_off, open_up, swarm, wait_for_members, wait_until
from netlab import Machine, machines

SPEC = {"exchange_every_steps": 32, "train_learning_rate": 0.01, "train_warmup": 0.0}
PAUSE_S, VERDICT_S = 2.0, 5.0


def seconds_to(node: GossipProcess, name: str, peers: Collection[str], since: float) -> float:
    """From `since` to the node's first event of this name about one of these peers; inf if there is none."""
    return min((e["t"] - since for e in node.all(name) if e["t"] > since and e["peer"] in peers), default=math.inf)


def partition(nodes: list[GossipProcess], places: Sequence[Machine], apart_s: float) -> dict[str, float]:
    half = len(nodes) // 2
    for place in places[:half]:
        cut_off(place, *places[half:])
    time.sleep(apart_s)
    healed_at = time.time()
    for place in places[:half]:
        open_up(place)
    wait_for_members(nodes, len(nodes))
    members_s, far = time.time() - healed_at, [node.key() for node in nodes[half:]]
    link_s = min(seconds_to(node, "link_up", far, healed_at) for node in nodes[:half])
    return {"heal_link_s": link_s, "heal_members_s": members_s}


def deaths_by_pauses(nodes: list[GossipProcess], paused: list[GossipProcess]) -> int:
    began = time.time()
    for node in paused:
        node.interrupt(signal.SIGSTOP)
        time.sleep(PAUSE_S)
        node.interrupt(signal.SIGCONT)
    time.sleep(VERDICT_S)
    return sum(event["t"] > began for node in nodes for event in node.all("member_dead"))


def known_after_s(others: list[GossipProcess], gone: GossipProcess, fail: Callable[[], object]) -> float:
    key, failed_at = gone.key(), time.time()
    fail()

    def latest() -> float:
        return max(seconds_to(node, "member_dead", [key], failed_at) for node in others)

    wait_until(lambda: latest() < math.inf, 60, "all know of the death")
    return latest()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--nodes", type=int, default=8, help="at least 4")
    parser.add_argument("--apart", type=float, default=20.0, help="seconds that the partition lasts; at least 8")
    given = parser.parse_args()
    with machines(given.nodes) as places, swarm(places, SPEC) as nodes:
        *calm, silent, killed = nodes
        found = partition(nodes, places, given.apart)
        found["deaths_by_pauses"] = deaths_by_pauses(nodes, [silent, killed])
        found["killed_s"] = known_after_s([*calm, silent], killed, killed.process.kill)
        found["silent_s"] = known_after_s(calm, silent, lambda: cut_off(places[-2]))
        found["stop_s"] = 0.0
        for node in calm:
            began = node.interrupt()
            node.wait()
            found["stop_s"] = max(found["stop_s"], time.monotonic() - began)
        found["longest_gap_s"] = max(node.all("finished")[-1]["longest_gap_s"] for node in calm)
    print(json.dumps({name: round(value, 2) for name, value in found.items()}))


if __name__ == "__main__":
    main()
