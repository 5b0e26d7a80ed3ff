"""Multiplies the factors on a member's learning rate, for every trainer.

    factor = scale * (the rule's factor) * (the data's factor)

The *scale* is the gain (rule/gain.py) if the swarm scales its rate, and otherwise 1. The rule's factor is
`Controls.rate`. The data's factor follows from the weights of protocol/exchanging/data_weight.py.
"""

from __future__ import annotations

from gossip.protocol.interface.events import SetRateScale
from gossip.rule import Controls, Rule, State
from gossip.rule.gain import ADAM, SGD, Ramp, averaged_members, ceiling, floor, movement_limit
from gossip.rule.layout import Floats
from gossip.rule.movement import Movement

GAP_WEIGHT = 0.2  # of a new measurement in the moving average of the gap to peers


def data_factor(weight: float, top_weight: float, spare_gain: float, adam_heterogeneity: float) -> float:
    """Return the factor for the weight of a member's data.

    With SGD, a member that has too little weight gets larger gradients, which make up for much of that. Adam divides
    these out, and non-IID members would lose their classes. So there, small weights move halfway to 1, and all members
    lower their rates as far as the heaviest cannot raise its own.

    Args:
        weight: The weight of this member's data.
        top_weight: The largest weight of any member.
        spare_gain: The part of the gain that the other factors leave unused, 1 or more. It bounds the result.
        adam_heterogeneity: The heterogeneity if the optimizer is Adam, and otherwise 0.
    """
    weight = max(weight, weight ** (1 - adam_heterogeneity / 2))
    return min(spare_gain, weight / max(1.0, top_weight / spare_gain) ** adam_heterogeneity)


class RateFactor:
    """Keeps `gain` and `scale` of a member's rule state current.

    Attributes:
        swarm: What the node knows about the other members.
        ramp: The gain's ramp, which checkpoints keep.
        tolerance: The optimizer's. A trainer that knows more about it may set this.
    """

    def __init__(self, rule: Rule, state: State) -> None:
        self.swarm = SetRateScale()
        self.ramp = Ramp()
        self.tolerance = ADAM if state.layout.is_adam else SGD
        self._longest_period = rule.adam_period
        self._state = state
        self._steps = 0
        self._gap = 0.0  # relative to the weights' size
        self._movement = Movement()
        self._progress: float | None = None  # at the last step

    def on_new_model(self) -> None:
        """Allow for x having changed without steps, and the run having gone on."""
        self._movement.forget_values()
        self._progress = None

    def on_gap(self, gap: float) -> None:
        """Record the rms difference between a peer's values and ours."""
        if size := self._movement.size:
            self._gap += GAP_WEIGHT * (min(1.0, gap / size) - self._gap)

    def value(self, controls: Controls) -> float:
        """Return the factor on the next step's learning rate."""
        state = self._state
        spare_gain = max(1.0, state.gain / (state.scale * max(1.0, controls.rate)))
        heterogeneity = controls.heterogeneity * state.layout.is_adam
        data = data_factor(self.swarm.weight, self.swarm.top_weight, spare_gain, heterogeneity)
        return state.scale * controls.rate * data

    def on_steps(self, x: Floats, steps: int, progress: float, controls: Controls) -> None:
        """Update the gain after `steps` more steps on x, float32[blocks, BLOCK], which were made with `controls`."""
        state = self._state
        members = self.swarm.members
        period = state.measured.current_period + state.round_trip
        if members == 1:
            self._movement.forget_values()
        elif self._movement.count(steps, state.scale * controls.rate):
            self._movement.measure(state.measured.sample(x), min(period, self._longest_period))
        self._steps += steps
        averaged = averaged_members(members, period, self._longest_period, self._gap)
        highest = ceiling(averaged, self.tolerance)
        progress_made = 0.0 if self._progress is None else max(0.0, progress - self._progress)
        self._progress = max(progress, self._progress or 0.0)
        self.ramp.advance(highest, members, self.tolerance, steps, progress_made)
        limit = movement_limit(self._movement.value, progress, state.run_steps, self.tolerance)
        state.gain = max(floor(averaged, self._steps, progress), min(highest, self.ramp.value, limit))
        state.scale = state.gain if self.swarm.is_applied else 1.0
