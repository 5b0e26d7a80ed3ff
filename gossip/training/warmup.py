"""Compiles every kernel, or loads it from the disk cache, in steps whose progress can be shown.

Calls on a tiny model are enough for all models, since the kernels walk a table of layers. With a full cache this takes
a second. If much has to be compiled, helper processes do it first, one per core: a process compiles one thing at a
time.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator

import numpy as np

from gossip.kernels import optimizer, team
from gossip.kernels.augment import augment
from gossip.kernels.cache_folder import warn_if_cache_is_temporary
from gossip.kernels.compiling import is_fully_cached, link, steps_to_link
from gossip.kernels.denormals import flush_denormals
from gossip.mixing import warmup as exchanges
from gossip.models.layers import resolve_layers
from gossip.models.model import Model, build_model
from gossip.training.helper_pool import Helpers, OnStep, helper_count, missing

# Warm-up steps that call `shared` kernels, which must be compiled first.
LINKING = ("a step", "a shared step", "an evaluation")
# `shared` kernels that other `shared` kernels call. LLVM aborts the process if they are missing.
CALLED_BY_SHARED = ("prefetch_pixel",)


def warm_up(on_step: OnStep = lambda done, total, name: None) -> None:
    """Compile or load all kernels.

    Args:
        on_step: Called before each warm-up step and at the end, with the steps done, their total, and the next name.
    """
    if is_fully_cached():
        _run_steps(on_step)
    else:
        compile_kernels(on_step)


def compile_kernels(on_step: OnStep, meanwhile: Callable[[], object] = lambda: None) -> None:
    """Like `warm_up`, but always use helper processes for missing kernels, and call `meanwhile` while they work."""
    count = helper_count()
    with Helpers(count, missing() if count else ()) as helpers:
        meanwhile()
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
    for name in CALLED_BY_SHARED:
        steps[name]()
    for line in sys.stdin:
        name = line.rstrip("\n")
        if name in LINKING:
            link()
        steps[name]()
        print(f"{name}\n", end="", flush=True)  # in one write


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
    yield "exchanges", exchanges.warm_up  # these two take longest, so they come first
    yield "optimizers", tiny_model.optimize
    yield "augmentation", tiny_model.augment
    yield "threads", tiny_model.synchronise
    yield "a shared step", tiny_model.shared_step  # by now, what they have in common with a step is in the cache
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
        model.loss_and_grad_by_team(x, self._images, self._labels, gradient)

    def evaluate(self) -> None:
        model, x, _ = self._model()
        model.evaluate(x, self._images, self._labels)

    def optimize(self) -> None:
        model, x, gradient = self._model()
        states = np.zeros((2, model.dim), np.float32)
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
