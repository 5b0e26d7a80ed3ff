"""Times a training step of the built-in trainer and of PyTorch: forward, backward, momentum and weight decay.

Both take turns in one process, with denormals flushed on both sides. A ratio is PyTorch's time over ours in one turn,
and the median over all turns counts. PyTorch runs eagerly, in the faster of two memory layouts (contiguous or channels
last) and with the faster of two SGDs (the default, or fused), and for resnet20 also through torch.compile. It gets
normalised float32 batches. Our step is that of a node: picking, copying and normalising uint8 images is a part of it.

Before anything is timed, gradients are compared with PyTorch's in float64. A parameter's error is |ours - exact| /
|exact|, and the largest one counts. It is measured twice. "gradient_error" is that of the network without kinks (no
relu, average instead of max pooling): it shows the precision of the arithmetic, and has a tight limit. "kinked_error"
is that of the network as it is, the median of some batches. There a value near 0 may be rounded to the other side, in
PyTorch's float32 as in ours. One such value causes a larger error than all other rounding together, but a wrong ReLU
mask would still stand out.

A machine's speed drifts between rows, so "samples_per_s" of two rows cannot be compared. "batch_speedup" can: it is the
samples per second at the row's batch over those at a batch of 32, from turns that the two take in the same way.

One thread is timed by its CPU time. Several threads are timed by the wall clock, and need idle cores. "gflops" counts
the products of plain convolution, so Winograd's transforms can exceed "peak_gflops", which is what the micro-kernel
reaches with data in the L1 cache.

    python analysis/bench/trainer.py --json [--quick] [--models cifar resnet20] [--batches 32 128] [--threads 1 2]
"""

from __future__ import annotations

import functools
import itertools
import shutil
import statistics
from collections.abc import Sequence
from typing import Any

import _paths  # noqa: F401
import numpy as np
from numba import njit

from gossip.data.store import Dataset
from gossip.kernels.denormals import flush_denormals
from gossip.kernels.lanes import LANES, at
from gossip.kernels.tile import PLAIN, ROWS, VECTORS, ZEROS, multiply
from gossip.models.layers import Layer, Shape, preset_layers, resolve_layers
from gossip.models.model import Model, build_model
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer
from harness.cli import ArgumentParser, Option, main_of, report, some_of
from harness.tasks.torch_reference import TorchTwin, normalised, torch
from harness.timing import Step, paired, seconds_of

GREY = (28, 28, 1)
COLOUR = (32, 32, 3)
SHAPES: dict[str, Shape] = {
    "mlp": GREY,
    "mlp2": GREY,
    "lenet": GREY,
    "cifar": COLOUR,
    "cifar10-quick": COLOUR,
    "resnet20": COLOUR,
    "autograd-convnet": GREY,
}
COMPILED = ("resnet20",)  # also compared with torch.compile, which takes a minute each
CLASSES = 10
MEAN = 0.5
STD = 0.25
RATE = 1e-3
MOMENTUM = 0.9
DECAY = 1e-4
GRADIENT_ERROR_MAX = {0: 1e-5, 2: 1e-5, 4: 1e-4}  # by m of F(m x m, 3 x 3)
KINKED_ERROR_MAX = 3e-2
KINKED_BATCHES = 3
REFERENCE_BATCH = 32
SAMPLES = 2048


# -- Built-in trainer -------------------------------------------------------------------------------------


class Ours:
    """A node's trainer with its model, on random images."""

    def __init__(self, texts: Sequence[str], shape: Shape, batch: int, threads: int, winograd: int) -> None:
        self.layers = resolve_layers(list(texts), shape, CLASSES)
        normal = [MEAN] * shape[2], [STD] * shape[2]
        self.model: Model = build_model(self.layers, *normal, batch=batch, winograd=winograd, threads=threads)
        rng = np.random.default_rng(1)
        self.images = rng.integers(0, 256, (SAMPLES, *shape), np.uint8)
        self.labels = rng.integers(0, CLASSES, SAMPLES, np.uint8)
        self.batches = [rng.choice(SAMPLES, batch, replace=False) for _ in range(8)]
        spec = TrainSpec(batch=batch, learning_rate=RATE, momentum=MOMENTUM, weight_decay=DECAY, warmup=0.0)
        dataset = Dataset(self.images, self.labels, self.images[:1], self.labels[:1])
        self.trainer = Trainer(spec, 1, self.model, dataset, np.arange(SAMPLES), order_seed=1)
        self.x = self.trainer.x[: self.model.dim]

    def gradient_of(self, picked: np.ndarray) -> np.ndarray:
        gradient = np.empty(self.model.dim, np.float32)
        self.model.loss_and_grad(self.x, self.images[picked], self.labels[picked], gradient)
        return gradient.astype(np.float64)


# -- PyTorch ----------------------------------------------------------------------------------------------

LAYOUTS = {"contiguous": torch.contiguous_format, "channels_last": torch.channels_last}


