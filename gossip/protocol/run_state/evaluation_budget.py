"""Postpones evaluations on held-out samples, so that they take at most a tenth of a node's time.

The run's progress says when one is due (progress.py). On a slow machine, or in a short run, following that alone would
leave little time for steps. The first evaluation is always made: nothing else tells how long one takes. Simulated
evaluations report no duration, so they are never postponed.
"""

from __future__ import annotations

SHARE_MAX = 0.1  # of the time since this node's first steps


class EvaluationBudget:
    """Evaluations that become due while one is postponed are merged with it."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._is_due = False
        self._open = 0  # begun, and not answered yet
        self._spent_s = 0.0
        self._last_s: float | None = None

    def begins_one(self, is_due: bool, now: float) -> bool:
        """Whether to evaluate now; to be asked after each report of steps. is_due: whether another has become due."""
        if self._since is None:
            self._since = now
        self._is_due |= is_due
        if not self._is_due or not self._can_afford(SHARE_MAX * (now - self._since)):
            return False
        self._is_due = False
        self._open += 1
        return True

    def on_evaluated(self, seconds: float) -> None:
        self._open = max(0, self._open - 1)  # the one at the end of a run is made without asking
        self._spent_s += seconds
        self._last_s = seconds

    def _can_afford(self, budget_s: float) -> bool:
        if self._last_s is None:
            return not self._open
        return self._spent_s + (self._open + 1) * self._last_s <= budget_s
