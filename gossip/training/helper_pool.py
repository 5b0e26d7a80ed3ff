"""Compiles the kernels in helper processes, one per core, while the caller does something else.

A process compiles one thing at a time, and the steps take from 0.1 to 9 s. So those on which others wait begin first,
and no two helpers compile the same function. `warm_up` then loads what they have left in the disk cache, and compiles
what a helper could not.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, Any, cast

from gossip.kernels import absmax, augment, denormals, optimizer, step
from gossip.kernels.compiling import has_machine_code, steps_missing
from gossip.platforms.limits import available_cores, available_memory
from gossip.platforms.processes import spawn

OnStep = Callable[[int, int, str], object]

HELPER_BYTES = 500e6  # memory that a helper takes while it compiles
HELPERS_MAX = 8  # more would only wait for the longest steps
# Steps of `warm_up` behind those of the `shared` kernels, and the kernel that each compiles last.
LAST: dict[str, Any] = {
    "a step": step.loss_and_grad,
    "exchanges": absmax.dequantise,
    "a shared step": step.loss_and_grad_together,
    "an evaluation": step.evaluate,
    "optimizers": optimizer.clip,
    "augmentation": augment.augment,
    "threads": denormals.flush_denormals,
}
AFTER_TRAINING_STEP = ("a shared step", "an evaluation")  # contain functions that "a step" compiles


class Helpers:
    """Processes that fill the disk cache from `with` on. Leaving the block ends them, also in the middle of a step."""

    def __init__(
        self, count: int, steps: Sequence[str], start: Callable[[], subprocess.Popen[bytes]] | None = None
    ) -> None:
        """steps: of `warm_up`, in the order in which they shall begin. start: starts a helper."""
        self._waiting, self.total = list(steps), len(steps)
        self._busy: list[str] = []
        self._changed = threading.Condition()
        count = min(count, self.total)
        self._processes = [(start or start_helper)() for _ in range(count)]
        self._active_feeders = count  # threads that still give a helper work
        self._threads = [threading.Thread(target=self._feed, args=(process,)) for process in self._processes]

    def __enter__(self) -> Helpers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._waiting.clear()
            self._changed.notify_all()
        for process, thread in zip(self._processes, self._threads, strict=True):
            process.kill()
            thread.join()
            with suppress(OSError), process:
                pass

    def wait(self, on_step: OnStep) -> None:
        """Return once all is compiled, or no helper is left. on_step: as for `warm_up`, without its last call."""
        for done in range(self.total):
            with self._changed:
                unfinished = [*self._busy, *self._waiting]
                on_step(done, self.total, unfinished[0] if unfinished else "")
                while self.total - len(self._busy) - len(self._waiting) <= done:
                    if not self._active_feeders:
                        return
                    self._changed.wait()

    def _feed(self, process: subprocess.Popen[bytes]) -> None:
        """Give one helper step after step. One at which it fails is left to `warm_up`."""
        is_alive = True
        while is_alive and (name := self._next_step()):
            with suppress(OSError):  # it has ended: so does its output
                cast(IO[bytes], process.stdin).write(f"{name}\n".encode())
            is_alive = bool(cast(IO[bytes], process.stdout).readline())
            with self._changed:
                self._busy.remove(name)
                self._changed.notify_all()
        with self._changed:
            self._active_feeders -= 1
            self._changed.notify_all()

    def _next_step(self) -> str:
        """The next step, as soon as one may begin; "" where none is left."""
        with self._changed:
            while self._waiting:
                if name := next(filter(self._may_begin, self._waiting), ""):
                    self._waiting.remove(name)
                    self._busy.append(name)
                    return name
                self._changed.wait()
        return ""

    def _may_begin(self, name: str) -> bool:
        unfinished = {*self._waiting, *self._busy}
        if name in AFTER_TRAINING_STEP:
            return "a step" not in unfinished
        return name != "a step" or unfinished <= LAST.keys()


def missing() -> list[str]:
    """The steps of `warm_up` that have to compile something for this processor."""
    return [*steps_missing(), *(name for name, kernel in LAST.items() if not has_machine_code(kernel))]


def helper_count() -> int:
    """How many helpers the cores and the memory allow. 0 instead of 1: the caller itself is as quick as one helper."""
    count = min(available_cores(), int(available_memory() / HELPER_BYTES), HELPERS_MAX)
    return count if count > 1 else 0


def start_helper() -> subprocess.Popen[bytes]:
    """A process that runs `help_compiling`."""
    command = [sys.executable, "-m", "gossip", "warmup", "--helper"]
    pipe = subprocess.PIPE
    return spawn(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0)