def torch_batch(ours: Ours, picked: np.ndarray, dtype: torch.dtype, layout: str) -> tuple[torch.Tensor, torch.Tensor]:
    channels = ours.images.shape[3]
    seen = normalised(ours.images[picked], [MEAN] * channels, [STD] * channels)
    labels = torch.from_numpy(ours.labels[picked].astype(np.int64))
    return seen.to(dtype).contiguous(memory_format=LAYOUTS[layout]), labels


def torch_model(ours: Ours, dtype: torch.dtype, layout: str) -> TorchTwin:
    twin = TorchTwin(ours.layers).to(dtype=dtype, memory_format=LAYOUTS[layout])
    twin.load(ours.x)
    return twin


def torch_gradient(ours: Ours, picked: np.ndarray, dtype: torch.dtype, layout: str) -> np.ndarray:
    twin = torch_model(ours, dtype, layout)
    seen, labels = torch_batch(ours, picked, dtype, layout)
    torch.nn.functional.cross_entropy(twin(seen), labels).backward()
    return twin.gradient()


def torch_step(ours: Ours, layout: str, fused: bool, is_compiled: bool = False) -> Step:
    twin = torch_model(ours, torch.float32, layout)
    optimizer = torch.optim.SGD(twin.parameters(), RATE, MOMENTUM, weight_decay=DECAY, fused=fused or None)
    forward = torch.compile(twin) if is_compiled else twin
    prepared = [torch_batch(ours, picked, torch.float32, layout) for picked in ours.batches]
    batches = itertools.cycle(prepared)

    def step() -> None:
        seen, labels = next(batches)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(forward(seen), labels).backward()
        optimizer.step()

    return step


# -- Comparing gradients --------------------------------------------------------------------------------------


def gradient_errors(ours: Ours, batches: int) -> tuple[float, float]:
    """Return the largest relative gradient error of the built-in trainer and of float32 PyTorch, as batch medians."""
    found = [_gradient_errors(ours, picked) for picked in ours.batches[:batches]]
    return statistics.median(own for own, _ in found), statistics.median(theirs for _, theirs in found)


def _gradient_errors(ours: Ours, picked: np.ndarray) -> tuple[float, float]:
    exact = torch_gradient(ours, picked, torch.float64, "contiguous")

    def largest(found: np.ndarray) -> float:
        slots = [slot for slot in ours.model.layout.values() if not slot.is_statistic]
        parts = [(found[slot.start : slot.end], exact[slot.start : slot.end]) for slot in slots]
        return max(float(np.linalg.norm(a - b) / np.linalg.norm(b)) for a, b in parts)

    return largest(ours.gradient_of(picked)), largest(torch_gradient(ours, picked, torch.float32, "contiguous"))


def without_kinks(texts: Sequence[str]) -> tuple[str, ...]:
    """Make the layers differentiable everywhere: drop ReLUs, and replace max pooling by average pooling."""
    return tuple(text.replace("maxpool", "avgpool") for text in texts if text != "relu")


# -- Timing ---------------------------------------------------------------------------------------------------


def products(layers: Sequence[Layer]) -> int:
    """Count the multiplications per sample: forward, weight gradients, and input gradients except the first layer's."""
    counts = []
    for layer in layers:
        if layer.kind == "dense":
            counts.append(layer.weights)
        elif layer.kind == "conv":
            taps = [
                sum(
                    0 <= i * layer.stride - layer.padding + tap < size
                    for i in range(out)
                    for tap in range(layer.kernel)
                )
                for size, out in zip(layer.input[:2], layer.output[:2], strict=True)
            ]
            counts.append(taps[0] * taps[1] * layer.input[2] * layer.output[2])
    return 3 * sum(counts) - counts[0]


@njit(nogil=True)
def _tiles(left, right, out, steps, times):
    for _ in range(times):
        multiply(
            ROWS, VECTORS, ZEROS, PLAIN, at(out, 0), VECTORS * LANES, LANES, at(out, 0), at(out, 0),
            at(left, 0), steps, 1, 0, at(right, 0), steps * LANES, LANES, 0, 1, steps,
        )  # fmt: skip


@functools.cache
def peak_gflops() -> float:
    """Return the micro-kernel's GFLOP/s with its operands in the L1 cache, as the best of several tries."""
    steps = 64
    times = 20_000
    left = np.ones(ROWS * steps, np.float32)
    right = np.ones(VECTORS * steps * LANES, np.float32)
    out = np.empty(ROWS * VECTORS * LANES, np.float32)
    _tiles(left, right, out, steps, 1)
    seconds = min(seconds_of(lambda: _tiles(left, right, out, steps, times), 1, 1) for _ in range(10))
    return 2e-9 * ROWS * VECTORS * LANES * steps * times / seconds


def batch_speedup(ours: Ours, reference: Ours, threads: int, rounds: int) -> float:
    """Return the median throughput of `ours` relative to `reference`, which has another batch size."""
    times = paired(ours.trainer.step, reference.trainer.step, threads, rounds)
    return ours.trainer.batch / reference.trainer.batch * statistics.median(other / own for own, other in times)


