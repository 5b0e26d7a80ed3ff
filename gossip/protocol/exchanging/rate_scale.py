"""Tells the trainer what its learning rate depends on: how many members train, how fast, and what their data weigh.

mixing/learning_rate.py turns that into a factor on the rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Protocol

from gossip.protocol.exchanging.data_weight import Claim, data_weights
from gossip.protocol.interface.events import Effect, SetRateScale, StepsDone

COUNT_EVERY_S = 0.25  # minimum time between counts of the training members, since each count scans the member table


@dataclass(frozen=True, kw_only=True)  # must match NodeSettings for the type checker
class ScaleSettings(Protocol):
    """The part of NodeSettings that this module needs."""

    scales_rate: bool


def _relative_speed(claims: Sequence[Claim]) -> float:
    """Return the first member's speed relative to the mean, rounded so that noise is no change; 1 if it is unknown."""
    speeds = [claim.samples_per_s for claim in claims if claim.samples_per_s]
    return round(claims[0].samples_per_s / fmean(speeds), 1) if claims[0].samples_per_s else 1.0


class RateScale:
    """Counts the training members. `training_members` returns their claims, this node's first."""

    def __init__(self, training_members: Callable[[], Sequence[Claim]], settings: ScaleSettings) -> None:
        self.is_applied = settings.scales_rate
        self._training_members = training_members
        self._next_count_at = -math.inf
        self._sent = SetRateScale(is_applied=self.is_applied)

    def on_steps(self, report: StepsDone, now: float) -> list[Effect]:
        """Counts the members if that is due, and tells the trainer of any change."""
        if now < self._next_count_at:
            return []
        self._next_count_at = now + COUNT_EVERY_S
        claims = self._training_members()
        weights = data_weights(claims)
        swarm = SetRateScale(len(claims), self.is_applied, weights[0], max(weights), _relative_speed(claims))
        effects: list[Effect] = [] if swarm == self._sent else [swarm]
        self._sent = swarm
        return effects
