"""Validates the simulator, by running one experiment both on four machines with slow links and in virtual time.

On an idle machine the bytes of an exchange and the exchanges per step should agree within 5 %, and the worst node's
accuracy within 0.08. The second tolerance is wide because each node has only three classes: eight simulated runs ranged
from 0.82 to 0.89. Needs Linux and root.

    python analysis/bench/live_and_simulated.py [--seconds 90]
"""

import json
import statistics

from gossip.node.history import Event
from gossip.node.observe import read_events
from harness.cli import ArgumentParser, Option, run_script
from harness.live.lab import GLYPHS_SPEC, PACED, Lab
from harness.live.netlab import machines

RATE = "256kbit"
NETWORK = ("--nodes", "4", "--bandwidth", f"{RATE},1gbit", "--delay", "0.1ms")
SPEC = GLYPHS_SPEC | {"exchange.every_steps": 100, "exchange.blocks": 0.25, "data.partition": "classes(3)"}


def swarm_metrics(events: list[Event]) -> dict[str, float]:
    """Compute a swarm's metrics from its events. Exchanges count only while all nodes are training."""
    ends = [event for event in events if event["event"] == "finished"]
    assert [end["outcome"] for end in ends] == ["finished"] * 4, [(end["id"], end["why"]) for end in ends]
    window_start = max(event["t"] for event in events if event["event"] == "training") + 5
    # A node logs "settling" when it stops training and starts the final averaging.
    window_end = min(event["t"] for event in events if event["event"] == "settling")
    statuses = [event for event in events if event["event"] == "status" and window_start < event["t"] < window_end]
    assert statuses, "the run was over before all nodes had trained for 5 s; give more --seconds"
    # Each node's first and last status in the window.
    first = {event["node"]: event for event in reversed(statuses)}
    last = {event["node"]: event for event in statuses}
    sent, exchanges, steps = (
        sum(last[node][key] - first[node][key] for node in last) for key in ("bytes_sent", "exchanges", "step")
    )
    return {
        "bytes_per_exchange": sent / exchanges,
        "exchanges_per_1000_steps": 1000 * exchanges / steps,
        "accuracy_min": min(end["accuracy"] for end in ends),
    }


def main() -> None:
    seconds = (
        ArgumentParser(__doc__, seconds=Option(90, "duration of the run; joining takes about 30")).parse_args().seconds
    )
    with machines(4) as hosts, Lab() as lab:
        for host in hosts:
            host.slow_down(RATE)
        events = []
        for node in lab.swarm(SPEC | {"train.time": f"{seconds} s"}, hosts, via=PACED):
            node.wait(seconds + 60)
            events += node.events
        step_s = statistics.median(
            status["step_s"] for status in events if status["event"] == "status" and status["step_s"]
        )
        lab.run("simulate", "spec.toml", *NETWORK, "--step", f"{1e6 * step_s:.0f}us", "--run-dir", "sim")
        simulated = list(read_events(lab.folder / "sim/events.jsonl"))
        print(json.dumps({"step_s": step_s, "live": swarm_metrics(events), "simulated": swarm_metrics(simulated)}))


if __name__ == "__main__":
    run_script(main)