def fastest(steps: dict[str, Step], threads: int) -> str:
    """Return the name of the fastest step, by the best of a few turns."""
    for step in steps.values():
        seconds_of(step, 2, threads)
    best = {name: min(seconds_of(step, 5, threads) for _ in range(5)) for name, step in steps.items()}
    return min(best, key=lambda name: best[name])


def measure(name: str, batch: int, threads: int, winograd: int, rounds: int, with_compile: bool) -> dict[str, Any]:
    """Check one model's gradient, and then time its step with both trainers.

    Raises:
        SystemExit: If the built-in trainer's gradient is wrong, which would make its speed meaningless.
    """
    flush_denormals()
    torch.set_flush_denormal(True)
    torch.set_num_threads(threads)
    texts = preset_layers(name)
    settings = (SHAPES[name], batch, threads, winograd)
    error, torch_error = gradient_errors(Ours(without_kinks(texts), *settings), 1)
    ours = Ours(texts, *settings)
    kinked_error, torch_kinked_error = gradient_errors(ours, KINKED_BATCHES)
    # The gradient of a bias between two batch normalisations almost cancels. There PyTorch's own error is the measure.
    if not (error <= max(GRADIENT_ERROR_MAX[winograd], 2 * torch_error) and kinked_error <= KINKED_ERROR_MAX):
        raise SystemExit(
            f"{name}, batch {batch}: the gradient is wrong by {error:.1e} without kinks, {kinked_error:.1e} with them; "
            "nothing was timed"
        )
    layouts = LAYOUTS if any(layer.kind == "conv" for layer in ours.layers) else ["contiguous"]
    rivals = {
        layout + (", fused SGD" if fused else ""): torch_step(ours, layout, fused)
        for layout in layouts
        for fused in (False, True)
    }
    layout = fastest(rivals, threads)
    times = paired(ours.trainer.step, rivals[layout], threads, rounds)
    ratios = [theirs / own for own, theirs in times]
    seconds = statistics.median(own for own, _ in times)
    quartiles = statistics.quantiles(ratios, n=4)
    speedup = 1.0
    if batch != REFERENCE_BATCH:
        speedup = batch_speedup(ours, Ours(texts, SHAPES[name], REFERENCE_BATCH, threads, winograd), threads, rounds)
    return {
        "model": name,
        "batch": batch,
        "threads": threads,
        "ratio": statistics.median(ratios),
        "samples_per_s": batch / seconds,
        "batch_speedup": speedup,
        "gflops": 2e-9 * products(ours.layers) * batch / seconds,
        "peak_gflops": threads * peak_gflops(),
        "gradient_error": error,
        "torch_gradient_error": torch_error,
        "kinked_error": kinked_error,
        "torch_kinked_error": torch_kinked_error,
        "ours_ms": 1e3 * seconds,
        "torch_ms": 1e3 * statistics.median(theirs for _, theirs in times),
        "spread": (quartiles[0], quartiles[2]),
        "layout": layout,
        "winograd": winograd,
        "compiled": compare_compiled(ours, threads, rounds) if with_compile and name in COMPILED else None,
    }


def compare_compiled(ours: Ours, threads: int, rounds: int) -> dict[str, float] | str:
    """Compare with torch.compile in its faster memory layout. If it cannot run, return the reason instead."""
    if not any(shutil.which(compiler) for compiler in ("c++", "g++", "clang++")):
        return "torch.compile needs a C++ compiler, and there is none"
    try:
        rivals = {layout: torch_step(ours, layout, False, is_compiled=True) for layout in LAYOUTS}
        layout = fastest(rivals, threads)
    except Exception as error:  # of any kind: a failure of torch.compile must not end the comparison
        return f"torch.compile failed: {str(error).splitlines()[0]}"
    times = paired(ours.trainer.step, rivals[layout], threads, rounds)
    ratio = statistics.median(theirs / own for own, theirs in times)
    return {"ratio": ratio, "torch_ms": 1e3 * statistics.median(theirs for _, theirs in times), "layout": layout}


def figures(seed: int, model: str, batch: int) -> dict[str, float]:
    """Measure one run for analysis/run.py. Times do not depend on the data, so the seed only numbers the repetition."""
    found = measure(model, batch, threads=1, winograd=4, rounds=9, with_compile=False)
    return {name: found[name] for name in ("ratio", "ours_ms", "torch_ms")}


def main() -> None:
    options = ArgumentParser(
        __doc__,
        models=some_of(SHAPES),
        batches=[32, 128],
        threads=[1],
        winograd=Option(4, "m of F(m x m, 3 x 3)", choices=(0, 2, 4)),
        rounds=Option(31, "turns of each side"),
        quick=Option(False, "7 rounds, and no torch.compile"),
        json=False,
    ).parse_args()
    common = options.winograd, 7 if options.quick else options.rounds, not options.quick
    cases = itertools.product(options.threads, options.models, options.batches)
    report((measure(name, batch, threads, *common) for threads, name, batch in cases), options.json)


if __name__ == "__main__":
    main_of(main)
