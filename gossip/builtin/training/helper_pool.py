"""Compiles the kernels in helper processes, one per core, while the caller does something else.

Compilation is divided into named *warm-up steps* (warmup.py), which take 0.1 to 9 s each. A step starts only after the
steps that it depends on, so that no two helpers compile the same function. The helpers write to Numba's disk cache.
`warm_up` then loads the kernels from that cache, and compiles any that are still missing.
"""

import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, Any, cast

from gossip.builtin.kernels import augment, optimizer, step
from gossip.kernels import absmax, denormals
from gossip.kernels.compiling import has_machine_code, uncached_functions
from gossip.platforms.limits import available_cores, available_memory
from gossip.platforms.processes import spawn

OnStep = Callable[[int, int, str], object]

HELPER_BYTES = 500e6  # memory that a helper takes while it compiles
HELPERS_MAX = 8  # additional helpers would be idle while the longest steps finish
# The warm-up steps that run after every `shared_function` is compiled. Each display name maps to the last kernel that
# the step compiles: if that kernel is cached, the step is done. "a step" compiles a training step, and "a shared step"
# compiles its multithreaded version.
LAST_KERNEL_BY_STEP: dict[str, Any] = {
    "a step": step.loss_and_grad,
    "exchanges": absmax.dequantise,
    "a shared step": step.loss_and_grad_in_team,
    "an evaluation": step.evaluate,
    "optimizers": optimizer.clip,
    "augmentation": augment.augment,
    "threads": denormals.flush_denormals,
}
# These warm-up steps reuse functions that "a step" compiles, so they wait for it.
STEPS_AFTER_TRAINING_STEP = ("a shared step", "an evaluation")


class Helpers:
    """A context manager whose processes fill the disk cache. Leaving the context kills them, even during a step."""

    def __init__(
        self, count: int, steps: Sequence[str], start: Callable[[], subprocess.Popen[bytes]] | None = None
    ) -> None:
        """Launch up to `count` helpers with `start`, for the named warm-up `steps` in order of priority."""
        self._waiting_steps = list(steps)
        self.total = len(steps)
        self._running_steps: list[str] = []
        self._state_changed = threading.Condition()
        count = min(count, self.total)
        self._processes = [(start or start_helper)() for _ in range(count)]
        self._active_feeders = count  # the number of threads that still send steps to a helper
        self._threads = [threading.Thread(target=self._feed, args=(process,)) for process in self._processes]

    def __enter__(self) -> Helpers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._state_changed:
            self._waiting_steps.clear()
            self._state_changed.notify_all()
        for process, thread in zip(self._processes, self._threads, strict=True):
            process.kill()
            thread.join()
            with suppress(OSError), process:  # leaving the block closes the pipes, and waits for the process
                pass

    def wait(self, on_step: OnStep) -> None:
        """Block until everything is compiled or no helper is left, reporting progress to `on_step` (see `warm_up`)."""
        for done in range(self.total):
            with self._state_changed:
                unfinished = [*self._running_steps, *self._waiting_steps]
                on_step(done, self.total, unfinished[0] if unfinished else "")
                while self.total - len(self._running_steps) - len(self._waiting_steps) <= done:
                    if not self._active_feeders:
                        return
                    self._state_changed.wait()

    def _feed(self, process: subprocess.Popen[bytes]) -> None:
        """Send steps to one helper until none is left or it dies. A failed step is left to `warm_up`."""
        is_alive = True
        while is_alive and (name := self._next_step()):
            with suppress(OSError):  # the helper has exited, which the read below detects
                cast(IO[bytes], process.stdin).write(f"{name}\n".encode())
            is_alive = bool(cast(IO[bytes], process.stdout).readline())
            with self._state_changed:
                self._running_steps.remove(name)
                self._state_changed.notify_all()
        with self._state_changed:
            self._active_feeders -= 1
            self._state_changed.notify_all()

    def _next_step(self) -> str:
        """Wait until a step may start, and return its name. Return "" if none is left."""
        with self._state_changed:
            while self._waiting_steps:
                if name := next(filter(self._may_start, self._waiting_steps), ""):
                    self._waiting_steps.remove(name)
                    self._running_steps.append(name)
                    return name
                self._state_changed.wait()
        return ""

    def _may_start(self, name: str) -> bool:
        unfinished = {*self._waiting_steps, *self._running_steps}
        if name in STEPS_AFTER_TRAINING_STEP:
            return "a step" not in unfinished
        # "a step" waits for the common kernels, which are the steps that LAST_KERNEL_BY_STEP does not list.
        return name != "a step" or unfinished <= LAST_KERNEL_BY_STEP.keys()


def uncached_steps() -> list[str]:
    """Return the warm-up steps whose kernels are not yet cached for this processor."""
    return [
        *uncached_functions(),
        *(name for name, kernel in LAST_KERNEL_BY_STEP.items() if not has_machine_code(kernel)),
    ]


def helper_count() -> int:
    """Return how many helpers the cores and memory allow.

    Returns 0 instead of 1, because a single helper is no faster than compiling in this process.
    """
    count = min(available_cores(), int(available_memory() / HELPER_BYTES), HELPERS_MAX)
    return count if count > 1 else 0


def start_helper() -> subprocess.Popen[bytes]:
    """Start a process that runs `run_compile_helper`."""
    command = [sys.executable, "-m", "gossip", "warmup", "--helper"]
    pipe = subprocess.PIPE
    return spawn(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0)
