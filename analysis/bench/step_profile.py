"""In which kernels does a training step spend its time? Samples a node's steps with Linux's `perf`, on one thread.

`perf` cannot name code that was compiled in memory, so the process that trains writes a map of its kernels for it.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import _paths  # noqa: F401
from numba.core.registry import cpu_target

from harness.cli import ArgumentParser, run_script
from harness.usage import repeat_for
from harness.workloads import random_trainer

KERNEL_BYTES_MAX = 1 << 18  # a kernel is taken to end where the next one begins, or after this many bytes


def demangle(symbol: str) -> str:
    """Return `module.function` for a symbol that Numba has mangled, in which each part is prefixed by its length."""
    parts = []
    rest = symbol.partition("_ZN")[2]
    while match := re.match(r"\d+", rest):
        end = match.end() + int(match[0])
        parts.append(rest[match.end() : end])
        rest = rest[end:]
    return ".".join(parts[-2:]) or symbol


def perf_map() -> str:
    """Return the symbol map that perf reads: one line with address, size and name for each loaded kernel."""
    engine = cpu_target.target_context.codegen()._engine
    names = {engine.get_function_address(symbol): demangle(symbol) for symbol in engine._defined_symbols}
    starts = sorted(start for start in names if start)
    sizes = [min(KERNEL_BYTES_MAX, end - start) for start, end in zip(starts, [*starts[1:], 2**64], strict=True)]
    return "".join(f"{start:x} {size:x} {names[start]}\n" for start, size in zip(starts, sizes, strict=True))


def profile(preset: str, batch: int, seconds: float) -> Counter[str]:
    """Return the percentage of a step's time spent in each kernel. Other code is grouped by its library."""
    trainer = random_trainer(preset, batch)
    for _ in range(5):
        trainer.step()
    kernels = Path(f"/tmp/perf-{os.getpid()}.map")  # where perf looks for it
    with tempfile.TemporaryDirectory() as folder:
        samples = f"{folder}/perf.data"
        record = ["perf", "record", "-q", "-e", "cpu-clock", "-o", samples, "-p", str(os.getpid())]
        with subprocess.Popen([*record, "--", "sleep", str(seconds)]) as perf:
            while perf.poll() is None:
                repeat_for(trainer.step, 0.1)
        if perf.returncode:
            raise SystemExit("perf could not sample this process: run as root, or lower kernel.perf_event_paranoid")
        kernels.write_text(perf_map(), encoding="utf-8")
        try:
            report = ["perf", "report", "-i", samples, "--stdio", "--sort", "dso,symbol", "-t", ";"]
            lines = subprocess.run(report, capture_output=True, text=True, check=True).stdout.splitlines()
        finally:
            kernels.unlink()
    shares: Counter[str] = Counter()
    for share, library, symbol in (line.split(";")[:3] for line in lines if ";" in line and line[0] != "#"):
        is_kernel = "JIT" in library or "perf-" in library
        shares[(symbol.removeprefix("[.]") if is_kernel else library).strip()] += float(share.strip(" %"))
    return shares


def main() -> None:
    models = ["mlp2", "cifar10-quick", "cifar", "resnet20"]
    options = ArgumentParser(__doc__, models=models, batch=32, seconds=5.0, lines=8).parse_args()
    if not shutil.which("perf"):
        sys.exit("this needs perf, which is not installed: on Debian, apt install linux-perf")
    for preset in options.models:
        top = profile(preset, options.batch, options.seconds).most_common(options.lines)
        print(f"{preset}: " + ", ".join(f"{name} {share:.0f} %" for name, share in top), flush=True)


if __name__ == "__main__":
    run_script(main)
