"""Tells the trainer what its learning rate depends on: how many members train, how fast, and what their data weigh.

mixing/learning_rate.py turns that into a factor on the rate.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_low
from typing import Protocol

from gossip.swarm.protocol.exchanging.data_weight import Claim, data_weights
from gossip.swarm.protocol.interface.events import Effect, SetRateScale, StepsDone
from gossip.swarm.protocol.interface.messages import Status
from gossip.swarm.protocol.members.member import is_stepping
from gossip.swarm.protocol.members.membership import Membership

COUNT_EVERY_S = 0.25  # minimum time between counts of the training members, since each count scans the member table


@dataclass(frozen=True, kw_only=True)  # must match NodeSettings for the type checker
class ScaleSettings(Protocol):
    """The part of NodeSettings that this module needs."""

    scales_rate: bool
    counts_worth: bool
    seeds: tuple[tuple[bytes, str], ...]  # empty on the member that started the swarm


def _relative_speed(claims: Sequence[Claim]) -> float:
    """Return the first member's speed relative to the mean, rounded so that noise is no change; 1 if it is unknown."""
    speeds = [claim.samples_per_s for claim in claims if claim.samples_per_s]
    return round(claims[0].samples_per_s / fmean(speeds), 1) if claims[0].samples_per_s else 1.0


class RateScale:
    """Counts the training members, and compares this one's batch size with the recipe's."""

    def __init__(self, membership: Membership, settings: ScaleSettings) -> None:
        self.is_applied = settings.scales_rate
        self._membership = membership
        self._is_founder = not settings.seeds
        self._next_count_at = -math.inf
        self._sent = SetRateScale(is_applied=self.is_applied, counts_worth=settings.counts_worth)
        self._has_sent = not self.is_applied  # a trainer begins without scaling

    def on_steps(self, report: StepsDone, recipe_steps: float, now: float) -> list[Effect]:
        """Counts the members if that is due, and tells the trainer of any change, also of the run's length."""
        if now < self._next_count_at:
            return []
        self._next_count_at = now + COUNT_EVERY_S
        membership = self._membership
        peers = [] if membership.cut_off_from else [peer.status for peer in membership.alive() if is_stepping(peer)]
        if self._sent.counts_worth:
            membership.set_status(batch=report.loop_batch, recipe_batch=self._recipe_batch(report.loop_batch, peers))
        claims = [Claim.of(status) for status in (membership.status, *peers)]
        weights = data_weights(claims)
        swarm = replace(
            self._sent,
            members=len(claims),
            weight=weights[0],
            top_weight=max(weights),
            speed=_relative_speed(claims),
            batch_share=membership.status.batch_share,
            recipe_steps=recipe_steps if self._sent.counts_worth else math.inf,
        )
        effects: list[Effect] = [] if self._has_sent and swarm == self._sent else [swarm]
        self._sent, self._has_sent = swarm, True
        return effects

    def work_factor(self, training: int) -> float:
        """Returns the factor on the work of a trainer that has not heard of all `training` members yet.

        It takes its first steps for those of a lone machine. In a large swarm, these would add up to a whole warm-up.
        """
        return self._sent.members / max(training, self._sent.members) if self._sent.counts_worth else 1.0

    def _recipe_batch(self, own: int, peers: Sequence[Status]) -> int:
        """Returns the founder's batch size, which the others remember; 0 while it is unknown."""
        claimed = [peer.recipe_batch for peer in peers if peer.recipe_batch]
        return self._membership.status.recipe_batch or (median_low(claimed) if claimed else own * self._is_founder)
