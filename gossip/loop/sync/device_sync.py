"""Lets exchanges reach a model that is too large to copy (a "streamed" model).

Between two optimizer steps, the loop's thread only advances the pipeline (mixing/pipeline.py): it adds the finished
updates to the tensors, and starts the copies that the node's threads have requested. It never waits for these threads.
"""

import math
from collections.abc import Callable

from gossip.kernels.blocks import BLOCK
from gossip.loop.model.limits import policy_within_memory
from gossip.loop.model.user_model import UserModel
from gossip.loop.sync.steps import LoopSteps
from gossip.loop.sync.whole_model import StreamedModel
from gossip.node.trainer import STREAMED_NETWORK_CPU_FACTOR, WorkerThread
from gossip.platforms.signals import ctrl_c_deferred
from gossip.rule.look_ahead import LookAhead
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.device_model import DeviceModel
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.own_steps import StreamedSteps
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.transfer.transfer import Fragments

# The rule's sample is read at least this often, also without peers, so that NaN and infinity are detected.
FINITE_CHECK_EVERY_S = 2.0
SAMPLE_EVERY_STEPS = 4  # with peers. In a member's first steps, the weights change fast, and it is read after each.


class DeviceSync(LoopSteps):
    """Advances a streamed model's pipeline between optimizer steps.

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

    load_thread = WorkerThread.LOOP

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
        self._store = DeviceStore(device, seed, self._job_posted.set)
        self.pipeline = self._store.pipeline
        self.exchange_cpu.network_factor = STREAMED_NETWORK_CPU_FACTOR
        self.replica = Replica(self._store, seed, policy_within_memory(policy, device.blocks * BLOCK))
        self.replica.policy.look_ahead = LookAhead(self._store.blocks, StreamedSteps(self._store))
        self.whole = StreamedModel(model, device, lambda: self.steps + self.replica.counts.exchanges, clock)
        self._rule_applied_at_step = self._sampled_at_step = steps
        self._sampled_at_s = -math.inf

    @property
    def is_finite(self) -> bool:
        return not self._store.has_invalid_blocks

    def on_step(self) -> None:
        self.wait_while_paused(math.inf)
        self.count()
        if not self.pairs.is_halfway:
            self.do_jobs()
        self.hold_step_if_due()
        if self.period_ended_at == self.steps:  # last, because the thread that this wakes would compete with ours
            self.report_due.set()

    def count(self) -> None:
        """Count a step. A period ends once in `self.every` steps, or after any slow step."""
        super().count()
        self.pipeline.steps += 1
        if self.steps >= self.period_ended_at + self.every or self.has_long_steps:
            self.period_ended_at = self.steps
            gap_max = min(SAMPLE_EVERY_STEPS, 1 + self.replica.policy.steps // SAMPLE_EVERY_STEPS**2)
            is_needed = self.are_values_wanted and self.steps >= self._sampled_at_step + gap_max
            if is_needed or self.clock() > self._sampled_at_s + FINITE_CHECK_EVERY_S:
                self._sampled_at_step, self._sampled_at_s = self.steps, self.clock()
                self._store.request_sample()

    def sync_now(self) -> None:
        # Look the tensors up again: after this call, the caller may read them to compute the mean of several models.
        self._device.check()
        self.pairs.discard_pair()
        self.do_jobs()
        self.report_due.set()

    def load(self, fragments: Fragments) -> None:
        self.pipeline.accepts_changes = False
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
        self.pipeline.discard()

    def after_download(self) -> None:
        self.pipeline.advance(blocking=True)  # a sample of the old model may still be on its way
        self._store.read_sample()

    @property
    def _has_work(self) -> bool:
        return super()._has_work or self.pipeline.has_work

    def _before_jobs(self) -> None:
        self._device.check()

    def _after_jobs(self, may_touch_tensors: Callable[[], bool]) -> None:
        if self.pipeline.is_idle or not may_touch_tensors():
            return
        self._device.wait()
        started_at = self.clock() - self._device.compile_s
        self._device.check()
        with ctrl_c_deferred():
            self.pipeline.advance()
        self.exchange_cpu.loop_s += self.clock() - self._device.compile_s - started_at
