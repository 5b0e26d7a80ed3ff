"""Postpones evaluations on held-out samples, so that they take at most a tenth of a node's time.

progress.py schedules evaluations at fixed fractions of the run. On a slow machine, or in a short run, running all of
them would leave little time for training. The first evaluation is never postponed, because it is needed to measure how
long an evaluation takes. Simulated evaluations report a duration of 0, so they are never postponed either.
"""

EVALUATION_TIME_SHARE_MAX = 0.1  # the limit, as a fraction of the time since this node's first steps


class EvaluationBudget:
    """Limits the time spent on evaluations. Several postponed evaluations are merged into a single evaluation."""

    def __init__(self) -> None:
        self._started_at: float | None = None
        self._is_due = False
        self._pending = 0  # evaluations that have started and not finished
        self._spent_s = 0.0
        self._last_duration_s: float | None = None

    def try_start_evaluation(self, is_due: bool, now: float) -> bool:
        """Return whether to start an evaluation now. Call it after each report of the trainer.

        Args:
            is_due: Whether the run's progress has made another evaluation due since the last call.
            now: The current time in seconds.
        """
        if self._started_at is None:
            self._started_at = now
        self._is_due |= is_due
        if not self._is_due or not self._can_afford(EVALUATION_TIME_SHARE_MAX * (now - self._started_at)):
            return False
        self._is_due = False
        self._pending += 1
        return True

    def on_evaluated(self, seconds: float) -> None:
        self._pending = max(0, self._pending - 1)  # the final evaluation bypasses the budget
        self._spent_s += seconds
        self._last_duration_s = seconds

    def _can_afford(self, budget_s: float) -> bool:
        if self._last_duration_s is None:
            return not self._pending
        return self._spent_s + (self._pending + 1) * self._last_duration_s <= budget_s
