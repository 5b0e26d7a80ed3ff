"""How fully do two nodes use an upload cap of 1 mbit/s, and a link of 1 mbit/s that nobody has told them of?

Figures are shares of the rate by the interfaces' counters: TCP payload for the cap, whole packets for the link. On an
idle machine every ten seconds should have 0.95 to 1.05 of the cap, and the whole time at least 0.95 of the link. Needs
Linux and root.

    python analysis/bench/link_use.py [--warm-up 20] [--seconds 30]
"""

from __future__ import annotations

import argparse
import json
import time

from live_swarm import swarm
from netlab import machines

RATE = 125_000  # bytes per second
WINDOW_S = 10
AUTO = {"exchange_every_steps": "auto", "exchange_blocks": "auto", "train_learning_rate": 0.01, "train_warmup": 0.0}


def measure(is_capped: bool, warm_up_s: float, seconds: int) -> dict[str, float]:
    words, counter = (("--upload", "1 mbit/s"), "sent") if is_capped else ((), "line")
    with machines(2) as both:
        for machine in () if is_capped else both:
            machine.slow_down("1mbit")
        with swarm(both, AUTO, *words, PACED_STEP_S="0") as nodes:
            time.sleep(warm_up_s)
            readings = []
            for _ in range(seconds + 1):
                readings.append((time.monotonic(), [machine.tcp_bytes()[counter] for machine in both]))
                time.sleep(1)
            deaths = sum(len(node.all("member_dead")) for node in nodes)

    def shares(length: int) -> list[float]:
        """Of each node, in each window of so many readings."""
        return [
            round((after[node] - before[node]) / (ended - began) / RATE, 3)
            for (began, before), (ended, after) in zip(readings, readings[length:], strict=False)
            for node in range(2)
        ]

    windows = shares(min(WINDOW_S, seconds))
    return {"window_min": min(windows), "window_max": max(windows), "whole_min": min(shares(seconds)), "deaths": deaths}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--warm-up", type=float, default=20.0, help="seconds before the first reading")
    parser.add_argument("--seconds", type=int, default=30)
    given = parser.parse_args()
    print(json.dumps({name: measure(name == "cap", given.warm_up, given.seconds) for name in ("cap", "link")}))


if __name__ == "__main__":
    main()
