"""Measures the membership protocol's traffic and its time to detect a crash, with 10, 100 and 1,000 nodes.

The membership protocol tracks which nodes of a run (a swarm) are alive. This script simulates it without training. All
nodes know each other, and each starts one model exchange per second; a message takes 10 ms.

    control    bytes per second that a node sends apart from exchanges: liveness probes, membership updates, heartbeats
               and handshakes
    crash      seconds until 99 % of the living nodes consider a killed node dead, the median of several crashes
    deaths     living peers that a node wrongly declares dead per day, if every node pauses for 2 s once a minute
    storm      seconds until half, and all, of 100 newcomers are training, if they join 20 nodes within a second

    python analysis/bench/scale_law.py [--nodes 10 100 1000] [--json]
"""

import json
import random

from gossip.sim.machine import Timing
from gossip.swarm.protocol.interface.messages import Phase
from harness.cli import ArgumentParser, format_row, run_script
from harness.tasks.membership import (
    WAIT_S_MAX,
    connected_swarm,
    figures,
)

MEMBERS = 20
NEWCOMERS = 100


def join_storm() -> tuple[float, float]:
    """Let many newcomers join together, and return the seconds until half of them, and all of them, are training."""
    swarm = connected_swarm(MEMBERS)
    rng = random.Random(1)
    start_time = swarm.world.now()
    newcomers = []
    for number in range(NEWCOMERS):
        newcomers.append(swarm.add(f"j{number}", tuple(rng.sample([f"n{n}" for n in range(MEMBERS)], 2)), Timing(0.01)))
        swarm.run(1 / NEWCOMERS)
    join_seconds: dict[str, float] = {}
    while len(join_seconds) < NEWCOMERS and swarm.world.now() < start_time + WAIT_S_MAX:
        swarm.run(0.1)
        for node in newcomers:
            if node.node.phase == Phase.TRAINING:
                join_seconds.setdefault(node.name, swarm.world.now() - start_time)
    times = sorted(join_seconds.values())
    return round(times[len(times) // 2], 1), round(times[-1], 1)


def main() -> None:
    options = ArgumentParser(__doc__, nodes=[10, 100, 1_000], json=False).parse_args()
    rows = [{"nodes": nodes} | figures(1, nodes) for nodes in options.nodes]
    # In the JSON output, "laws" holds one row of metrics for each number of nodes.
    storm_metrics = dict(zip(("storm_half_s", "storm_all_s"), join_storm(), strict=True))
    print(
        json.dumps({"laws": rows} | storm_metrics)
        if options.json
        else "\n".join(map(format_row, [*rows, storm_metrics]))
    )


if __name__ == "__main__":
    run_script(main)
