"""Times a training step of the built-in trainer and of PyTorch: forward, backward, momentum and weight decay.

The two trainers are timed alternately in one process, with denormals flushed on both sides. A ratio is PyTorch's time
divided by the built-in trainer's time, and the median over all turns is reported. PyTorch runs eagerly, in the faster
of two memory layouts (contiguous or channels last) and with the faster of two SGDs (the default, or fused), and for
resnet20 also through torch.compile. It gets normalised float32 batches. The built-in trainer's step also includes
sampling, copying and normalising uint8 images.

Before anything is timed, gradients are compared with PyTorch's in float64. A parameter's error is |computed - exact| /
|exact|, and the largest error is reported for two networks. "gradient_error" uses a version without kinks, that is,
without non-differentiable points: no ReLU, and average instead of max pooling. It shows the precision of the
arithmetic, and has a tight limit. "kinked_error" uses the real network, and is the median over several batches. Its
limit is looser, because float32 rounding can flip the sign of a ReLU's input near 0, in either trainer. One such flip
causes a larger error than all other rounding together, but a wrong ReLU mask would still exceed the limit.
"""

import functools
import itertools
import shutil
import statistics
from collections.abc import Sequence
from typing import Any

import numpy as np
from numba import njit

from gossip.builtin.kernels.lanes import LANES, at
from gossip.builtin.kernels.tile import PLAIN, ROWS, VECTORS, ZEROS, multiply
from gossip.builtin.models.layers import Layer, Shape, preset_layers, resolve_layers
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.kernels.denormals import flush_denormals
from harness.tasks.torch_reference import TorchReference, normalise_images, torch
from harness.timing import Step, time_alternately, time_calls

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
COMPILED_MODELS = ("resnet20",)  # also compared with torch.compile, which takes a minute each
CLASSES = 10
MEAN = 0.5
STD = 0.25
RATE = 1e-3
MOMENTUM = 0.9
DECAY = 1e-4
GRADIENT_ERROR_MAX = {0: 1e-5, 2: 1e-5, 4: 1e-4}  # by Winograd tile size; 0 is direct convolution
KINKED_ERROR_MAX = 3e-2
KINKED_BATCHES = 3
REFERENCE_BATCH = 32
SAMPLES = 2048


# -- Built-in trainer -------------------------------------------------------------------------------------


class BuiltIn:
    """A node's trainer with its model, on random images."""

    def __init__(self, layer_specs: Sequence[str], shape: Shape, batch: int, threads: int, winograd: int) -> None:
        self.layers = resolve_layers(list(layer_specs), shape, CLASSES)
        mean_and_std = [MEAN] * shape[2], [STD] * shape[2]
        self.model: Model = build_model(self.layers, *mean_and_std, batch=batch, winograd=winograd, threads=threads)
        rng = np.random.default_rng(1)
        self.images = rng.integers(0, 256, (SAMPLES, *shape), np.uint8)
        self.labels = rng.integers(0, CLASSES, SAMPLES, np.uint8)
        self.batches = [rng.choice(SAMPLES, batch, replace=False) for _ in range(8)]
        spec = TrainSpec(batch=batch, learning_rate=RATE, momentum=MOMENTUM, weight_decay=DECAY, warmup=0.0)
        dataset = Dataset(self.images, self.labels, self.images[:1], self.labels[:1])
        self.trainer = Trainer(spec, 1, self.model, dataset, np.arange(SAMPLES), order_seed=1)
        self.x = self.trainer.x[: self.model.dim]

    def batch_gradient(self, indices: np.ndarray) -> np.ndarray:
        gradient = np.empty(self.model.dim, np.float32)
        self.model.loss_and_grad(self.x, self.images[indices], self.labels[indices], gradient)
        return gradient.astype(np.float64)


# -- PyTorch ----------------------------------------------------------------------------------------------

LAYOUTS = {"contiguous": torch.contiguous_format, "channels_last": torch.channels_last}


def torch_batch(
    built_in: BuiltIn, indices: np.ndarray, dtype: torch.dtype, layout: str
) -> tuple[torch.Tensor, torch.Tensor]:
    channels = built_in.images.shape[3]
    inputs = normalise_images(built_in.images[indices], [MEAN] * channels, [STD] * channels)
    labels = torch.from_numpy(built_in.labels[indices].astype(np.int64))
    return inputs.to(dtype).contiguous(memory_format=LAYOUTS[layout]), labels


