"""In which kernels does a training step spend its time? Samples a node's steps with Linux's `perf`, on one thread.

`perf` cannot name code that was compiled in memory, so the process that trains writes a map of its kernels for it.

    python analysis/bench/step_profile.py [--models cifar resnet20] [--batch 32] [--seconds 5] [--lines 8]
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
from numba.core.registry import cpu_target

from gossip.data.store import Dataset
from gossip.kernels.denormals import flush_denormals
from gossip.models.layers import preset_layers, resolve_layers
from gossip.models.model import build_model
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer

GREY = ("mlp", "mlp2", "lenet", "autograd-convnet")  # presets for 28 x 28 x 1; the others take 32 x 32 x 3
SAMPLES, CLASSES = 2048, 10
KERNEL_BYTES_MAX = 1 << 18  # a kernel is taken to end where the next one begins, or after so many bytes


def trainer_of(preset: str, batch: int) -> Trainer:
    """A node's trainer, on random images."""
    shape, rng = (28, 28, 1) if preset in GREY else (32, 32, 3), np.random.default_rng(1)
    layers = resolve_layers(list(preset_layers(preset)), shape, CLASSES)
    model = build_model(layers, [0.5] * shape[2], [0.25] * shape[2], batch=batch)
    images, labels = rng.integers(0, 256, (SAMPLES, *shape), np.uint8), rng.integers(0, CLASSES, SAMPLES, np.uint8)
    spec = TrainSpec(batch=batch, learning_rate=1e-3, weight_decay=1e-4, warmup=0.0)
    return Trainer(spec, 1, model, Dataset(images, labels, images[:1], labels[:1]), np.arange(SAMPLES), order_seed=1)


def name_of(symbol: str) -> str:
    """`module.function` of a kernel, from the name that Numba has made for it: each part follows its length."""
    parts, rest = [], symbol.partition("_ZN")[2]
    while found := re.match(r"\d+", rest):
        end = found.end() + int(found[0])
        parts.append(rest[found.end() : end])
        rest = rest[end:]
    return ".".join(parts[-2:]) or symbol


def map_of_kernels() -> str:
    """A line for each loaded kernel, as perf reads them: address, size, name."""
    engine = cpu_target.target_context.codegen()._engine
    names = {engine.get_function_address(symbol): name_of(symbol) for symbol in engine._defined_symbols}
    starts = sorted(start for start in names if start)
    sizes = [min(KERNEL_BYTES_MAX, end - start) for start, end in zip(starts, [*starts[1:], 2**64], strict=True)]
    return "".join(f"{start:x} {size:x} {names[start]}\n" for start, size in zip(starts, sizes, strict=True))


def profile(preset: str, batch: int, seconds: float) -> Counter[str]:
    """Per cent of a step's time, by kernel; what is no kernel counts by its library."""
    trainer = trainer_of(preset, batch)
    for _ in range(5):
        trainer.step()
    kernels = Path(f"/tmp/perf-{os.getpid()}.map")  # where perf looks for it
    with tempfile.TemporaryDirectory() as folder:
        samples = f"{folder}/perf.data"
        record = ["perf", "record", "-q", "-e", "cpu-clock", "-o", samples, "-p", str(os.getpid())]
        with subprocess.Popen([*record, "--", "sleep", str(seconds)]) as perf:
            while perf.poll() is None:
                began = time.monotonic()
                while time.monotonic() < began + 0.1:
                    trainer.step()
        if perf.returncode:
            raise SystemExit("perf could not sample this process: run as root, or lower kernel.perf_event_paranoid")
        kernels.write_text(map_of_kernels(), encoding="utf-8")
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
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--models", nargs="+", default=["mlp2", "cifar10-quick", "cifar", "resnet20"], help="presets")
    parser.add_argument("--batch", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each model")
    parser.add_argument("--lines", type=int, default=8)
    options = parser.parse_args()
    if not shutil.which("perf"):
        sys.exit("this needs perf, which is not installed: on Debian, apt install linux-perf")
    flush_denormals()
    for preset in options.models:
        top = profile(preset, options.batch, options.seconds).most_common(options.lines)
        print(f"{preset}: " + ", ".join(f"{name} {share:.0f} %" for name, share in top), flush=True)


if __name__ == "__main__":
    main()
