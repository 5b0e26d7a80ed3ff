"""Detects a failed training run from the losses that an arbitrary program prints.

The program may resume from a checkpoint, train several models on increasingly hard data, or have a loss that can rise,
like a GAN's. So only two clear failures are reported: a loss that stays NaN or infinite, and one that explodes and does
not recover.
"""

import math
import re
from collections import deque
from collections.abc import Mapping

from gossip.builtin.training.loss_watch import Finding, loss_above_start_finding, non_finite_loss_finding

EMA_WEIGHT = 0.05  # weight of a new loss in the moving average, which spans about 20 losses
BASELINE_LOSSES = 5  # the mean of this many initial losses is the baseline
NON_FINITE_STREAK = 10  # report after this many consecutive non-finite losses; a few are normal in mixed precision
HIGH_STREAK = 100  # report an explosion after the loss has stayed too high, without falling, for this many values
# A loss has exploded if it rises from NORMAL_FACTOR to EXPLODED_FACTOR times the baseline within EXPLOSION_WINDOW
# values. This excludes two harmless cases: a switch to harder data raises the loss only by a small factor, and a loss
# that is printed as a running sum over an epoch takes longer to rise that far.
NORMAL_FACTOR = 3.0
EXPLODED_FACTOR = 30.0
EXPLOSION_WINDOW = 60
RECOVERY_RATIO = 0.95  # the loss is recovering if its average is below this fraction of the recent maximum
# Recognises reinforcement learning, where the loss can grow with the reward.
_REINFORCEMENT_LEARNING_LINE = re.compile(r"\b(?:episode|reward|return)s?\s*[:=]?\s*[-+]?\d", re.IGNORECASE)


class PrintedLosses:
    """Monitors one program's losses, and reports each kind of problem once."""

    def __init__(self) -> None:
        self._count = 0
        self._average_loss = 0.0
        self._baseline = 0.0
        self._high_means: deque[float] = deque(maxlen=HIGH_STREAK)  # averages since the loss has been too high
        self._non_finite_streak: list[
            tuple[float, float]
        ] = []  # (step, loss) for the current streak of non-finite losses
        self._last_normal_index = BASELINE_LOSSES  # index of the last loss that was near the baseline
        self._loss_may_rise = False
        self._reported_kinds: set[str] = set()

    def on_line(self, line: str, metrics: Mapping[str, float], step: float) -> list[Finding]:
        """Process one line of output, and return any new findings.

        Args:
            line: The text of the line.
            metrics: The metrics parsed from it. The loss may be non-finite.
            step: The step at which they are plotted.
        """
        self._loss_may_rise = self._loss_may_rise or _REINFORCEMENT_LEARNING_LINE.search(line) is not None
        if "loss" not in metrics:
            return []
        loss = metrics["loss"]
        if not math.isfinite(loss):
            self._non_finite_streak.append((step, loss))
            return self._report_non_finite() if len(self._non_finite_streak) == NON_FINITE_STREAK else []
        self._non_finite_streak.clear()
        return self._on_loss(int(step), loss)

    def on_end(self) -> list[Finding]:
        """Return a finding if the program's final loss was non-finite, even if it was the only one."""
        return self._report_non_finite() if self._non_finite_streak else []

    def _report_non_finite(self) -> list[Finding]:
        step, loss = self._non_finite_streak[0]
        return self._report_once(non_finite_loss_finding(int(step), loss))

    def _on_loss(self, step: int, loss: float) -> list[Finding]:
        self._loss_may_rise |= loss < 0  # a ratio to the baseline is meaningless for a loss that can be negative
        self._count += 1
        if self._count <= BASELINE_LOSSES:
            self._average_loss += (loss - self._average_loss) / self._count
            self._baseline = self._average_loss
            return []
        self._average_loss += EMA_WEIGHT * (loss - self._average_loss)
        if self._average_loss <= NORMAL_FACTOR * self._baseline:
            self._last_normal_index = self._count
        if self._loss_may_rise or self._average_loss <= EXPLODED_FACTOR * self._baseline:
            self._high_means.clear()
            return []
        if not self._high_means and self._count > self._last_normal_index + EXPLOSION_WINDOW:
            return []  # the loss rose too slowly to count as an explosion
        self._high_means.append(self._average_loss)
        if len(self._high_means) < HIGH_STREAK or self._average_loss < RECOVERY_RATIO * max(self._high_means):
            return []
        return self._report_once(loss_above_start_finding(step, self._average_loss, self._baseline))

    def _report_once(self, finding: Finding) -> list[Finding]:
        if finding.kind in self._reported_kinds:
            return []
        self._reported_kinds.add(finding.kind)
        return [finding]