def torch_model(built_in: BuiltIn, dtype: torch.dtype, layout: str) -> TorchReference:
    module = TorchReference(built_in.layers).to(dtype=dtype, memory_format=LAYOUTS[layout])
    module.load(built_in.x)
    return module


def torch_gradient(built_in: BuiltIn, indices: np.ndarray, dtype: torch.dtype, layout: str) -> np.ndarray:
    module = torch_model(built_in, dtype, layout)
    inputs, labels = torch_batch(built_in, indices, dtype, layout)
    torch.nn.functional.cross_entropy(module(inputs), labels).backward()
    return module.gradient()


def torch_step(built_in: BuiltIn, layout: str, fused: bool, is_compiled: bool = False) -> Step:
    module = torch_model(built_in, torch.float32, layout)
    optimizer = torch.optim.SGD(module.parameters(), RATE, MOMENTUM, weight_decay=DECAY, fused=fused or None)
    forward = torch.compile(module) if is_compiled else module
    torch_batches = [torch_batch(built_in, indices, torch.float32, layout) for indices in built_in.batches]
    batches = itertools.cycle(torch_batches)

    def step() -> None:
        inputs, labels = next(batches)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(forward(inputs), labels).backward()
        optimizer.step()

    return step


# -- Comparing gradients --------------------------------------------------------------------------------------


def gradient_errors(built_in: BuiltIn, batches: int) -> tuple[float, float]:
    """Return the largest relative gradient error of the built-in trainer and of float32 PyTorch, as batch medians."""
    errors = [_gradient_errors(built_in, indices) for indices in built_in.batches[:batches]]
    return statistics.median(error for error, _ in errors), statistics.median(torch_error for _, torch_error in errors)


def _gradient_errors(built_in: BuiltIn, indices: np.ndarray) -> tuple[float, float]:
    exact = torch_gradient(built_in, indices, torch.float64, "contiguous")

    def largest_error(gradient: np.ndarray) -> float:
        slots = [slot for slot in built_in.model.layout.values() if not slot.is_statistic]
        parts = [(gradient[slot.start : slot.end], exact[slot.start : slot.end]) for slot in slots]
        return max(float(np.linalg.norm(a - b) / np.linalg.norm(b)) for a, b in parts)

    return largest_error(built_in.batch_gradient(indices)), largest_error(
        torch_gradient(built_in, indices, torch.float32, "contiguous")
    )


def without_kinks(layer_specs: Sequence[str]) -> tuple[str, ...]:
    """Make the layers differentiable everywhere: drop ReLUs, and replace max pooling by average pooling."""
    return tuple(text.replace("maxpool", "avgpool") for text in layer_specs if text != "relu")


# -- Timing ---------------------------------------------------------------------------------------------------


def count_multiplications(layers: Sequence[Layer]) -> int:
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
def _multiply_tiles(left, right, out, steps, times):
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
    _multiply_tiles(left, right, out, steps, 1)
    seconds = min(time_calls(lambda: _multiply_tiles(left, right, out, steps, times), 1, 1) for _ in range(10))
    return 2e-9 * ROWS * VECTORS * LANES * steps * times / seconds


def batch_speedup(built_in: BuiltIn, reference: BuiltIn, threads: int, rounds: int) -> float:
    """Return the median throughput of `built_in` relative to `reference`, which has another batch size."""
    times = time_alternately(built_in.trainer.step, reference.trainer.step, threads, rounds)
    return (
        built_in.trainer.batch
        / reference.trainer.batch
        * statistics.median(reference_s / built_in_s for built_in_s, reference_s in times)
    )


def fastest(steps: dict[str, Step], threads: int) -> str:
    """Return the name of the fastest step, by the best of a few turns."""
    for step in steps.values():
        time_calls(step, 2, threads)
    best = {name: min(time_calls(step, 5, threads) for _ in range(5)) for name, step in steps.items()}
    return min(best, key=lambda name: best[name])


