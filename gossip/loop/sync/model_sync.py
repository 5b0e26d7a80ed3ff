"""Keeps a user's model in sync with its flat CPU copy `x`, the mirror (mirror.py), which is averaged with peers.

Syncs run on the training loop's thread, and never wait for the network. They have a budget, which is a fraction of the
loop's time. One sync is required in each period, the number of steps between two exchanges. Where syncs are cheap,
extra ones bring peers' updates to the model sooner.

The update rule is applied to `x`. The trainer's thread is the background thread that reports the loop's steps.
"""

import math
import threading
from collections.abc import Callable
from contextlib import suppress

import numpy as np

from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.segments import SEGMENT, TRAINED
from gossip.loop.model import limits
from gossip.loop.model.mirror import Mirror
from gossip.loop.model.user_model import UserModel
from gossip.loop.sync.steps import LoopSteps
from gossip.loop.sync.whole_model import CopiedModel
from gossip.node.trainer import WorkerThread
from gossip.rule import Rule
from gossip.rule.look_ahead import LookAhead
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.frozen import Frozen
from gossip.swarm.mixing.own_steps import CopiedSteps
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.exchanging.pacing import REPORT_S
from gossip.swarm.transfer.transfer import Fragments, assemble_into

EXTRA_SYNC_SHARE = 0.05  # an extra sync may take this fraction of the time since the last sync
# A sync may delay a step by this fraction of the step's duration, plus the time to copy one bucket (about 1 MB).
STEP_DELAY_SHARE_MAX = 0.25
# At most this multiple of the usual sync time is deducted from the budget. With PyTorch loaded, a garbage collection
# during a sync may take half a second. Deducting all of that would suspend exchanges for many seconds.
OUTLIER_RATIO = 5.0
SECOND_MOMENTS_EVERY = 6  # Adam's second moments change slowly, so only every sixth sync includes them
# Without a peer, a sync is due after so long, or once the copy lacks this share of the steps. A newcomer may download
# the copy while the loop makes no step, as during an evaluation.
SYNC_WITHOUT_PEERS_EVERY_S, UNSYNCED_SHARE_MAX = 0.5, 0.02
LAST_SYNC_TIMEOUT_S = 5.0  # how long the final averaging waits for the current step and one complete sync


