"""Measures the time from starting `gossip volunteer` to its first exchange, and the time that it needs to stop.

The volunteer has no compiled kernels and no prepared data. MNIST's files are read from $GOSSIP_DATA, so their download
(12 MB) is not timed. The volunteer is asked to leave while other programs take all cores. Everything runs on loopback.

    python analysis/bench/first_exchange.py [--priority normal]
"""

from __future__ import annotations

import shutil
import time

import _paths  # noqa: F401
import psutil

from gossip.platforms.limits import available_cores
from harness import CHECKOUT
from harness.cli import ArgumentParser, Option, run_script
from harness.live.lab import BUSY_LOOP, MNIST_SPEC, TIMEOUT_S, Lab, printed_json
from harness.live.processes import wait_until

CACHE_VARIABLES = ("PYTHONPATH", "NUMBA_CACHE_DIR", "GOSSIP_CACHE", "XDG_CACHE_HOME")  # each is set to a new folder
# How long the busy processes run before the volunteer is told to stop.
SETTLE_S = 5.0


def main() -> None:
    args = ArgumentParser(__doc__, priority=Option("lowest", choices=("lowest", "normal"))).parse_args()
    with Lab() as lab:
        address = lab.publish(MNIST_SPEC | {"data.shards": 2, "train.samples": 10**8})
        cold_env = {name: str(lab.folder / name) for name in CACHE_VARIABLES}
        # Copy the package without __pycache__, because kernels cached there are used regardless of NUMBA_CACHE_DIR.
        for name in ("gossip", "datasets"):
            shutil.copytree(CHECKOUT / name, f"{cold_env['PYTHONPATH']}/{name}", ignore=lambda *_: ["__pycache__"])
        options = ("--json", "--listen", "tcp://127.0.0.1:0", "--priority", args.priority)
        cpu_percent = psutil.cpu_percent(1.0)
        volunteer = lab.start("volunteer", "volunteer", address, *options, **cold_env)
        wait_until(lambda: any(report["exchanges"] for report in printed_json(volunteer)), TIMEOUT_S, "an exchange")
        elapsed_s = time.time() - volunteer.began_at
        process = psutil.Process(volunteer.process.pid)
        cpu_s = sum(sum(child.cpu_times()[:4]) for child in process.children(recursive=True))
        print(
            f"first exchange after {elapsed_s:.1f} s and {cpu_s:.0f} s of CPU; "
            f"the cores were {cpu_percent:.0f} % busy before"
        )
        for number in range(available_cores()):
            lab.start(f"busy{number}", program=BUSY_LOOP)
        time.sleep(SETTLE_S)
        nodes = process.children()
        start_time = time.monotonic()
        process.terminate()
        psutil.wait_procs(nodes)
        print(f"on busy cores, its node was gone {time.monotonic() - start_time:.1f} s after it was told to stop")


if __name__ == "__main__":
    run_script(main)