def measure(name: str, batch: int, threads: int, winograd: int, rounds: int, with_compile: bool) -> dict[str, Any]:
    """Check one model's gradient, and then time its step with both trainers.

    Raises:
        SystemExit: If the built-in trainer's gradient is wrong, which would make its speed meaningless.
    """
    flush_denormals()
    torch.set_flush_denormal(True)
    torch.set_num_threads(threads)
    layer_specs = preset_layers(name)
    settings = (SHAPES[name], batch, threads, winograd)
    error, torch_error = gradient_errors(BuiltIn(without_kinks(layer_specs), *settings), 1)
    built_in = BuiltIn(layer_specs, *settings)
    kinked_error, torch_kinked_error = gradient_errors(built_in, KINKED_BATCHES)
    # The gradient of a bias between two batch normalisations almost cancels. Its relative error is therefore large in
    # any float32 code, so up to twice PyTorch's error is accepted.
    if not (error <= max(GRADIENT_ERROR_MAX[winograd], 2 * torch_error) and kinked_error <= KINKED_ERROR_MAX):
        raise SystemExit(
            f"{name}, batch {batch}: the gradient is wrong by {error:.1e} without kinks, {kinked_error:.1e} with them; "
            "nothing was timed"
        )
    layouts = LAYOUTS if any(layer.kind == "conv" for layer in built_in.layers) else ["contiguous"]
    torch_steps = {
        layout + (", fused SGD" if fused else ""): torch_step(built_in, layout, fused)
        for layout in layouts
        for fused in (False, True)
    }
    layout = fastest(torch_steps, threads)
    times = time_alternately(built_in.trainer.step, torch_steps[layout], threads, rounds)
    ratios = [torch_s / built_in_s for built_in_s, torch_s in times]
    seconds = statistics.median(built_in_s for built_in_s, _ in times)
    quartiles = statistics.quantiles(ratios, n=4)
    speedup = 1.0
    if batch != REFERENCE_BATCH:
        speedup = batch_speedup(
            built_in, BuiltIn(layer_specs, SHAPES[name], REFERENCE_BATCH, threads, winograd), threads, rounds
        )
    return {
        "model": name,
        "batch": batch,
        "threads": threads,
        "ratio": statistics.median(ratios),
        "samples_per_s": batch / seconds,
        "batch_speedup": speedup,
        "gflops": 2e-9 * count_multiplications(built_in.layers) * batch / seconds,
        "peak_gflops": threads * peak_gflops(),
        "gradient_error": error,
        "torch_gradient_error": torch_error,
        "kinked_error": kinked_error,
        "torch_kinked_error": torch_kinked_error,
        "ours_ms": 1e3 * seconds,
        "torch_ms": 1e3 * statistics.median(torch_s for _, torch_s in times),
        "spread": (quartiles[0], quartiles[2]),
        "layout": layout,
        "winograd": winograd,
        "compiled": compare_compiled(built_in, threads, rounds) if with_compile and name in COMPILED_MODELS else None,
    }


def compare_compiled(built_in: BuiltIn, threads: int, rounds: int) -> dict[str, float] | str:
    """Compare with torch.compile in its faster memory layout. If it cannot run, return the reason instead."""
    if not any(shutil.which(compiler) for compiler in ("c++", "g++", "clang++")):
        return "torch.compile needs a C++ compiler, and there is none"
    try:
        torch_steps = {layout: torch_step(built_in, layout, False, is_compiled=True) for layout in LAYOUTS}
        layout = fastest(torch_steps, threads)
    except Exception as error:  # no failure of torch.compile may end the comparison
        return f"torch.compile failed: {str(error).splitlines()[0]}"
    times = time_alternately(built_in.trainer.step, torch_steps[layout], threads, rounds)
    ratio = statistics.median(torch_s / built_in_s for built_in_s, torch_s in times)
    return {"ratio": ratio, "torch_ms": 1e3 * statistics.median(torch_s for _, torch_s in times), "layout": layout}


def figures(seed: int, model: str, batch: int) -> dict[str, float]:
    """Measure one run for analysis/run.py. Times do not depend on the data, so the seed only numbers the repetition."""
    metrics = measure(model, batch, threads=1, winograd=4, rounds=9, with_compile=False)
    return {name: metrics[name] for name in ("ratio", "ours_ms", "torch_ms")}
