"""Turns more members into less time: the factor on the learning rate with `train.scaling = "members"`.

Averaging removes the noise of n members' steps, but makes no step longer. So the learning rate has to grow with n, as
it does with the batch size in data-parallel training. That pays only while the models stay close: a member far from the
others has the noise of its own steps only (Vogels et al. 2022, arXiv 2301.02151; Kong et al. 2021, arXiv 2102.04828).

The distance between models is measured in every exchange. It contains all that decides how well a swarm mixes: the
connections, the members' speeds and CPU time, lost messages, and how much their data differ. It is used twice:

- The factor falls from its ceiling towards 1 as the distance grows.
- Exchanges become as dense as it takes to keep the distance small at the ceiling. frequency.py says what is affordable.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from gossip.protocol.exchanging.config import DEFAULTS, ScalingConfig
from gossip.protocol.interface.events import Effect, SetRateScale

SUGGESTED_FROM = 3  # members, in a run without scaling
COUNT_EVERY_S = 0.25  # counting the members that train takes a scan of the member table


def ceiling(members: float, config: ScalingConfig = DEFAULTS.scaling) -> float:
    """The factor for members whose models are equal: 1 for one member, and below 1 + `critical_members` for any number.

    It is that of a batch `members` times as large (McCandlish et al. 2018, arXiv 1812.06162, equation 2.6).
    """
    return members * (1 + config.critical_members) / (members + config.critical_members)


def scale_at(distance: float, members: float, config: ScalingConfig = DEFAULTS.scaling) -> float:
    """The factor for models that are this far apart, relative to their length: between 1 and the ceiling."""
    return 1 + (ceiling(members, config) - 1) / (1 + (distance / config.distance_half) ** config.distance_power)


class RateScale:
    """One node's factor. It begins at 1, and rises only by exchanges: it cannot run ahead of what is measured."""

    def __init__(
        self,
        count_members: Callable[[], int],
        is_applied: bool,
        warmup: float = 0.0,
        config: ScalingConfig = DEFAULTS.scaling,
    ) -> None:
        """count_members: those that train now, this node included. is_applied: else the factor is only measured.

        warmup: the share of the run in which the learning rate rises to its peak.
        """
        self._warmup, self._progress = warmup, 0.0
        self.is_applied, self._config = is_applied, config
        self.value = 1.0
        self.members, self._count_members, self._count_at = 1, count_members, -math.inf
        self._steps: int | None = None  # the trainer's, at its last report
        self._quiet_steps = 0  # since the last measurement
        self._unmixed_steps = 0  # since the last exchange, whoever began it
        self._measurements = 0
        self._gap_steps = self._share = 0.0  # means of the recent ones: steps between two, and share of the model
        self._weight = self._squares = 0.0  # sums of shares and of squared distances times shares; they fade by mixing

    @property
    def distance(self) -> float:
        """To the peers' models, relative to the length of ours; 0 until it is measured.

        During the warm-up it is the distance to expect at the peak. Otherwise the factor would be highest when the
        learning rate is low, and make the warm-up steeper than the swarm can follow.
        """
        measured = math.sqrt(self._squares / self._weight) if self._weight else 0.0
        return measured * max(1.0, self._warmup / max(self._progress, 1e-6))

    def on_answered(self, share: float, distance: float) -> None:
        """Takes a peer's offer that was averaged. share: of the model, 0 to 1. distance: before that, in its blocks."""
        config = self._config
        distance = min(distance, 1.0)  # unrelated models are about that far apart
        kept = math.exp(-share / config.memory_models)
        self._weight = kept * self._weight + share
        self._squares = kept * self._squares + share * distance**2
        self._measurements += 1
        newest = 1 / min(self._measurements, config.memory_offers)
        self._gap_steps += newest * (self._quiet_steps - self._gap_steps)
        self._share += newest * (share - self._share)
        self._quiet_steps = self._unmixed_steps = 0
        self._approach(scale_at(self.distance, self.members, config), share / config.memory_models)

    def on_mixed(self) -> None:
        """An offer of ours was averaged. Its answer does not hold the peer's values, so it measures no distance."""
        self._unmixed_steps = 0

    def on_steps(self, steps: int, progress: float, now: float) -> list[Effect]:
        """Takes a report of the trainer, and tells it the factor. steps: all that it has made. progress: 0 to 1."""
        self._progress = progress
        if now >= self._count_at:
            self.members, self._count_at = self._count_members(), now + COUNT_EVERY_S
        config = self._config
        made = 0 if self._steps is None else max(0, steps - self._steps)
        self._steps = steps
        self._quiet_steps += made
        self._unmixed_steps += made
        is_cut_off = self._unmixed_steps > config.memory_offers * (self._gap_steps + 1)
        if self.value > (most := 1.0 if is_cut_off else ceiling(self.members, config)):
            self._approach(most, made / config.fall_steps)
        return [SetRateScale(self.value)] if self.is_applied else []

    def share_per_step(self) -> float:
        """The share of the model to offer per step, so that models stay close enough for the ceiling.

        The squared distance grows with the square of the learning rate, and falls in proportion to the mixing (Gu et
        al. 2024, arXiv 2310.14423). Infinite until both are measured.
        """
        if not (self._gap_steps and self._progress):
            return math.inf
        at_ceiling = self.distance * ceiling(self.members, self._config) / self.value
        return self._share / self._gap_steps * (at_ceiling / self._config.distance_aim) ** 2

    def _approach(self, target: float, time_constants: float) -> None:
        self.value = target * (self.value / target) ** math.exp(-time_constants)
