"""Drift correction (mixing/drift.py) for a user's loop: its model makes shortened steps, and x makes them in full.

The loop multiplies its learning rate by `share`. Taking part of a step back at the next copy would be too late: a few
steps are enough for a model to drift.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Vector


class ShortSteps:
    """An `Ahead` of mirror.py. share: of its learning rate that the loop uses until the next complete copy."""

    def __init__(self, statistics: Sequence[slice], steps: Callable[[], int]) -> None:
        """statistics: where x has running statistics, which no learning rate changes. steps: made so far."""
        self.share = 1.0
        self.policy: ExchangePolicy | None = None
        self._statistics, self._steps = statistics, steps

    def on_copied(self) -> None:
        """All steps so far are in x, so the next ones may have another length."""
        policy = self.policy
        self.share = 1.0 if policy is None or policy.drift is None else 1.0 - policy.held_share

    @property
    def is_extending(self) -> bool:
        return self.share < 1.0

    def lead(self, copy: Vector, piece: slice) -> Vector | None:
        if self.policy is None:
            return None
        drift, variates = self.policy.drift, self.policy.control_variates
        if variates is not None:
            due = variates.due(piece, self._steps())
            copy += due
            if drift is not None:
                drift.hold(due * np.float32(1 - self.share), piece)
        return None if drift is None else drift.held[piece]

    def extend(self, moved: Vector, piece: slice) -> None:
        rest = moved * np.float32(1 / self.share - 1)
        for part in self._statistics:
            rest[max(0, part.start - piece.start) : max(0, part.stop - piece.start)] = 0.0
        moved += rest
        if drift := self.policy and self.policy.drift:
            drift.hold(rest, piece)
