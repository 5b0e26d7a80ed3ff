"""Applies peers' updates directly to the tensors of a model that is too large to copy (a "streamed" model).

Background threads encode and decode offers and answers, but do not access the tensors. They queue each read or write as
a job, which the training loop's thread runs between two optimizer steps. An exchange therefore waits until the current
step has ended.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from gossip.kernels.blocks import BLOCK
from gossip.loop.limits import policy_within_memory
from gossip.loop.steps import LoopSteps
from gossip.loop.user_model import UserModel
from gossip.loop.whole_model import StreamedModel
from gossip.mixing.config import PolicyConfig
from gossip.mixing.device_model import DeviceModel
from gossip.mixing.device_store import DeviceStore
from gossip.mixing.replica import Replica
from gossip.training.interface import WorkerThread
from gossip.transfer.transfer import Fragments

# If no exchange has read the model for this many seconds, a small subset of its parameters is read anyway, so that NaN
# and infinity are detected.
FINITE_CHECK_EVERY_S = 2.0


class DeviceSync(LoopSteps):
    """Runs the queued reads and writes of a streamed model between optimizer steps.

    Args:
        model: The description of the user's model.
        device: Reads and writes the model's tensors on their device.
        seed: The seed for stochastic rounding.
        steps: The number of steps that were made before a restart.
        policy: The settings of the averaging algorithm (the "update rule"), and of the checks on peers' updates.
        clock: Returns monotonic seconds.

    Attributes:
        replica: Carries out the exchanges of the local model, and holds the state of the update rule.
        whole: Reads and writes the whole model, for example when a peer downloads it.
    """

    store_thread = WorkerThread.LOOP

    def __init__(
        self,
        model: UserModel,
        device: DeviceModel,
        seed: int,
        steps: int,
        policy: PolicyConfig,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(steps, clock)
        self._device = device
        self._store = DeviceStore(device, seed)
        self.replica = Replica(self._store, seed, policy_within_memory(policy, device.blocks * BLOCK))
        self.whole = StreamedModel(model, device, lambda: self.steps + self.replica.counts.exchanges, clock)
        self._is_finite = True
        self._rule_applied_at_step = steps
        self._read_count_at_last_check = self._store.reads
        self._last_read_at_s = -math.inf

    @property
    def is_finite(self) -> bool:
        return self._is_finite and not self._store.has_invalid_blocks

    def on_step(self) -> None:
        self.wait_while_paused(math.inf)
        # Run the jobs before counting the step. Counting may start a new exchange, but only a limited number of
        # exchanges can be open. A job that applies a peer's reply closes an exchange, and so makes room.
        self.do_jobs()
        self.count()
        self._check_finite_if_due()

    def count(self) -> None:
        """Count a step, and wake the thread that reports steps: once in `self.every` steps, or after any slow step."""
        super().count()
        if self.steps >= self.period_ended_at + self.every or self.has_long_steps:
            self.period_ended_at = self.steps
            self.report_due.set()

    def sync_now(self) -> None:
        # Look the tensors up again: after this call, the caller may read them to compute the mean of several models.
        self._device.check()
        self.do_jobs()
        self._check_finite_if_due()

    def load(self, fragments: Fragments) -> None:
        self.do_jobs()
        self.whole.write(fragments)

    def after_last_step(self) -> None:
        self.do_jobs()

    def apply_rule(self) -> None:
        """Inform the update rule of the optimizer steps that were made since the last call."""
        with self.lock:
            steps = self.steps - self._rule_applied_at_step
            self._rule_applied_at_step = self.steps
            if steps and self._store.is_finite():
                self.replica.policy.on_steps(self._store.rule_values, steps, self.progress_at(self.steps))

    def on_download(self) -> None:
        """Prepare for the local model to be replaced by a model downloaded from peers."""
        self.whole.close()
        # Force a new read: the parameter subset that the update rule monitors was read from the old model.
        self._last_read_at_s = -math.inf

    def _before_jobs(self) -> None:
        self._device.check()
        self._device.wait()

    def _check_finite_if_due(self) -> None:
        """Check newly read parameters for NaN and infinity. If none were read recently, read a subset first.

        Nothing is read while the local model is "set aside", which means that the tensors temporarily hold another
        model.
        """
        is_due = self.clock() > self._last_read_at_s + FINITE_CHECK_EVERY_S and not self.whole.is_set_aside
        if is_due and self._store.reads == self._read_count_at_last_check:
            with self.lock:
                self._device.check()
                self._store.read_sample()
        if self._store.reads != self._read_count_at_last_check:
            self._read_count_at_last_check = self._store.reads
            self._last_read_at_s = self.clock()
            self._is_finite = self._is_finite and self._store.is_finite()
