"""Drift correction (mixing/drift.py) for a user's loop: its model makes shortened steps, and x makes them in full.

The loop multiplies its learning rate by `share`, `rate` and `annealing`. Taking part of a step back at the next copy
would be too late: a few steps are enough for a model to drift.

While the learning rate is high, the members' mean swings between their classes, by ten points of accuracy within a few
steps, and their models are so far apart that a small error in the final averaging costs several points. A user's rate
may be constant, so it is lowered towards the end.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Vector

SUSPENDED_STEPS = 50  # after a change that was no step: a loop that makes one, such as clipping weights, may make more


class ShortSteps:
    """An `Ahead` of mirror.py. Its attributes hold until the next complete copy.

    share: of the steps of x that the model makes. rate: the factor on the learning rate of x. annealing:
    another one, which falls towards the end of the run.
    """

    def __init__(self, statistics: Sequence[slice], steps: Callable[[], int], buffers: Sequence[slice] = ()) -> None:
        """statistics: where x has running statistics, which no learning rate changes. steps: made so far.

        buffers: where it has other such values, of which the policy does not know.
        """
        self.share = self.rate = self.annealing = 1.0
        self.policy: ExchangePolicy | None = None
        self._statistics, self._steps, self._buffers = [*statistics, *buffers], steps, buffers
        self._suspended_until = 0  # steps

    def suspend(self) -> None:
        """Something else than steps has changed the model, such as a checkpoint. x gets that as it is."""
        self.share = self.rate = 1.0
        self._suspended_until = self._steps() + SUSPENDED_STEPS

    @property
    def is_suspended(self) -> bool:
        return self._steps() < self._suspended_until

    def on_copied(self, progress: float = 0.0) -> None:
        """All steps so far are in x, so the next ones may have another length. progress: of the run, 0 to 1."""
        if self.policy is None:
            return
        shares, config = self.policy.shares, self.policy.config.drift
        self.share, self.rate = (1.0, 1.0) if self.is_suspended else (1.0 - shares.held, shares.rate)
        left = max(config.annealed_to, (1.0 - progress) / config.annealing_share)
        self.annealing = min(1.0, left) if self.policy.is_non_iid else 1.0

    @property
    def is_extending(self) -> bool:
        return self.share < 1.0

    def lead(self, copy: Vector, piece: slice) -> Vector | None:
        if self.policy is None:
            return None
        drift, variates = self.policy.drift, self.policy.control_variates
        if variates is not None:
            due = variates.due(piece, self._steps()) * np.float32(self.annealing)
            _clear(due, piece, self._buffers)
            copy += due
            if drift is not None:
                drift.hold(due * np.float32(1 - self.share), piece)
        return None if drift is None else drift.held[piece]

    def extend(self, moved: Vector, piece: slice) -> None:
        rest = moved * np.float32(1 / self.share - 1)
        _clear(rest, piece, self._statistics)
        moved += rest
        if drift := self.policy and self.policy.drift:
            drift.hold(rest, piece)


def _clear(values: Vector, piece: slice, parts: Sequence[slice]) -> None:
    """Set to 0 those values of a piece of x that lie in these parts of x."""
    for part in parts:
        values[max(0, part.start - piece.start) : max(0, part.stop - piece.start)] = 0.0
