"""The user's thread: counts its steps, and waits while the run is paused. A subclass brings updates to its model."""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable

from gossip.protocol.exchanging.pacing import LONG_STEP_S, REPORT_S

PAUSE_POLL_S = 0.2  # how often a waiting loop checks whether the run is over
SYNC_SHARE, SYNC_SHARE_MAX = 0.02, 0.15  # of the loop's time, at a heterogeneity of 0 and of 1
STALL_MAX = 0.25  # of an ordinary step: a sync delays no step by more than that, and one piece


class LoopSteps(ABC):
    """Methods are for the user's thread, unless they say otherwise. `lock` guards the replica."""

    def __init__(self, steps: int, clock: Callable[[], float]) -> None:
        self.lock = threading.Lock()

        # The node's threads set these.
        self.may_step = threading.Event()  # clear while the run is paused, or the swarm's model is being loaded
        self.is_over: Callable[[], bool] = lambda: False
        self.is_alone = True
        self.scales_rate = False  # the swarm's learning rate grows with its members
        self.has_state: Callable[[], bool] = self.may_step.is_set  # the node's download is complete and trusted
        self.period = 1  # steps between two reports, as the node's pace asks
        self.progress_at: Callable[[int], float] = lambda steps: 0.0  # of the run, estimated
        self.report_at = math.inf  # steps at which to report at once, because the end of the run is near

        # The node's threads read these.
        self.news = threading.Event()  # wakes the trainer's thread
        self.steps = self.period_ended_at = steps  # made so far; at the sync that ended the last period
        self.step_s = self.longest_gap_s = 0.0  # from one step to the next: a moving average, and the maximum

        self.clock, self._stepped_at_s = clock, clock()

    @property
    def every(self) -> int:
        """Steps in a period. The node's pace does not know yet how long the first steps take."""
        return min(self.period, max(1, math.ceil(REPORT_S / self.step_s))) if self.step_s else self.period

    @property
    def has_long_steps(self) -> bool:
        """Whether each single step is reported."""
        return self.step_s >= LONG_STEP_S

    @property
    def budget(self) -> float:
        """The share of the loop's time that syncs may take."""
        return SYNC_SHARE_MAX

    @abstractmethod
    def on_step(self) -> None:
        """The optimizer has made a step. Waits while the run is paused; else it takes a small share of a step."""

    @abstractmethod
    def sync_now(self) -> None:
        """Give the model all that has arrived, whatever the budget."""

    def sync_if_awaited(self) -> None:  # noqa: B027
        """Make the sync that `stop_steps` waits for, if it does."""

    def leave(self, is_sound: bool) -> None:  # noqa: B027
        """The user makes no more steps. is_sound: the model is as the last one left it, and others may have it."""

    def stop_steps(self) -> None:
        """Make the user's next step wait. For the trainer's thread, with the lock."""
        self.may_step.clear()

    def count(self) -> None:
        """Count a step, without a sync."""
        now = self.clock()
        gap, self._stepped_at_s = now - self._stepped_at_s, now
        self.steps += 1
        self.longest_gap_s = max(self.longest_gap_s, gap)
        self.step_s += (gap - self.step_s) * (0.1 if self.step_s else 1.0)
        if self.steps >= self.report_at:
            self.news.set()

    def wait_while_paused(self, patience_s: float) -> bool:
        """False where the run is over, or paused for longer."""
        deadline = self.clock() + patience_s
        while not self.may_step.is_set() and not self.is_over() and (left_s := deadline - self.clock()) > 0:
            self.may_step.wait(min(left_s, PAUSE_POLL_S))
            self._stepped_at_s = self.clock()
        return self.may_step.is_set()
