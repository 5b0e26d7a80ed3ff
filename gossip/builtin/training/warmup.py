"""Compiles every kernel, or loads it from the disk cache, in steps whose progress can be shown.

Running a tiny model compiles the kernels for all models, because a kernel receives the layers as data. With a full
cache this takes a second. If kernels are missing, helper processes first compile them in parallel, one process per
core.

Each *warm-up step* has a display name: "a step" compiles a training step, and "a shared step" compiles its
multithreaded version. Unrelated to that name, a `shared_function` (kernels/compiling.py) is compiled once, and linked
into the kernels that call it.
"""

import sys
import threading
from collections.abc import Callable, Iterator

import numpy as np

from gossip.builtin.kernels import optimizer, team
from gossip.builtin.kernels.augment import augment
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.training.helper_pool import Helpers, OnStep, helper_count, uncached_steps
from gossip.kernels.cache_folder import warn_if_cache_is_temporary
from gossip.kernels.compiling import is_fully_cached, link, steps_to_link
from gossip.kernels.denormals import flush_denormals
from gossip.swarm.mixing import warmup as exchanges

# Warm-up steps that call a `shared_function`, which must be compiled first.
STEPS_USING_SHARED_KERNELS = ("a step", "a shared step", "an evaluation")
# Each `shared_function` that another one calls. LLVM aborts the process if they are missing.
KERNELS_CALLED_BY_SHARED_KERNELS = ("prefetch_pixel",)


def warm_up(on_step: OnStep = lambda done, total, name: None) -> None:
    """Compile or load all kernels.

    Args:
        on_step: Called before each warm-up step and at the end, with the steps done, their total, and the next name.
    """
    if is_fully_cached():
        _run_steps(on_step)
    else:
        compile_kernels(on_step)


def compile_kernels(on_step: OnStep, while_compiling: Callable[[], object] = lambda: None) -> None:
    """Like `warm_up`, but always use helper processes for missing kernels, and call `while_compiling` as they run."""
    count = helper_count()
    with Helpers(count, uncached_steps() if count else ()) as helpers:
        while_compiling()
        helpers.wait(on_step)
    if helpers.total:
        warn_if_cache_is_temporary()
        _run_steps(lambda done, total, name: None)
        on_step(helpers.total, helpers.total, "")
    else:
        _run_steps(on_step)


def run_compile_helper() -> None:
    """Run as a helper process: compile the steps named on standard input, and print each name when it is done."""
    steps = dict(_steps())
    for name in KERNELS_CALLED_BY_SHARED_KERNELS:
        steps[name]()
    for line in sys.stdin:
        name = line.rstrip("\n")
        if name in STEPS_USING_SHARED_KERNELS:
            link()
        steps[name]()
        print(f"{name}\n", end="", flush=True)  # a single write, so that the parent reads a complete line


def _run_steps(on_step: OnStep) -> None:
    steps = list(_steps())
    for done, (name, work) in enumerate(steps):
        on_step(done, len(steps), name)
        work()
    on_step(len(steps), len(steps), "")


def _steps() -> Iterator[tuple[str, Callable[[], object]]]:
    yield from steps_to_link().items()
    tiny_model = _TinyModel()
    yield "a step", tiny_model.step
    yield "exchanges", exchanges.warm_up  # this and the training step take longest, so they come first
    yield "optimizers", tiny_model.optimize
    yield "augmentation", tiny_model.augment
    yield "threads", tiny_model.synchronise
    # The last two steps come late, so that the functions that they have in common with "a step" are already cached.
    yield "a shared step", tiny_model.shared_step
    yield "an evaluation", tiny_model.evaluate


class _TinyModel:
    """A minimal model, with one method for each warm-up step."""

    def __init__(self) -> None:
        self._images = np.zeros((1, 1, 1, 1), np.uint8)
        self._labels = np.zeros(1, np.uint16)

    def step(self) -> None:
        model, x, gradient = self._model()
        model.loss_and_grad(x, self._images, self._labels, gradient)

    def shared_step(self) -> None:
        model, x, gradient = self._model()
        model.loss_and_grad_multithreaded(x, self._images, self._labels, gradient)

    def evaluate(self) -> None:
        model, x, _ = self._model()
        model.evaluate(x, self._images, self._labels)

    def optimize(self) -> None:
        model, x, gradient = self._model()
        states = np.zeros((2, model.dim), np.float32)
        # The values of the hyperparameters do not matter here, only their types.
        optimizer.sgd(model.segments, x, gradient, states[0], 0.1, 0.9, 0.0, False)
        optimizer.adamw(model.segments, x, gradient, *states, 1, 0.1, 0.9, 0.999, 1e-8, 0.0)
        optimizer.clip(model.segments, gradient, 1.0)

    def augment(self) -> None:
        read_only = self._images.view()
        read_only.flags.writeable = False
        border = np.zeros(1, np.uint8)
        for images in (read_only, self._images):  # data may be read-only or writable, and Numba compiles both cases
            augment(images, np.zeros(1, np.int64), True, 0, border, np.uint64(1), np.uint64(0), self._images.copy())

    def synchronise(self) -> None:
        flags = np.zeros(team.PARKED + team.TEAM_MAX, np.int64)
        team.spin_until_started(flags, 1)
        team.has_started(flags, 0)
        team.start(flags)
        team.park(flags, 0, 0)
        team.wake(flags, 0)
        # This changes the thread's floating-point mode, so use a separate thread.
        thread = threading.Thread(target=flush_denormals)
        thread.start()
        thread.join()

    def _model(self) -> tuple[Model, np.ndarray, np.ndarray]:
        model = build_model(resolve_layers(("dense 2",), (1, 1, 1), 2), (0.0,), (1.0,))
        return model, np.zeros(model.dim, np.float32), np.zeros(model.dim, np.float32)
