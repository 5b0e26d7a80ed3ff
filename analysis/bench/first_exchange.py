"""How long does a new volunteer take from a directory's address to its first exchange, and then to leave?

The volunteer has no compiled kernels and no prepared data. MNIST's files are read from $GOSSIP_DATA, so their download
(12 MB) is not in the figure. It is asked to leave while other programs take all cores. All runs on loopback.

    python analysis/bench/first_exchange.py [--priority normal]
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import tempfile
import time
from pathlib import Path

import psutil
from lending import BUSY, GOSSIP, SPEC, Person, wait_until

from gossip.platforms.limits import available_cores

SETTLE_S = 5.0


def installed_anew(folder: Path) -> str:
    """A copy of the package for PYTHONPATH. Kernels beside the source are used whatever NUMBA_CACHE_DIR says."""
    for name in ("gossip", "datasets"):
        shutil.copytree(Path(__file__).parents[2] / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    return str(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--priority", choices=("lowest", "normal"), default="lowest")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        spec = SPEC.format(seed=1, shards=2, samples=10**8)
        address = Person(stack, Path(folder, "owner")).publish(spec, "127.0.0.1")
        cold = {name: f"{folder}/{name}" for name in ("NUMBA_CACHE_DIR", "GOSSIP_CACHE", "XDG_CACHE_HOME")}
        volunteer = Person(stack, Path(folder, "volunteer"), PYTHONPATH=installed_anew(Path(folder, "package")), **cold)
        words = ("--json", "--listen", "tcp://127.0.0.1:0", "--priority", options.priority)
        busy, began = psutil.cpu_percent(1.0), time.monotonic()
        process = volunteer.start("volunteer", *GOSSIP, "volunteer", address, *words)
        wait_until(lambda: any(each["exchanges"] for each in volunteer.reports()), "an exchange")
        took_s = time.monotonic() - began
        cpu_s = sum(sum(each.cpu_times()[:4]) for each in psutil.Process(process.pid).children(recursive=True))
        print(f"first exchange after {took_s:.1f} s and {cpu_s:.0f} s of CPU; the cores were {busy:.0f} % busy before")
        nodes = psutil.Process(process.pid).children()
        for number in range(available_cores()):
            volunteer.start(f"busy{number}", *BUSY)
        time.sleep(SETTLE_S)
        began = time.monotonic()
        process.terminate()
        psutil.wait_procs(nodes)
        print(f"on busy cores, its node was gone {time.monotonic() - began:.1f} s after it was told to stop")
        process.wait()


if __name__ == "__main__":
    main()
