"""The trainer's thread: presents a user's loop to the node as a trainer (training/interface.py).

The user's thread makes the steps, and has its own part in model_sync.py. This one reports them, and serves exchanges.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import numpy as np

from gossip.loop.mirror import Vector, is_finite
from gossip.loop.model_sync import ModelSync, UserModel
from gossip.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.models.interface import Evaluation
from gossip.protocol.exchanging.pacing import REPORT_S
from gossip.protocol.interface import events as ev
from gossip.training.interface import ExchangeCpu, TrainerState, steps_done


class ExternalTrainer:
    """Its defence has no common samples to try updates on, so it only cuts long ones."""

    def __init__(
        self,
        model: UserModel,
        seed: int,
        steps: int = 0,
        policy: PolicyConfig = DEFAULT_POLICY,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """steps: that the user has made before, as this member."""
        self.model, self.sync = model, ModelSync(model, seed, steps, policy, clock)
        self.replica, self.lock, self.policy = self.sync.replica, self.sync.lock, self.sync.replica.policy
        self.exchange_cpu = ExchangeCpu()
        self.meanwhile: Callable[[], None] = lambda: None  # never called: the user's steps are on another thread
        self.loss, self.accuracy = 0.0, -1.0  # as the user logged them last
        self.batch, self.learning_rate, self.rate_scale = 1, 0.0, 1.0  # the core sets these; only the last one counts
        self._reported_steps = self._reported_period = steps
        self._clock, self._reported_at_s = clock, clock()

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
        self.replica.end_loading(is_whole=True)
        self.policy.on_new_state()
        self.sync.is_received |= ramp_steps > 0
        self.sync.may_step.set()

    def advance(self) -> ev.StepsDone | None:
        """Wait for the user's next steps, or for `wake`."""
        self.sync.news.wait(REPORT_S)
        self.sync.news.clear()
        return self.poll()

    def poll(self) -> ev.StepsDone | None:
        """A report, if a period has ended or the swarm's clock needs one."""
        sync = self.sync
        if not sync.is_small:
            with self.lock:
                sync.apply_rule()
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

    def take_shared(self, parcel: bytes) -> None:
        """Nothing: the user's loop has its own samples."""

    def show_work(self, number: int) -> str:
        """Nothing: only the user's loop knows its samples, and its steps."""
        return "OWN_LOOP"

    def evaluate(self, *, full: bool) -> Evaluation:
        return Evaluation(self.loss, self.accuracy, np.zeros(0, np.uint16))

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """No arrays: the user saves the model."""
        return TrainerState({}, {"steps": self.steps})

    state_in_place = state

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Judge donors by the user's loss; without one, only values that are not finite are noticed.

        The user's thread waits meanwhile, and gets the swarm's model afterwards, or its own back.
        """
        mirror = self.sync.mirror
        if self.model.loss is None:
            self.sync.is_received = True  # the model gets whatever x is in the end
            return self.replica.compare_donors(donors, self._loss_of, lambda: mirror.copy, mirror.synced)
        own = mirror.read()
        try:
            return self.replica.compare_donors(donors, self._loss_of, lambda: own, np.empty_like(own))
        finally:
            mirror.write(own)

    def _loss_of(self, x: Vector) -> float:
        if not is_finite(x):
            return math.inf
        if self.model.loss is None:
            return 0.0
        self.sync.mirror.write(x)
        return float(self.model.loss())
