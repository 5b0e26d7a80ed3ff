"""Records a program's first steps for `gossip plan`, which calls that a *look*.

The member is alone, but measures what it would among peers: the signal share of its gradients, and the movement of its
weights. It rewrites one file as it goes. When it has seen enough, it halts until `gossip plan` kills the program, which
therefore never gets to what follows its training, such as an upload.
"""

import os
import statistics
import sys
import time
from collections import deque
from pathlib import Path

import msgspec

from gossip.loop.checks.guards import Probes
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.steps import LoopSteps
from gossip.util.atomic_files import write_atomically

STEPS_MIN = 11  # enough for two pairs of gradients, however long that takes
# A look ends after so many steps and seconds, since the early signal says little more about the later one.
STEPS_ENOUGH, SECONDS_ENOUGH = 400, 3.0
WRITE_EVERY_S = 0.5
POINT_SPACING = 1 / 64  # of the steps so far, between two points; so their number grows with the logarithm
SYNCS_TIMED = 15  # the last ones, since the first loads kernels
HALT_S = 30.0  # if the program has not been killed by then, `gossip plan` is gone


class Point(msgspec.Struct, frozen=True, array_like=True):
    """The member's state after a step."""

    steps: int
    seconds: float  # since the first step, without the syncs that a lone member would not make
    rate: float  # the learning rate; 0 if it is unknown
    movement: float  # see rule/movement.py


class Look(msgspec.Struct, kw_only=True):
    """What a lone member has measured in its first steps."""

    points: list[Point] = []
    cosines: list[tuple[int, float]] = []  # the step and the result of each pair of gradients; see rule/signal.py
    is_complete: bool = False
    first_step_at: float = 0.0  # unix seconds
    total_steps: int = 0  # the run's length
    progress: float = 0.0  # before the first step; above 0 if the program has resumed from a checkpoint
    values: int = 0  # those that are exchanged
    is_streamed: bool = False
    is_adam: bool = False
    averages_momentum: bool = False
    scales_rate: bool = True
    can_skip_steps: bool = True  # False for a loop that makes all of its steps, however far the run is
    peak_rate: float = 0.0  # 0 if it is unknown
    sync_s: float = 0.0  # of one sync between the model and its copy
    busy_cores: float = 0.0
    gpu_bytes: int = 0  # the most that PyTorch has reserved on a CUDA device; 0 if it is unknown
    # `gossip plan` adds these two, since the program may have several processes.
    start_s: float = 0.0  # until the first step was done
    memory_bytes: int = 0

    @property
    def steps(self) -> int:
        return self.points[-1].steps if self.points else 0

    @property
    def seconds(self) -> float:
        return self.points[-1].seconds if self.points else 0.0


_can_skip_steps = True


def note_skipping(is_possible: bool) -> None:
    """Record whether gossip can make this process's loop leave out steps."""
    global _can_skip_steps
    _can_skip_steps = is_possible


def read_look(path: Path) -> Look | None:
    """Return what the program has recorded so far, or None if it has not joined."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Look)
    except FileNotFoundError, PermissionError:  # Windows refuses to open a file while it is replaced
        return None


class LookRecorder:
    """Writes a `Look` to `path`, and halts the loop's thread after about `seconds` of steps."""

    def __init__(self, path: Path, seconds: float, probes: Probes, trainer: LoopAsTrainer) -> None:
        self.look = Look(peak_rate=probes.scales(False).rate, can_skip_steps=_can_skip_steps)
        self._path = path
        self._seconds = seconds
        self._probes = probes
        self._steps_before = trainer.steps
        self._started_at = self._cpu_started_s = self._written_at = 0.0
        self._pairs = 0
        self._syncs = trainer.sync.syncs, trainer.sync.syncing_s  # as of the last complete one
        self._sync_times_s: deque[float] = deque(maxlen=SYNCS_TIMED)
        self._syncing_s = 0.0  # since the first step
        trainer.policy.rate.is_probing = True
        self._write()

    def on_steps(self, trainer: LoopAsTrainer, total_steps: int, progress: float) -> None:
        """Record the steps since the last call. Does not return if the look is complete."""
        look, rate, now = self.look, trainer.policy.rate, time.perf_counter()
        if not (steps := trainer.steps - self._steps_before):
            return
        rate.is_probing = True  # the trainer is replaced when parameters are unfrozen
        self._time_syncs(trainer.sync)
        if not look.points:
            self._started_at, self._cpu_started_s, look.first_step_at = now, time.process_time(), time.time()
            look.total_steps, look.progress = total_steps, max(0.0, round(progress * total_steps) - steps) / total_steps
        if rate.signal.pairs > self._pairs:
            look.cosines.append((steps, rate.signal.last_cosine))
        self._pairs = rate.signal.pairs
        elapsed_s = now - self._started_at
        has_enough = elapsed_s >= self._seconds or (steps >= STEPS_ENOUGH and elapsed_s >= SECONDS_ENOUGH)
        is_run_over = steps + 1 >= round(total_steps * (1 - look.progress)) and steps > 1
        look.is_complete = is_run_over or (has_enough and steps >= STEPS_MIN)
        if look.is_complete or steps >= look.steps * (1 + POINT_SPACING):
            look.points.append(Point(steps, elapsed_s - self._syncing_s, self._probes.current_rate(), rate.movement))
        if look.is_complete or now >= self._written_at + WRITE_EVERY_S:
            look.busy_cores = (time.process_time() - self._cpu_started_s) / elapsed_s if elapsed_s else 0.0
            self._describe_model(trainer)
            self._write()
        if look.is_complete:
            _halt()

    def on_leaving(self) -> None:
        """End the look, because the loop has ended by itself. Does not return."""
        self.look.is_complete = True
        self._write()
        _halt()

    def _time_syncs(self, sync: LoopSteps) -> None:
        count, seconds = self._syncs
        if sync.syncs > count and self.look.points:
            self._syncing_s += sync.syncing_s - seconds
            self._sync_times_s.append(sync.syncing_s - seconds)
        if sync.syncs != count:
            self._syncs = sync.syncs, sync.syncing_s

    def _describe_model(self, trainer: LoopAsTrainer) -> None:
        look, model = self.look, trainer.model
        look.values, look.is_streamed = model.tensors.size, model.is_streamed
        look.is_adam, look.averages_momentum = trainer.policy.layout.is_adam, model.momentum is not None
        look.scales_rate, look.sync_s = trainer.sync.scales_rate, statistics.median_low(self._sync_times_s or [0.0])
        if (cuda := sys.modules.get("torch.cuda")) and cuda.is_initialized():
            look.gpu_bytes = cuda.max_memory_reserved()

    def _write(self) -> None:
        write_atomically(self._path, msgspec.json.encode(self.look), durable=False)
        self._written_at = time.perf_counter()


def _halt() -> None:
    time.sleep(HALT_S)
    os._exit(1)