class ModelSync(LoopSteps):
    """Syncs a small or medium model through an `ArrayStore`. `lock` also guards the mirrors."""

    whole: CopiedModel
    load_thread = WorkerThread.TRAINER

    def __init__(
        self, model: UserModel, seed: int, steps: int, policy: PolicyConfig, clock: Callable[[], float]
    ) -> None:
        super().__init__(steps, clock)
        dim = model.tensors.size
        size = -(-dim // BLOCK) * BLOCK
        self.mirror = Mirror(model.tensors, size)
        self._momentum_mirror = None if model.momentum is None else Mirror(model.momentum, size)
        self.second_moment_mirror = None if model.second_moments is None else Mirror(model.second_moments, size)
        self._mirrors = [
            mirror for mirror in (self.mirror, self._momentum_mirror, self.second_moment_mirror) if mirror is not None
        ]
        self.store = ArrayStore(
            self.mirror.copy,
            ExternalOptimizerState(
                *(
                    None if mirror is None else mirror.copy
                    for mirror in (self._momentum_mirror, self.second_moment_mirror)
                )
            ),
            Frozen(np.array([(0, dim, TRAINED)], SEGMENT), dim),
            running_variances=model.running_variances,
            tensors=model.shapes,
            buffers=model.shared_buffers,
        )
        self.replica = Replica(self.store, seed, policy)
        if size <= limits.STREAMED_ABOVE:  # the check of a larger copy's memory does not allow for that
            self.replica.policy.look_ahead = LookAhead(self.store.blocks, CopiedSteps(self.store))
        self.whole = CopiedModel(model, self.mirror, self.lock, lambda: self._must_overwrite)
        self._tensors = model.tensors
        self._has_batch_norm = bool(model.running_variances)
        # A small model is synced in a single pass, which also applies the update rule. For a larger model, the
        # trainer's thread applies the rule, and the rule's changes reach the model with the next sync.
        self.is_small = size <= limits.SMALL_MAX
        self._rule_may_change_model = type(policy.rule).step is not Rule.step
        self._must_overwrite = False  # whether x came from other members, and has to replace the model
        self._is_downloaded = False  # x is the model that this member downloaded on joining, not the final mean
        self._synced_at_s = clock()
        self._sync_start_step = steps
        self._rule_applied_at_step = steps  # the step up to which the update rule has been applied
        self._completed_sync_start_step = self._completed_sync_end_step = steps
        # Mirrors left in the current sync; the model goes last, so it is the least stale.
        self._pending_mirrors: list[Mirror] = []
        self._exchange_count_at_last_sync = 0
        self._credit_s = 0.0  # unspent time budget
        self._cost_s = 0.0  # moving average of the time spent syncing after a step
        self._current_sync_s = 0.0  # time spent on the current sync so far
        self._last_sync = threading.Condition(self.lock)  # see `stop_steps`
        self._last_sync_requested = self._has_left = False

    @property
    def is_finite(self) -> bool:
        return self.mirror.is_finite

    def on_step(self) -> None:
        self.after_last_step()
        self.wait_while_paused(math.inf)
        self.do_jobs()
        self.count()
        if self._is_sync_due():
            self._tensors.wait()  # the loop's own work is not charged to the sync
            if self.lock.acquire(blocking=False):
                try:
                    if self.may_step.is_set():  # else the final averaging has begun, and x must stay as it is
                        self._sync_within_budget()
                finally:
                    self.lock.release()
        self.hold_step_if_due()
        if self.has_long_steps:
            self.report_due.set()

    def count(self) -> None:
        previous_step_at = self._stepped_at_s
        super().count()
        self._credit_s = min(
            self._credit_s + self.budget * (self._stepped_at_s - previous_step_at), STEP_DELAY_SHARE_MAX * self.step_s
        )

    def sync_now(self) -> None:
        self.do_jobs()
        with self.lock:
            self._sync_all()

    def load(self, fragments: Fragments) -> None:
        with self.lock:
            assemble_into(fragments, self.store.x)
            self._must_overwrite = True
            self._is_downloaded = False
            self._sync_all()

    def after_last_step(self) -> None:
        """Do the last sync, if `stop_steps` is waiting for it."""
        if self._last_sync_requested:
            with self.lock:
                if self._last_sync_requested:
                    self._sync_all()
                    self.may_step.clear()

    def on_download(self) -> None:
        self._must_overwrite = self._is_downloaded = True

    def leave(self, is_consistent: bool) -> None:
        with self.lock:
            self._has_left = True
            self._last_sync.notify()
            if is_consistent and self.may_step.is_set():
                with suppress(SpecError):  # the tensors were replaced: the next sync raises it again
                    self._sync_all(with_rule=False)

    def stop_steps(self) -> None:
        """Block the user's next step. Called on the trainer's thread with the lock, which is released for a last sync.

        The averaging at the end of the run starts from x, so x must be a consistent snapshot. An ordinary sync is
        spread over many steps, and leaves some parts of x older than others. The average of such mixed snapshots can be
        far less accurate than the mean of the members' models.
        """
        if self.steps > self._completed_sync_start_step and self.may_step.is_set() and not self._has_left:
            self._last_sync_requested = True
            self._last_sync.wait(min(LAST_SYNC_TIMEOUT_S, REPORT_S + 2 * self.step_s))
            self._last_sync_requested = False
        self.may_step.clear()

    def apply_rule(self) -> None:
        if not self.is_small:
            with self.lock:
                self._apply_rule()

    def _apply_rule(self) -> None:
        """Apply the update rule for the steps that x now contains. The caller holds the lock."""
        steps = self._completed_sync_end_step - self._rule_applied_at_step
        self._rule_applied_at_step = self._completed_sync_end_step
        if steps and self.may_step.is_set():
            self.replica.policy.on_steps(self.store.x, steps, self.progress_at(self.steps))

    def _is_sync_due(self) -> bool:
        if self._must_overwrite:
            return True
        if self.pairs.is_halfway:
            return False
        is_recent = self._stepped_at_s < self._synced_at_s + SYNC_WITHOUT_PEERS_EVERY_S
        is_current = self._completed_sync_start_step >= (1 - UNSYNCED_SHARE_MAX) * self.steps
        if is_recent and is_current and not self.are_values_wanted:
            return False
        if self._pending_mirrors or self.steps >= self.period_ended_at + self.every:
            return self._credit_s > 0.0
        has_updates = self.replica.counts.exchanges > self._exchange_count_at_last_sync
        is_cheap = self.sync_s <= EXTRA_SYNC_SHARE * (self._stepped_at_s - self._synced_at_s + self.sync_s)
        # An extra sync needs enough credit for its whole cost, so that it does not delay the next required sync.
        return has_updates and is_cheap and self._credit_s > self._cost_s

    def _sync_within_budget(self) -> None:
        if self._must_overwrite:
            self._sync_all()
            return
        started_at = self.clock()
        deadline = math.inf if self.is_small else started_at + self._credit_s
        if not self._pending_mirrors:
            self._sync_start_step = self.steps
            with_second_moments = self.syncs % SECOND_MOMENTS_EVERY == 0
            self._pending_mirrors = [
                mirror for mirror in self._mirrors if mirror is not self.second_moment_mirror or with_second_moments
            ]
        while self._pending_mirrors and self._pending_mirrors[-1].sync_buckets(lambda: self.clock() < deadline):
            self._pending_mirrors.pop()
        if not self._pending_mirrors:
            self._on_synced(ends_period=self.steps >= self.period_ended_at + self.every)
        took_s = min(self.clock() - started_at, OUTLIER_RATIO * self._cost_s or math.inf)
        self._cost_s += (took_s - self._cost_s) * (0.1 if self._cost_s else 1.0)
        self._credit_s -= took_s
        self.syncing_s += took_s
        self._current_sync_s += took_s
        if not self._pending_mirrors:
            self.sync_s += (self._current_sync_s - self.sync_s) * (0.1 if self.sync_s else 1.0)
            self._current_sync_s = 0.0

    def _sync_all(self, with_rule: bool = True) -> None:
        self.pairs.discard_pair()
        if self._must_overwrite:
            if self._is_downloaded and self.is_small and self._has_batch_norm:
                self.whole.restore_local_statistics(self.store.x, self.mirror.read())
            self.store.variances.clip(self.store.x)
            for mirror in filter(None, (self.mirror, self._momentum_mirror)):  # a download has no second moments
                mirror.overwrite()
            self._must_overwrite = self._is_downloaded = False
            return
        for mirror in self._mirrors:
            mirror.sync()
        self._sync_start_step = self.steps
        self._pending_mirrors = []
        self._last_sync_requested = False
        self._last_sync.notify()
        self._on_synced(ends_period=True, with_rule=with_rule)

    def _on_synced(self, ends_period: bool, with_rule: bool = True) -> None:
        self.syncs += 1
        self._exchange_count_at_last_sync = self.replica.counts.exchanges
        self._completed_sync_start_step = self._sync_start_step
        self._completed_sync_end_step = self.steps
        self._synced_at_s = self.clock()
        if self.is_small and with_rule:
            self._apply_rule()
            # Write the rule's change to the model immediately. Skip the write if this sync spanned several steps,
            # because it would block on a GPU.
            if self._rule_may_change_model and self._sync_start_step == self.steps and self.mirror.has_changes():
                self.mirror.sync()
        if ends_period:
            self.period_ended_at = self.steps
        if ends_period or not self.is_small:
            self.report_due.set()
