"""Measures the kernels' compile time and the start-up time with a warm cache, and checks cache invalidation.

Each output row comes from a new process. It builds the cifar network as a node does and makes one step. The time is
from the interpreter's start to the step's end. All processes but the last share one cache, which is empty at first.
They run a copy of the package, so that its sources can be edited:

    cold            nothing is in the cache
    second start    everything is in the cache
    touched         a kernel's source has a new date but the same text: nothing is compiled
    edited          conv.py has a new constant: everything is compiled again
    another CPU     NUMBA_CPU_NAME has changed: everything is compiled again
    warmup, cold    all kernels, those of threads, evaluation and exchanges included, into another empty cache, by one
                    process for each core; their CPU time is counted

"files" counts the compiled kernels a start has written to the cache.
"""

import os
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import _paths  # noqa: F401

import gossip
from harness.cli import ArgumentParser, main_of, report
from harness.grid import Row, scratch

FIRST_STEP = "from harness.workloads import random_trainer; random_trainer('cifar').step()"
WARM_UP = "from gossip.training.warmup import compile_kernels; compile_kernels(lambda done, total, name: None)"
OTHER_CPU = {"x86_64": "haswell", "AMD64": "haswell", "aarch64": "cortex-a53", "arm64": "cortex-a53"}


def start(name: str, code: str, cache: Path, **more: str) -> Row:
    """Time one process that runs `code`, using the copy of gossip in the parent folder of `cache`."""
    path = os.pathsep.join(map(str, [cache.parent, Path(__file__).resolve().parents[1]]))
    environment = os.environ | {"PYTHONPATH": path, "NUMBA_CACHE_DIR": str(cache)} | more
    command = [sys.executable, "-c", f"{code}; import os; print(sum(os.times()[:4]))"]
    before = _written(cache)
    began = time.monotonic()
    cpu_s = float(subprocess.check_output(command, env=environment, cwd=cache.parent))
    return {"start": name, "cpu_s": cpu_s, "wall_s": time.monotonic() - began, "files": len(_written(cache) - before)}


def _written(cache: Path) -> set[tuple[Path, int]]:
    """Return the path and the modification time of every compiled kernel in the cache."""
    return {(path, path.stat().st_mtime_ns) for path in cache.rglob("*.nbc")}


def starts() -> Iterator[Row]:
    with scratch() as folder:
        shutil.copytree(Path(gossip.__file__).parent, folder / "gossip", ignore=shutil.ignore_patterns("__pycache__"))
        source = folder / "gossip" / "kernels" / "conv.py"
        cache = folder / "cache"
        yield start("cold", FIRST_STEP, cache)
        yield start("second start", FIRST_STEP, cache)
        source.touch()
        yield start("touched", FIRST_STEP, cache)
        source.write_bytes(source.read_bytes() + b"\nANOTHER = 1\n")
        yield start("edited", FIRST_STEP, cache)
        yield start("another CPU", FIRST_STEP, cache, NUMBA_CPU_NAME=OTHER_CPU[platform.machine()])
        yield start("warmup, cold", WARM_UP, folder / "other")


def main() -> None:
    report(starts(), ArgumentParser(__doc__, json=False).parse_args().json)


if __name__ == "__main__":
    main_of(main)
