"""Runs on the user's thread: counts steps, waits while the run is paused, and does jobs that touch the tensors.

No other thread touches the user's tensors through their library: a GPU's driver may not allow that, and the current
device and autocast belong to one thread. A subclass brings the exchanges' updates to the tensors: through a copy of the
model (model_sync.py), or through copies of some blocks (device_sync.py).

A sync applies the exchanges' updates to the tensors. The trainer's thread, one of the node's background threads,
reports the loop's steps to the node once per period of several steps. The replica carries out the local model's
exchanges, and the store holds the replica's parameters.
"""

import math
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import cached_property

from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.loop.sync.whole_model import WholeModel
from gossip.node.trainer import ExchangeCpu, WorkerThread
from gossip.platforms.signals import ctrl_c_deferred
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.exchanging.controller import LONG_STEP_S, time_budget
from gossip.swarm.protocol.exchanging.pacing import REPORT_S
from gossip.swarm.transfer.transfer import Fragments

PAUSE_POLL_S = 0.2  # how often a waiting loop checks whether the run is over

Job = Callable[[], object]


class LoopSteps(ABC):
    """Base class for the work between two optimizer steps.

    Methods run on the user's thread, unless they say otherwise. `lock` guards the replica.
    """

    replica: Replica
    whole: WholeModel  # reads and writes the whole model, for example when a peer downloads it
    load_thread: WorkerThread  # the thread that loads a downloaded model into the store

    def __init__(self, steps: int, clock: Callable[[], float]) -> None:
        self.lock = threading.RLock()

        # The node's threads set these.
        self.may_step = threading.Event()  # clear while the run is paused, or the swarm's model is being loaded
        self.is_over: Callable[[], bool] = lambda: False
        self.is_alone = True
        self.scales_rate = False  # whether the learning rate grows with the number of members
        self.period = 1  # steps between two reports to the node
        self.progress_at: Callable[[int], float] = lambda steps: 0.0  # estimates the run's progress at a local step
        self.report_at = math.inf  # the step count that triggers an immediate report, near the end of the run

        # The node's threads read these.
        self.report_due = threading.Event()  # wakes the trainer's thread
        self.steps = steps
        self.work = 0.0  # what this process's steps are worth, in steps of the recipe
        self.period_ended_at = steps  # the step at which the last period ended
        self.step_s = self.longest_gap_s = 0.0  # moving average and maximum of the time between steps
        self.syncs = 0  # completed syncs with a copy of the model
        self.sync_s = 0.0  # moving average of the loop's time for one whole sync
        self.syncing_s = 0.0  # its time for all syncs between steps
        self.exchange_cpu = ExchangeCpu(is_store_thread_training=False)

        self.clock = clock
        self._stepped_at_s = clock()
        self._jobs: deque[Job] = deque()  # bounded, because the protocol limits its outstanding requests
        self._job_posted = threading.Event()

    @property
    @abstractmethod
    def is_finite(self) -> bool:
        """Whether all values read from the model so far were finite."""

    @cached_property
    def pairs(self) -> GradientPairs:
        return GradientPairs(self.replica.policy.rate.signal)

    def hold_step_if_due(self) -> None:
        """Begin a pair of gradients with the coming step, if one is due."""
        if self.replica.policy.rate.needs_signal:
            self.pairs.begin_if_due()

    @property
    def every(self) -> int:
        """The number of steps between two reports: `period`, limited to about REPORT_S seconds of steps.

        The limit is needed because the node chooses the first period before it knows how long a step takes.
        """
        return min(self.period, max(1, math.ceil(REPORT_S / self.step_s))) if self.step_s else self.period

    @property
    def are_values_wanted(self) -> bool:
        """Whether peers or measurements need the current weights. Otherwise they are read only now and then."""
        return not self.is_alone or self.replica.policy.rate.is_probing

    @property
    def has_long_steps(self) -> bool:
        """Whether steps are so slow that each one is reported to the node."""
        return self.step_s >= LONG_STEP_S

    @property
    def budget(self) -> float:
        """The share of the loop's time that syncs may take."""
        return time_budget(self.replica.policy.controls.heterogeneity, self.scales_rate, self.replica.store.is_streamed)

    @abstractmethod
    def on_step(self) -> None:
        """Count an optimizer step, and sync within the time budget. Blocks while the run is paused."""

    @abstractmethod
    def sync_now(self) -> None:
        """Apply all pending updates, regardless of the budget."""

    @abstractmethod
    def load(self, fragments: Fragments) -> None:
        """Replace the model by the final mean."""

    @abstractmethod
    def after_last_step(self) -> None:
        """Do the syncs or jobs that the final averaging needs. Called for each optimizer step after the run's end."""

    @abstractmethod
    def apply_rule(self) -> None:
        """Apply the update rule on the trainer's thread, unless the user's thread does so."""

    def on_download(self) -> None:  # noqa: B027
        """Prepare for the store to receive the swarm's model. Called on `load_thread`, with the lock."""

    def after_download(self) -> None:  # noqa: B027
        """Like `on_download`, once the store has that model."""

    def leave(self, is_consistent: bool) -> None:  # noqa: B027
        """Record that the loop has ended. `is_consistent` means that no step was interrupted, so a sync is safe."""

    def stop_steps(self) -> None:
        """Block the user's next step. Called on the trainer's thread, with the lock."""
        self.may_step.clear()

    def allow_steps(self) -> None:
        """Unblock the user's thread. Called on the trainer's thread."""
        self.may_step.set()
        self.post(lambda: None)  # an empty job wakes the user's thread if it is waiting for jobs

    def count(self) -> None:
        """Count a step, without a sync."""
        now = self.clock()
        gap = now - self._stepped_at_s
        self._stepped_at_s = now
        self.work += self.replica.policy.rate.worth(self.pairs.efficiency)
        self.steps += 1
        self.pairs.end_step()
        self.longest_gap_s = max(self.longest_gap_s, gap)
        self.step_s += (gap - self.step_s) * (0.1 if self.step_s else 1.0)
        if self.steps >= self.report_at:
            self.report_due.set()

    def wait_while_paused(self, timeout_s: float) -> bool:
        """Do jobs until steps are allowed. Return False if the run ends or the timeout expires first."""
        deadline = self.clock() + timeout_s
        while not self.may_step.is_set() and not self.is_over() and (left_s := deadline - self.clock()) > 0:
            self.do_jobs(min(left_s, PAUSE_POLL_S))
            self._stepped_at_s = self.clock()
        return self.may_step.is_set()

    # -- Jobs ----------------------------------------------------------------------------------------

    def post(self, job: Job) -> None:
        """Have the user's thread call `job` between two steps, with the lock. Any thread may post.

        A first Ctrl-C is deferred until the job has ended. A second Ctrl-C interrupts the job, which is run again
        later.
        """
        self._jobs.append(job)
        self._job_posted.set()

    def do_jobs(self, timeout_s: float = 0.0, may_run_jobs: Callable[[], bool] = lambda: True) -> None:
        """Do the jobs that are waiting, in order.

        Args:
            timeout_s: How long to wait for a job to arrive.
            may_run_jobs: Called before the first job runs. The jobs stay queued if it returns False, or raises.
        """
        self.whole.refresh_download_snapshot()
        if self.whole.is_set_aside:  # the tensors temporarily hold another model, which jobs must not access
            self.may_step.wait(timeout_s)
            return
        if timeout_s:
            self._job_posted.clear()
            if not self._has_work:
                self._job_posted.wait(timeout_s)
        if (job_count := len(self._jobs)) and may_run_jobs():
            with self.lock:
                self._before_jobs()
                for _ in range(job_count):
                    self._do_next_job()
        self._after_jobs(may_run_jobs)

    @property
    def _has_work(self) -> bool:
        return bool(self._jobs)

    def _do_next_job(self) -> None:
        """Run one job, and requeue it if interrupted.

        A job must not be lost, because the node waits for its result, and the user may resume training after Ctrl-C.
        """
        with ctrl_c_deferred():
            job = self._jobs.popleft()
            try:
                job()
            except KeyboardInterrupt:
                self._jobs.appendleft(job)
                raise

    def _before_jobs(self) -> None:  # noqa: B027
        """Hook for subclasses: prepare the tensors for the jobs that are about to access them."""

    def _after_jobs(self, may_touch_tensors: Callable[[], bool]) -> None:  # noqa: B027
        """Hook for subclasses: do the work that needs no lock."""
