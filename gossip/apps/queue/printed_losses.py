"""Notices from the losses that a program prints that its run has failed.

Nothing is known of the program. It may go on from a checkpoint, train several models one after the other on harder and
harder data, or print a loss that may rise, as a GAN's. So only what no healthy training shows is a finding: a loss that
stays no number, or one that explodes and does not come back.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Mapping

from gossip.training.loss_watch import Finding, above_start, not_finite

SMOOTH = 0.05  # weight of a new loss in the moving average: about the last 20 count
FIRST = 5  # losses that say where the run began
LOST = 10  # losses in a row that are not finite: mixed precision skips some steps
STAYS = 100  # losses in a row that are too high, and do not fall
# Times the first losses: the same training on harder data begins at a few times them. An explosion goes from USUAL to
# EXPLODED within some losses; a sum over an epoch takes its time, and is no illness.
USUAL, EXPLODED, WITHIN = 3.0, 30.0, 60
FALLING = 0.95  # of the highest average of the last STAYS losses
# Reinforcement learning: its errors grow with what it earns.
_MAY_RISE = re.compile(r"\b(?:episode|reward|return)s?\s*[:=]?\s*[-+]?\d", re.IGNORECASE)


class PrintedLosses:
    """Of one program. Each kind of finding is told once."""

    def __init__(self) -> None:
        self._count, self._mean, self._first = 0, 0.0, 0.0
        self._high: deque[float] = deque(maxlen=STAYS)  # averages since the loss has been too high
        self._lost: list[tuple[float, float]] = []  # steps and losses in a row that were not finite
        self._usual_at = FIRST  # the last loss near the first ones
        self._may_rise = False
        self._told: set[str] = set()

    def on_line(self, line: str, figures: Mapping[str, float], step: float) -> list[Finding]:
        """figures: those of the line, a `loss` that is not finite among them. step: where its curves have them."""
        self._may_rise = self._may_rise or _MAY_RISE.search(line) is not None
        if "loss" not in figures:
            return []
        loss = figures["loss"]
        if not math.isfinite(loss):
            self._lost.append((step, loss))
            return self._on_lost() if len(self._lost) == LOST else []
        self._lost.clear()
        return self._on_loss(int(step), loss)

    def on_end(self) -> list[Finding]:
        """The program has ended: its last loss counts, even if it was the only one that was not finite."""
        return self._on_lost() if self._lost else []

    def _on_lost(self) -> list[Finding]:
        step, loss = self._lost[0]
        return self._once(not_finite(int(step), loss))

    def _on_loss(self, step: int, loss: float) -> list[Finding]:
        self._may_rise |= loss < 0
        self._count += 1
        if self._count <= FIRST:
            self._mean += (loss - self._mean) / self._count
            self._first = self._mean
            return []
        self._mean += SMOOTH * (loss - self._mean)
        if self._mean <= USUAL * self._first:
            self._usual_at = self._count
        if self._may_rise or self._mean <= EXPLODED * self._first:
            self._high.clear()
            return []
        if not self._high and self._count > self._usual_at + WITHIN:
            return []
        self._high.append(self._mean)
        if len(self._high) < STAYS or self._mean < FALLING * max(self._high):
            return []
        return self._once(above_start(step, self._mean, self._first))

    def _once(self, finding: Finding) -> list[Finding]:
        if finding.kind in self._told:
            return []
        self._told.add(finding.kind)
        return [finding]
