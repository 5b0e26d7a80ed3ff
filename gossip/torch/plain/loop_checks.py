"""Notices habits of a plain loop that do harm only in a swarm: a schedule or a seed that gossip cannot reach."""

from collections.abc import Callable
from typing import Any

from torch import jit, nn
from torch.optim import Optimizer

from gossip.torch.plain.plain_loop import Loop
from gossip.torch.scales import input_checksum, is_watched, watch_call

RATE_CHANGES_MIN = 8  # fewer changes may be those of a plateau scheduler, or of a short warm-up
SCHEDULER_CHANGES_MIN = 4  # gossip takes up a regular scheduler before that
CHECKED_STEPS = 3, 4  # the first forward passes are often a trial or an evaluation


class ScheduleCheck:
    """Finds a learning rate that changes although the loop knows nothing of the swarm's progress.

    Attributes:
        is_settled: There is nothing to say, or it has been said.
        progress_reads: How often the loop has read the progress. A schedule on it does so for each change.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self.is_settled = False
        self.progress_reads = 0
        self._optimizer = optimizer
        self._changes = 0
        self._rate: float | None = None
        self._count: int | None = None

    def on_step(self, loop: Loop | None, has_peers: bool, is_followed: bool) -> str:
        """Return a notice for the user if one is due, or else "". `is_followed` means that gossip sets the rate."""
        if self.is_settled or is_followed or (loop is not None and loop.schedulers):
            self._rate = None
            return ""
        rate, count = self._optimizer.param_groups[0].get("lr"), None if loop is None else loop.count
        has_scheduler = hasattr(self._optimizer.step, "_wrapped_by_lr_sched")  # PyTorch's schedulers set this
        # A rate that changes together with the count of `swarm.range` is probably computed from it.
        if isinstance(rate, float) and self._rate not in (None, rate) and (has_scheduler or count == self._count):
            self._changes += 1
        self._rate, self._count = rate if isinstance(rate, float) else None, count
        if not has_peers or self._changes - 2 * self.progress_reads < (
            SCHEDULER_CHANGES_MIN if has_scheduler else RATE_CHANGES_MIN
        ):
            return ""
        self.is_settled = True
        remedy = "pass it as swarm.range(..., scheduler=)" if has_scheduler else "compute it from swarm.progress"
        return (
            "the learning rate's schedule seems to count this member's own steps. These are only a part of the run, "
            f"so the schedule would not reach its end; {remedy}"
        )


class BatchCheck:
    """Reports the checksum of one early batch, unless the model's inputs are the same in every step."""

    def __init__(self, model: nn.Module, on_checksum: Callable[[int], None]) -> None:
        self._model = model
        self._on_checksum = on_checksum
        self._steps = 0
        self._previous = 0
        self._remove_hooks: Callable[[], None] = lambda: None

    def on_step(self) -> None:
        self._steps += 1
        model = self._model
        if self._steps + 1 in CHECKED_STEPS and not (isinstance(model, jit.ScriptModule) or is_watched(model)):
            self._remove_hooks = watch_call(model, self._on_call)

    def _on_call(self, args: Any, kwargs: Any) -> None:
        if not self._model.training:  # an evaluation
            self._remove_hooks = watch_call(self._model, self._on_call)
            return
        checksum = input_checksum(args, kwargs)
        if checksum and self._previous not in (0, checksum):
            self._on_checksum(checksum)
        self._previous = checksum

    def close(self) -> None:
        self._remove_hooks()
