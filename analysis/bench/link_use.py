"""Measures how fully two nodes use 1 mbit/s, both as a configured upload cap and as a link limit unknown to them.

Results are fractions of that rate, according to the interfaces' counters: TCP payload for the cap, whole packets for
the link. On an idle machine the capped nodes should send 0.95 to 1.05 of the cap in every ten-second window. On the
limited link, the average over the whole measurement should be at least 0.95. Needs Linux and root.

    python analysis/bench/link_use.py [--warm-up 20] [--seconds 30]
"""

from __future__ import annotations

import json
import time

import _paths  # noqa: F401
import numpy as np

from harness.cli import ArgumentParser, Option, run_script
from harness.live.lab import NO_WARMUP_SPEC, Lab
from harness.live.netlab import machines

BYTES_PER_S = 125_000
WINDOW_S = 10


def measure(is_capped: bool, warm_up_s: float, seconds: int) -> dict[str, float]:
    """Return the lowest and the highest utilisation of any window.

    "whole_min" is the lower of the two hosts' overall utilisations, and "deaths" counts peers wrongly declared dead.
    """
    options = ("--upload", "1 mbit/s") if is_capped else ()
    counter = "sent" if is_capped else "line"  # TCP payload, or whole packets
    with machines(2) as hosts, Lab() as lab:
        if not is_capped:
            for host in hosts:
                host.slow_down("1mbit")
        nodes = lab.swarm(NO_WARMUP_SPEC, hosts, *options)
        counter_samples = []
        time.sleep(warm_up_s)
        for _ in range(seconds + 1):
            counter_samples.append([time.monotonic(), *(host.tcp_bytes()[counter] for host in hosts)])
            time.sleep(1)
        deaths = sum(len(node.all("member_dead")) for node in nodes)

    def utilisation(window_s: int) -> np.ndarray:
        """Return each host's sending rate in every window of this length, as a fraction of BYTES_PER_S."""
        differences = np.subtract(counter_samples[window_s:], counter_samples[:-window_s])
        elapsed_s = differences[:, :1]
        bytes_sent = differences[:, 1:]
        return np.round(bytes_sent / elapsed_s / BYTES_PER_S, 3)

    windows = utilisation(min(WINDOW_S, seconds))
    overall = utilisation(seconds)
    return {"window_min": windows.min(), "window_max": windows.max(), "whole_min": overall.min(), "deaths": deaths}


def main() -> None:
    args = ArgumentParser(
        __doc__, warm_up=Option(20.0, "seconds before the measurement starts"), seconds=30
    ).parse_args()
    print(json.dumps({name: measure(name == "cap", args.warm_up, args.seconds) for name in ("cap", "link")}))


if __name__ == "__main__":
    run_script(main)
