"""The trainer's thread: presents a user's loop to the node as a trainer (training/interface.py).

The user's thread makes the steps, and has its own part in steps.py. This one reports them, and serves exchanges:
on a copy of the model (external_trainer.py), or on the tensors of a large one (streaming/trainer.py).
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from gossip.loop.steps import LoopSteps
from gossip.loop.user_model import UserModel
from gossip.models.interface import Evaluation
from gossip.protocol.exchanging.pacing import REPORT_S
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import FragmentRequest, Status
from gossip.training.effect_stages import OnPart, Stages
from gossip.training.interface import AnyReplica, ExchangeCpu, steps_done

ASKED_MAX = 8  # members whose models make a mean: with more, it hardly changes

Take = Callable[[bytes, int, bytes], None]  # gets a member's key, a fragment's index and its body; may raise PeerError


class Peers(Protocol):
    """The node, as the user's thread needs it for a mean. node.py describes these methods."""

    key: bytes
    ends_by_download: bool
    notify: Callable[[str], object]

    def statuses(self, *, or_gone: bool = False) -> dict[bytes, Status]: ...
    def set_status(self, **fields: Any) -> None: ...
    def end_run(self) -> bool: ...
    def download(
        self, members: Sequence[bytes], requests: Sequence[FragmentRequest], take: Take, goes_on: Callable[[], bool]
    ) -> None: ...


class LoopTrainer(ABC):
    """Its defence has no common samples to try updates on, so it only cuts long ones."""

    def __init__(self, model: UserModel, sync: LoopSteps, replica: AnyReplica) -> None:
        self.model, self.sync, self.replica = model, sync, replica
        self.lock, self.policy = sync.lock, replica.policy
        self.exchange_cpu = ExchangeCpu()
        self.meanwhile: Callable[[], None] = lambda: None  # never called: the user's steps are on another thread
        self.loss, self.accuracy = 0.0, -1.0  # as the user logged them last
        self.batch, self.learning_rate, self.rate_scale = 1, 0.0, 1.0  # the core sets these; only the last one counts
        self._reported_steps = self._reported_period = sync.steps
        self._clock, self._reported_at_s = sync.clock, sync.clock()

    @property
    @abstractmethod
    def is_finite(self) -> bool:
        """Whether the model was, as far as it has been read."""

    @abstractmethod
    def open(self, folder: Path, on_part: OnPart) -> tuple[Stages, dict[str, Any]]:
        """The node has its run folder. Returns the work for each effect, and fields of its NodeSettings."""

    @abstractmethod
    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared: ...

    @abstractmethod
    def holding_mean(self, peers: Peers, within_s: float) -> AbstractContextManager[int]:
        """See `LoopMember.mean`. For the user's thread."""

    @abstractmethod
    def finish(self, peers: Peers) -> None:
        """The run is over: end the node, and give the model the members' mean. For the user's thread."""

    @property
    def steps(self) -> int:
        return self.sync.steps

    samples = steps  # a swarm of loops counts steps, whatever is in their batches

    @property
    def longest_gap_s(self) -> float:
        return self.sync.longest_gap_s

    @property
    def period(self) -> int:
        return self.sync.period

    @period.setter
    def period(self, steps: int) -> None:
        self.sync.period = steps

    def step_controls(self) -> tuple[float, float]:
        """For the next step, on any thread: the factor on the learning rate, and the strength of renormalisation."""
        return self.policy.rate_factor(self.rate_scale), self.policy.controls.renormalisation

    def begin(self, ramp_steps: int) -> None:
        """The user steps from now on. ramp_steps: 0 unless the state came from others: then it replaces the model."""
        self.policy.on_new_state()
        self.sync.may_step.set()

    def advance(self) -> ev.StepsDone | None:
        """Wait for the user's next steps, or for `wake`."""
        self.sync.news.wait(REPORT_S)
        self.sync.news.clear()
        return self.poll()

    def poll(self) -> ev.StepsDone | None:
        """A report, if a period has ended or the swarm's clock needs one."""
        sync = self.sync
        is_due = sync.has_long_steps or sync.steps >= sync.report_at or self._clock() > self._reported_at_s + REPORT_S
        if sync.period_ended_at == self._reported_period and not (is_due and sync.steps > self._reported_steps):
            return None
        self._reported_period = sync.period_ended_at
        return self._report()

    def pause(self) -> ev.StepsDone:
        self.sync.stop_steps()
        self.policy.on_pause()
        return self._report()

    def wake(self) -> None:
        self.sync.news.set()

    def _report(self) -> ev.StepsDone:
        """A step counts until the next one: only the user knows how much of that is CPU time."""
        now, steps = self._clock(), self.steps
        step_s = (now - self._reported_at_s) / max(1, steps - self._reported_steps)
        self._reported_steps, self._reported_at_s, self.sync.report_at = steps, now, math.inf
        return steps_done(self, self.loss, step_s, step_s)

    def set_progress(self, progress: float, per_step: float) -> None:
        """Only reported steps end the run. So report halfway to its end, which makes the next estimate a better one."""
        reported = self._reported_steps
        self.sync.progress_at = lambda steps: progress + per_step * (steps - reported)
        self.sync.report_at = reported + (1.0 - progress) / per_step / 2 if per_step > 0 else math.inf

    def take_shared(self, parcel: bytes) -> None:  # noqa: B027
        """Nothing: the user's loop has its own samples."""

    def show_work(self, number: int) -> str:
        """Nothing: only the user's loop knows its samples, and its steps."""
        return "OWN_LOOP"

    def evaluate(self, *, full: bool) -> Evaluation:
        return Evaluation(self.loss, self.accuracy, np.zeros(0, np.uint16))
