"""Multiplies the factors on a member's learning rate, for every trainer.

    factor = scale * (the rule's factor) * (the data's factor) * (the batch's factor)

The *scale* is the gain (rule/gain.py) if the swarm scales its rate, and otherwise 1. The rule's factor is
`Controls.rate`. The data's factor follows from the weights of protocol/exchanging/data_weight.py. A batch that
is smaller than the recipe's lowers the rate in proportion, or with Adam by the root of that. In a user's
program, the owner's factor comes on top (loop/owner_rate.py).
"""

from gossip.rule import Controls, State
from gossip.rule.config import GAIN, GainConfig
from gossip.rule.gain import Gain, Situation, decide, risen, worth_for_length
from gossip.rule.layout import Floats
from gossip.rule.movement import Movement
from gossip.rule.signal import Signal
from gossip.swarm.protocol.interface.events import SetRateScale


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
    """Keeps `gain` and `scale` of a member's rule state current, and knows what its steps are worth.

    Attributes:
        swarm: What the node knows about the other members.
        signal: The trainer adds pairs of gradients to it.
        decided: The last decision.
        rise: The bound of that name, which checkpoints keep.
        by_owner: The owner's factor. It changes the recipe, so the gain treats it as part of the program's rate.
        is_probing: Whether a lone member measures its signal and movement, as one that averages in every step.
    """

    def __init__(self, state: State, config: GainConfig = GAIN) -> None:
        self.swarm = SetRateScale()
        self.signal = Signal(config)
        self.decided = Gain()
        self.rise = self.by_owner = 1.0
        self.is_probing = False
        self._config = config
        self._state = state
        self._movement = Movement(config)
        self._progress: float | None = None  # at the last step

    def worth(self, efficiency: float = 1.0) -> float:
        """Return the share of one of the recipe's steps for which the next step counts, 0 to 1.

        `efficiency` is what measuring leaves of a step. A program makes no more steps than its recipe has, so those of
        the fastest member always suffice to reach the end.
        """
        swarm = self.swarm
        worth = max(1.0, swarm.speed, efficiency * self.decided.worth)
        return min(1.0, worth / swarm.members) * swarm.batch_share if swarm.counts_worth else 1.0

    @property
    def needs_signal(self) -> bool:
        """Whether the trainer should measure `signal`. Until it does, a swarm that scales has a gain of 1."""
        swarm = self.swarm
        can_gain = swarm.members > 1 and worth_for_length(swarm.recipe_steps, self._config) > 1
        return swarm.is_applied and (can_gain or self.is_probing)

    @property
    def movement(self) -> float:
        """See rule/movement.py."""
        return self._movement.value

    def on_new_model(self) -> None:
        """Allow for x having changed without steps, and the run having gone on."""
        self._movement.forget_values()
        self._progress = None

    def value(self, controls: Controls) -> float:
        """Return the factor on the next step's learning rate."""
        state = self._state
        spare_gain = max(1.0, state.gain / (state.scale * max(1.0, controls.rate)))
        heterogeneity = controls.heterogeneity * state.layout.is_adam
        data = data_factor(self.swarm.weight, self.swarm.top_weight, spare_gain, heterogeneity)
        batch = self.swarm.batch_share ** (0.5 if state.layout.is_adam else 1.0)
        return state.scale * controls.rate * data * batch * self.by_owner

    def on_steps(self, x: Floats, steps: int, progress: float, controls: Controls) -> None:
        """Decide anew after `steps` more steps on x, float32[blocks, BLOCK], which were made with `controls`."""
        state, swarm = self._state, self.swarm
        progress_made = 0.0 if self._progress is None else max(0.0, progress - self._progress)
        self._progress = max(progress, self._progress or 0.0)
        self.rise = risen(self.rise, state.gain, steps, progress_made, self._config)
        period = 1.0 if self.is_probing else state.measured.current_period + state.round_trip
        if swarm.members == 1 and not self.is_probing:
            self._movement.forget_values()
        elif self._movement.count(steps, state.scale * controls.rate):
            self._movement.measure(state.measured.sample(x), min(period, self._config.drift_period))
        situation = Situation(
            members=swarm.members,
            period=period,
            signal_share=self.signal.share if swarm.is_applied else 0.0,
            progress=progress,
            is_adam=state.layout.is_adam,
            movement=self.movement,
            run_steps=state.run_steps,
            recipe_steps=swarm.recipe_steps,
            speed=swarm.speed,
            heterogeneity=controls.heterogeneity if swarm.counts_worth else 0.0,
            top_weight=max(1.0, swarm.top_weight) if swarm.counts_worth else 1.0,
            rise=self.rise,
            outer_momentum=controls.outer_momentum,
            looks_ahead=swarm.is_applied and controls.look_ahead > 0,
        )
        self.decided = decide(situation, self._config)
        state.gain = self.decided.gain
        state.scale = state.gain / self.decided.reserved if swarm.is_applied else 1.0
