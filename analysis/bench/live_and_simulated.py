"""Does the simulator tell the truth? The same experiment on four machines with slow links, and in virtual time.

On an idle machine the bytes of an exchange and the exchanges per step should agree within 5 %, and the worst node's
accuracy within 0.08: with three digits a node, eight simulated runs ranged from 0.82 to 0.89. Needs Linux and root.

    python analysis/bench/live_and_simulated.py [--seconds 90]
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Iterable

from live_swarm import GossipProcess, swarm
from netlab import machines

from gossip.observe import Event, read_events

RATE = "256kbit"
NETWORK = ("--nodes", "4", "--bandwidth", f"{RATE},1gbit", "--delay", "0.1ms")
COUNTS = ("bytes_sent", "exchanges", "step")
SPEC = {"exchange_every_steps": 100, "data_partition": "classes(3)"}


def figures(events: Iterable[Event]) -> dict[str, float]:
    """Of a whole swarm: what an exchange costs, how many there are while all train, and what comes of it."""
    told = list(events)
    ends = [event for event in told if event["event"] == "finished"]
    assert [end["outcome"] for end in ends] == ["finished"] * 4, [(end["id"], end["why"]) for end in ends]
    begun_at = max(event["t"] for event in told if event["event"] == "training") + 5
    over_at = min(event["t"] for event in told if event["event"] == "settling")
    spans: dict[str, list[Event]] = {}
    for event in told:
        if event["event"] == "status" and begun_at < event["t"] < over_at:
            spans.setdefault(event["node"], []).append(event)
    grown = {name: sum(span[-1][name] - span[0][name] for span in spans.values()) for name in COUNTS}
    return {
        "bytes_per_exchange": grown["bytes_sent"] / grown["exchanges"],
        "exchanges_per_1000_steps": 1000 * grown["exchanges"] / grown["step"],
        "accuracy_min": min(end["accuracy"] for end in ends),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--seconds", type=int, default=90, help="length of the run; joining takes about the first 30")
    seconds = parser.parse_args().seconds
    with machines(4) as places:
        for place in places:
            place.slow_down(RATE)
        with swarm(places, SPEC | {"train_time": f"{seconds} s"}) as nodes:
            for node in nodes:
                node.wait(seconds + 60)
            events, folder = [event for node in nodes for event in node.events], nodes[0].cwd
            step_s = statistics.median(e["step_s"] for e in events if e["event"] == "status" and e["step_s"])
            words = (*NETWORK, "--step", f"{1e6 * step_s:.0f}us", "--run-dir", "sim", "--json")
            GossipProcess("simulate", "test.toml", *words, cwd=folder, name="sim").result(120)
            simulated = figures(read_events(folder / "sim/events.jsonl"))
    print(json.dumps({"step_s": step_s, "live": figures(events), "simulated": simulated}))


if __name__ == "__main__":
    main()
