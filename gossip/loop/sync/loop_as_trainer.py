"""Presents a user's loop to the node as a trainer (node/trainer.py), whatever the size of its model.

The user's thread makes the steps, as steps.py describes. The trainer's thread reports them to the node.
"""

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from gossip.loop.model.user_model import UserModel
from gossip.loop.sync.device_sync import DeviceSync
from gossip.loop.sync.jumps import JumpDetector
from gossip.loop.sync.means import MeanCounts, NodeHandle, Waits, final_outcome, holding_current_mean, leave
from gossip.loop.sync.model_sync import ModelSync
from gossip.loop.sync.steps import LoopSteps
from gossip.node.evaluation import Evaluation
from gossip.node.trainer import TrainerState, WorkerThread, steps_done
from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.protocol.exchanging.pacing import REPORT_S
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.transfer.differences import Differences, starting_weights
from gossip.swarm.transfer.files import Read
from gossip.swarm.transfer.mean import Mean, Means
from gossip.swarm.transfer.transfer import Fragments, ModelTransfer

STEP_TIME_WINDOW = 3  # the step duration is the median over this many reports


class LoopAsTrainer:
    """Adapts a user's model to the node's trainer interface. Create it on the user's thread.

    The node has no shared validation data on which to test a peer's update. It therefore detects faulty peers by the
    distance between their parameters and the local parameters.

    Args:
        model: The user's model. Its size selects the parameter store and the encoding of downloads; see limits.py.
        seed: 0 to 2**63 - 1, for random rounding.
        steps: The steps that this member made before a restart.
        policy: The settings of the averaging algorithm, and of the checks on peers' updates.
        clock: Monotonic seconds.
    """

    loss_thread = WorkerThread.LOOP

    def __init__(
        self,
        model: UserModel,
        seed: int,
        steps: int = 0,
        policy: PolicyConfig = DEFAULT_POLICY,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.sync: LoopSteps = (
            ModelSync(model, seed, steps, policy, clock)
            if model.device is None
            else DeviceSync(model, model.device, seed, steps, policy, clock)
        )
        self.model = model
        self.replica = self.sync.replica
        self.policy = self.sync.replica.policy
        self.transfer = ModelTransfer(self.replica)
        whole = self.sync.whole
        read_final = whole.read_for_peer if model.is_streamed else whole.read
        self.means = Means(self.replica, read_final, whole.read_for_peer, model.storage_format.trained_blocks)
        self._final_mean: Mean | None = None  # once the node has accepted it
        self.downloads = 0  # how often the swarm's model has replaced this one
        self.holds_final_model = False  # until the loop makes another step
        self._held_still: ExitStack | None = None  # keeps a streamed model readable from the end of the run on
        self.lock = self.sync.lock
        self.load_thread = self.sync.load_thread
        self.exchange_cpu = self.sync.exchange_cpu
        # The interface's callback for work between steps. It is never called, because the user's thread makes the
        # steps.
        self.serve_exchanges: Callable[[], None] = lambda: None
        self.loss = 0.0  # as last logged by the user
        self.accuracy = -1.0  # negative until it is logged
        self.data_size = ev.UNKNOWN_SIZE
        self.loop_batch = 0  # the samples in one step; 0 if unknown
        # The node sets the next two attributes on every trainer, but a user's loop uses neither: see owner_rate.py.
        self.batch = 1
        self.learning_rate = 0.0
        self._reported_steps = self._reported_period_end = steps
        self._clock = clock
        self._reported_at_s = clock()
        self._step_times_s: deque[float] = deque(maxlen=STEP_TIME_WINDOW)
        self._jumps = JumpDetector()

    # -- Whole models, on the user's thread ------------------------------------------------------------

    def open(self, folder: Path) -> None:
        """Store the starting weights in the run folder, if downloads need them.

        Raises SpecError if the disk is full.
        """
        model = self.model
        whole_model = self.sync.whole
        if model.sends_differences:
            start = starting_weights(model.storage_format, whole_model.read, folder, model.frozen.layout)
            self.transfer.differences = Differences(start, whole_model.read_for_peer, is_coarse=model.is_streamed)
            whole_model.open(start)
            self.means.folder = start.path.parent

    def load(self, read: Read) -> None:
        """Replace the weights by saved ones, before the node starts or while the run is paused."""
        load = self.sync.whole.write if self.model.is_streamed else self.sync.load  # which also sets the copy
        load((blocks, read(blocks)) for blocks in self.model.storage_format.fragments())

    @property
    def settings(self) -> dict[str, Any]:
        """The fields of the node's NodeSettings that depend on the model's size, valid after `open`."""
        return {"start_digests": self.transfer.digests, "is_streamed": self.model.is_streamed}

    def compare_donors(self, donors: tuple[bytes, ...]) -> ev.DonorsCompared:
        """Compare the donors' models, by the user's loss if there is one. The local model is restored afterwards."""
        whole_model = self.sync.whole
        loss = self.model.loss
        if loss is None:
            return self.transfer.compare_donors(donors, None, whole_model.read)

        def evaluate_loss(model: Fragments) -> float:
            whole_model.write(model)
            value = float(loss())
            return value if math.isfinite(value) else math.inf

        with whole_model.set_aside() as read_local:
            return self.transfer.compare_donors(donors, evaluate_loss, read_local)

    def accept_download(self) -> None:
        """Load the downloaded model, on `load_thread`. A copied model receives it at its next sync."""
        self.downloads += 1
        self.sync.on_download()
        self.transfer.accept(self.sync.whole.read if self.model.is_streamed else None)
        self.sync.after_download()

    def holding_mean(self, node: NodeHandle, within_s: float) -> AbstractContextManager[MeanCounts]:
        """See `LoopMember.mean`."""
        return holding_current_mean(self.means, self.sync, node, within_s)

    def load_mean(self, mean: Mean) -> bytes:
        """Keep the final mean for the user's thread, and return its digest; b"" if it is rejected."""
        if not mean.is_plausible and self.policy.config.trust.enabled:
            return b""
        self._final_mean = mean
        return mean.digest

    def load_final_model(self, node: NodeHandle) -> Waits[Outcome | None]:
        """Wait for the final mean after the end of the run, and load it. This discards any later steps."""
        sync = self.sync
        if self.holds_final_model:  # what the user has loaded since then stays
            return node.outcome
        if self.model.is_streamed and self._held_still is None:
            sync.sync_now()
            self._held_still = ExitStack()
            self._held_still.enter_context(sync.whole.serving_fixed_values())
        outcome = yield from final_outcome(sync, node)
        if self._final_mean is None:
            sync.sync_now()
        else:
            sync.load(self._final_mean.fragments())
        self.holds_final_model = True
        return outcome

    def finish(self, node: NodeHandle) -> Waits[Outcome | None]:
        """Load the final model, and let the node leave."""
        outcome = yield from self.load_final_model(node)
        yield from leave(node)
        if self.transfer.differences is not None:
            self.transfer.differences.start.path.unlink(missing_ok=True)
        return outcome

    def close(self) -> None:
        """Delete the data kept for downloads, after the node has ended."""
        if self._held_still is not None:
            self._held_still.close()
        self.means.close()
        self.sync.whole.close()
        self.transfer.drop()

    # -- Steps and reports -----------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        return self.sync.steps

    samples = steps  # the run's length is measured in steps, so each step counts as one sample

    @property
    def work(self) -> float:
        return self.sync.work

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
        """Return the next step's learning rate factor and batch renormalisation strength. A held step has 0."""
        return self.policy.rate_factor() * self.sync.pairs.factor, self.policy.controls.renormalisation

    def begin(self, ramp_steps: int) -> None:
        """Allow the user's loop to step. `ramp_steps` is ignored, because the loop has its own schedule."""
        self.policy.on_new_state()
        self._jumps = JumpDetector()
        self.sync.allow_steps()

    def advance(self) -> ev.StepsDone | None:
        """Wait for the user's next steps, or for `wake`."""
        self.sync.report_due.wait(REPORT_S)
        self.sync.report_due.clear()
        return self.poll()

    def poll(self) -> ev.StepsDone | None:
        """Return a report of the steps if a period has ended or the swarm's progress needs one, and otherwise None."""
        sync = self.sync
        sync.apply_rule()
        is_due = sync.has_long_steps or sync.steps >= sync.report_at or self._clock() > self._reported_at_s + REPORT_S
        if sync.period_ended_at == self._reported_period_end and not (is_due and sync.steps > self._reported_steps):
            return None
        self._reported_period_end = sync.period_ended_at
        return self._report()

    def pause(self) -> ev.StepsDone:
        self.sync.stop_steps()
        self.policy.on_pause()
        return self._report()

    def wake(self) -> None:
        self.sync.report_due.set()

    def _report(self) -> ev.StepsDone:
        """Report the steps so far. Their duration is wall time, because the loop's CPU time is unknown.

        A loop also spends time waiting, evaluating and saving. Using a median keeps these interruptions from counting
        as slow steps. The median is over reports and not over single steps, because a GPU runs asynchronously: most
        steps return immediately, and an occasional step waits for all the queued work.
        """
        now = self._clock()
        steps = self.steps
        self._step_times_s.append((now - self._reported_at_s) / max(1, steps - self._reported_steps))
        step_s = statistics.median_low(self._step_times_s)
        self._reported_steps = steps
        self._reported_at_s = now
        self.sync.report_at = math.inf
        report = steps_done(self, self.loss, step_s, step_s, self.sync.sync_s)  # wall time serves as CPU time too
        has_jumped = self.policy.judges_by_distance and self._jumps.has_jumped(self.replica.store.rule_values)
        return replace(report, has_jumped=has_jumped, loop_batch=self.loop_batch)

    def set_progress(self, progress: float, per_step: float) -> None:
        """Update the progress estimate, and schedule a report halfway to the run's end.

        The node notices the end of the run only when steps are reported. Halving the remaining distance makes reports
        more frequent near the end, and each report improves the estimate.
        """
        reported_steps = self._reported_steps
        self.sync.progress_at = lambda steps: progress + per_step * (steps - reported_steps)
        self.sync.report_at = reported_steps + (1.0 - progress) / per_step / 2 if per_step > 0 else math.inf

    def add_shared_samples(self, parcel: bytes) -> None:
        """Ignore training samples that a peer has shared, because the user's loop loads its own data."""

    def state(self, into: TrainerState | None = None) -> TrainerState:
        """Return only the step count, because the user saves the model."""
        return TrainerState({}, {"steps": self.steps})

    def state_in_place(self) -> TrainerState:
        return self.state()

    def collect_audit_evidence(self, number: int) -> str:
        """Refuse a peer's request to verify this member's steps (an audit), and return the reason code.

        The steps cannot be replayed, because the node knows neither the loop's data nor its training code.
        """
        return "OWN_LOOP"

    def summarise(self) -> bytes:
        """Return nothing: a user's model is not calibrated."""
        return b""

    def evaluate(self, *, full: bool) -> Evaluation:
        """Return the metrics that the user has last logged, without predictions."""
        return Evaluation(self.loss, self.accuracy, np.zeros(0, np.uint16))
