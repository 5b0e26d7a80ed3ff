"""Applies exchanges directly to a streamed model's tensors, on the user's thread between two steps.

The node's threads only encode and decode. So an offer or an answer waits for the end of the current step.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from gossip.kernels.blocks import BLOCK
from gossip.loop.limits import within_memory
from gossip.loop.steps import LoopSteps
from gossip.loop.user_model import UserModel
from gossip.loop.whole_model import StreamedModel
from gossip.mixing.config import PolicyConfig
from gossip.mixing.device_model import DeviceModel
from gossip.mixing.device_store import DeviceStore
from gossip.mixing.replica import Replica
from gossip.training.interface import WorkerThread

FINITE_CHECK_EVERY_S = 2.0  # without an exchange, the model is sampled this often, so that invalid numbers are noticed


class DeviceSync(LoopSteps):
    """Syncs a streamed model, which is too large to copy, through a `DeviceStore`."""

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
        self.replica = Replica(self._store, seed, within_memory(policy, device.blocks * BLOCK))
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
        # Before counting, because an answer frees the slot for the exchange that this step's report starts.
        self.do_jobs()
        self.count()
        self._check_finite_if_due()

    def count(self) -> None:
        super().count()
        if self.steps >= self.period_ended_at + self.every or self.has_long_steps:
            self.period_ended_at = self.steps
            self.report_due.set()

    def sync_now(self, *, has_final_mean: bool = False) -> None:
        self._device.check()  # a mean may follow, which must read the tensors that the model has now
        self.do_jobs()
        self._check_finite_if_due()

    def after_last_step(self) -> None:
        self.do_jobs()

    def apply_rule(self) -> None:
        with self.lock:
            steps = self.steps - self._rule_applied_at_step
            self._rule_applied_at_step = self.steps
            if steps and self._store.is_finite():
                self.replica.policy.on_steps(self._store.rule_values, steps, self.progress_at(self.steps))

    def on_download(self) -> None:
        self.whole.close()
        self._last_read_at_s = -math.inf  # the rule's sample is of the old model

    def _before_jobs(self) -> None:
        self._device.check()
        self._device.wait()

    def _check_finite_if_due(self) -> None:
        is_due = self.clock() > self._last_read_at_s + FINITE_CHECK_EVERY_S and not self.whole.is_set_aside
        if is_due and self._store.reads == self._read_count_at_last_check:
            with self.lock:
                self._device.check()
                self._store.read_sample()
        if self._store.reads != self._read_count_at_last_check:
            self._read_count_at_last_check = self._store.reads
            self._last_read_at_s = self.clock()
            self._is_finite = self._is_finite and self._store.is_finite()
