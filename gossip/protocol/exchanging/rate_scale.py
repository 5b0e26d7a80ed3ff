"""Decides the factors on the learning rate that depend on the other members: their number, and their data.

The weight for a member's data (data_weight.py) always applies, and the factor for their number applies with
`train.scaling = "members"`. `ExchangePolicy.rate_factor` combines both with the update rule's factor.

Averaging n members' models reduces gradient noise, but does not increase the step size. So to train faster, the
learning rate has to grow with n, as it does with the batch size in data-parallel training. That helps only while the
models stay close: a member far from the others gets no noise reduction (Vogels et al. 2022, arXiv 2301.02151; Kong et
al. 2021, arXiv 2102.04828).

The distance between the models (mixing/policy.py) reflects everything that affects mixing: the connections, the
members' speeds and CPU time, lost messages, and how much the members' data differ. So the *factor* that multiplies the
learning rate falls from its maximum, the *ceiling*, towards 1 as the distance grows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from gossip.protocol.exchanging.config import DEFAULTS, ScalingConfig
from gossip.protocol.exchanging.data_weight import Claim, data_weights
from gossip.protocol.interface.events import Effect, SetRateScale

SUGGESTION_MEMBERS_MIN = 3  # if a run without scaling has at least this many members, scaling is suggested to the user
COUNT_EVERY_S = 0.25  # minimum time between counts of the training members, since each count scans the member table


def ceiling(members: float, config: ScalingConfig = DEFAULTS.scaling) -> float:
    """Returns the largest learning rate factor, which applies when all models are equal.

    It is 1 for one member, and always below 1 + `critical_members`. It equals the factor for a batch `members` times as
    large (McCandlish et al. 2018, arXiv 1812.06162, equation 2.6).
    """
    return members * (1 + config.critical_members) / (members + config.critical_members)


def scale_at(distance: float, members: float, config: ScalingConfig = DEFAULTS.scaling) -> float:
    """Returns the factor, between 1 and the ceiling, for models at this distance relative to their norm."""
    return 1 + (ceiling(members, config) - 1) / (1 + (distance / config.distance_half) ** config.distance_power)


class RateScale:
    """A node's learning rate factor. It starts at 1, and rises only when exchanges show that models are close."""

    def __init__(
        self,
        training_members: Callable[[], Sequence[Claim]],
        is_applied: bool,
        warmup: float = 0.0,
        config: ScalingConfig = DEFAULTS.scaling,
    ) -> None:
        """Starts with the factor 1.

        Args:
            training_members: Returns the claims of the members that are training, this node's first.
            is_applied: Whether the trainer uses the factor. Otherwise it is only computed.
            warmup: The fraction of the run in which the learning rate rises to its peak.
            config: The parameters of the scaling rule.
        """
        self._warmup = warmup
        self._progress = 0.0
        self.is_applied = is_applied
        self._config = config
        self.value = 1.0  # the current factor
        self.members = 1  # number of training members, including this node
        self.weight = 1.0  # the weight of this node's data
        self.top_weight = 1.0  # the largest weight of any member
        self._training_members = training_members
        self._next_count_at = -math.inf
        self._steps: int | None = None  # the trainer's step count at its last report
        self._steps_since_measurement = 0
        self._steps_since_exchange = 0  # reset by every exchange, whether we or the peer started it
        self._measurement_count = 0
        self._steps_per_measurement = 0.0  # moving average of the steps between two measurements
        self._distance = 0.0  # as the trainer last reported it
        self._sent = SetRateScale()

    @property
    def distance(self) -> float:
        """The distance to the peers' models, relative to our model's norm; 0 until it is measured.

        During the warm-up, the distance is extrapolated to the peak learning rate. The low learning rate of the warm-up
        keeps models close, so the raw distance would raise the factor early and make the warm-up too steep.
        """
        return self._distance * max(1.0, self._warmup / max(self._progress, 1e-6))

    def on_answered(self, share: float) -> None:
        """Updates the factor after we have answered an offer, and so averaged the fraction `share` of the model."""
        config = self._config
        self._measurement_count += 1
        step_size = 1 / min(self._measurement_count, config.memory_offers)
        self._steps_per_measurement += step_size * (self._steps_since_measurement - self._steps_per_measurement)
        self._steps_since_measurement = self._steps_since_exchange = 0
        self._decay_factor_towards(scale_at(self.distance, self.members, config), share / config.memory_models)

    def on_mixed(self) -> None:
        """Records that our own offer was averaged. Answers lack the peer's values, so no distance is measured."""
        self._steps_since_exchange = 0

    def on_steps(self, steps: int, distance: float, progress: float, now: float) -> list[Effect]:
        """Updates the factor for the trainer's report and the run's `progress`, and sends it to the trainer."""
        self._distance = distance
        self._progress = progress
        if now >= self._next_count_at:
            weights = data_weights(self._training_members())
            self.members = len(weights)
            self.weight = weights[0]
            self.top_weight = max(weights)
            self._next_count_at = now + COUNT_EVERY_S
        config = self._config
        new_steps = 0 if self._steps is None else max(0, steps - self._steps)
        self._steps = steps
        self._steps_since_measurement += new_steps
        self._steps_since_exchange += new_steps
        is_isolated = self._steps_since_exchange > config.memory_offers * (self._steps_per_measurement + 1)
        max_factor = 1.0 if is_isolated else ceiling(self.members, config)
        if self.value > max_factor:
            self._decay_factor_towards(max_factor, new_steps / config.fall_steps)
        limit = self.value if self.top_weight > 1 else 1.0
        effect = SetRateScale(self.value if self.is_applied else 1.0, self.weight, limit, self.top_weight)
        if effect == self._sent:
            return []
        self._sent = effect
        return [effect]

    def _decay_factor_towards(self, target: float, time_constants: float) -> None:
        """Moves the factor towards `target` by exponential decay on a logarithmic scale."""
        self.value = target * (self.value / target) ** math.exp(-time_constants)
