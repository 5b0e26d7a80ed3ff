"""Compiles every kernel, or loads it from the disk cache, in steps whose progress can be shown.

Calls on a tiny model are enough for all models, since the kernels walk a table of layers. With a full cache this takes
a second. If much has to be compiled, helper processes do it first, one per core: a process compiles one thing at a
time.
"""

from __future__ import annotations

import selectors
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import IO, cast

import numpy as np

from gossip.kernels import optimizer, team
from gossip.kernels.augment import augment
from gossip.kernels.cache_folder import say_what_it_costs
from gossip.kernels.compiling import is_kept, link, steps_to_link
from gossip.kernels.denormals import flush_denormals
from gossip.mixing import mixer
from gossip.models.layers import resolve_layers
from gossip.models.model import Model, build_model
from gossip.platforms.limits import available_cores, available_memory
from gossip.platforms.pipes import PipeReader
from gossip.platforms.processes import spawn

OnStep = Callable[[int, int, str], object]

HELPER_BYTES = 500e6  # memory that a helper takes while it compiles
HELPERS_MAX = 8  # more would only wait for the longest steps
LINKING = ("a step", "a shared step", "an evaluation")  # call `shared` kernels, which have to be compiled before
CALLED_BY_SHARED = ("fetch",)  # `shared` kernels that others of them call: without them, LLVM ends the process


def warm_up(on_step: OnStep = lambda done, total, name: None) -> None:
    """Run all steps. on_step(steps done, total, name of the next) is called before each step, and at the end."""
    steps = list(_steps())
    helpers = min(available_cores(), int(available_memory() / HELPER_BYTES), HELPERS_MAX)
    has_help = helpers > 1 and not is_kept()
    if has_help:
        _compile_with(helpers, [name for name, _ in steps], on_step)
        say_what_it_costs()
    for done, (name, work) in enumerate(steps):
        if not has_help:
            on_step(done, len(steps), name)
        work()
    on_step(len(steps), len(steps), "")


def help_compiling() -> None:
    """A helper's work: run the steps named on standard input, to fill the disk cache, and print each name when done."""
    steps = dict(_steps())
    for name in CALLED_BY_SHARED:
        steps[name]()
    for line in sys.stdin:
        name = line.rstrip("\n")
        if name in LINKING:
            link()
        steps[name]()
        print(f"{name}\n", end="", flush=True)  # in one write


def _compile_with(count: int, names: list[str], on_step: OnStep) -> None:
    """Let `count` helpers fill the disk cache. A step at which a helper fails is left to this process."""
    waiting, shared = list(names), set(steps_to_link())
    busy: dict[subprocess.Popen[bytes], str] = {}
    with ExitStack() as stack:
        idle = [stack.enter_context(start_helper()) for _ in range(count)]
        selector = stack.enter_context(selectors.DefaultSelector())
        for helper in idle:
            stack.callback(helper.kill)
            output = stack.enter_context(closing(PipeReader(cast(IO[bytes], helper.stdout).fileno())))
            selector.register(output, selectors.EVENT_READ, helper)
        on_step(0, len(names), names[0])
        while busy or (idle and waiting):
            while idle and (name := next((n for n in waiting if n not in LINKING or not shared), "")):
                helper = idle.pop()
                waiting.remove(name)
                busy[helper] = name
                with suppress(OSError):  # the helper has ended: the end of its output is noticed below
                    cast(IO[bytes], helper.stdin).write(f"{name}\n".encode())
            for key, _ in selector.select():
                helper = key.data
                shared.discard(busy.pop(helper))
                if cast(PipeReader, key.fileobj).read():
                    idle.append(helper)
                else:
                    selector.unregister(key.fileobj)
                if left := [*busy.values(), *waiting]:
                    on_step(len(names) - len(left), len(names), left[0])


def start_helper() -> subprocess.Popen[bytes]:
    """A process that runs `help_compiling`."""
    command = [sys.executable, "-m", "gossip", "warmup", "--helper"]
    pipe = subprocess.PIPE
    return spawn(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0)


def _steps() -> Iterator[tuple[str, Callable[[], object]]]:
    yield from steps_to_link().items()
    toy = _Toy()
    yield "a step", toy.step
    yield "exchanges", mixer.warm_up  # these two take longest, so they come first
    yield "optimizers", toy.optimize
    yield "augmentation", toy.augment
    yield "threads", toy.synchronise
    yield "a shared step", toy.shared_step  # by now, what they have in common with a step is in the cache
    yield "an evaluation", toy.evaluate


class _Toy:
    """The smallest model there is, with one method per step."""

    def __init__(self) -> None:
        self._images, self._labels = np.zeros((1, 1, 1, 1), np.uint8), np.zeros(1, np.uint16)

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
        for images in (read_only, self._images):  # data sets come as both, and Numba compiles each by itself
            augment(images, np.zeros(1, np.int64), True, 0, border, np.uint64(1), np.uint64(0), self._images.copy())

    def synchronise(self) -> None:
        flags = np.zeros(team.PARKED + team.TEAM_MAX, np.int64)
        team.started(flags, 1)
        team.has_started(flags, 0)
        team.start(flags)
        team.park(flags, 0, 0)
        team.wake(flags, 0)
        thread = threading.Thread(target=flush_denormals)  # changes how its thread computes, so not in this one
        thread.start()
        thread.join()

    def _model(self) -> tuple[Model, np.ndarray, np.ndarray]:
        model = build_model(resolve_layers(("dense 2",), (1, 1, 1), 2), (0.0,), (1.0,))
        return model, np.zeros(model.dim, np.float32), np.zeros(model.dim, np.float32)
