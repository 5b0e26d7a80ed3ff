"""The update rule that ships: pairwise averaging of a few blocks, and of every tensor in a few directions.

For one member with the model x. disagreement.py measures the period tau, the spread q and the persistence rho.

    heterogeneity   h = clip((rho - persistence_iid) / (persistence_full - persistence_iid), 0, 1)
    step            x += the optimizer's step, at (1 - h) + h a b times its learning rate
                    a = min(1, (1 - progress) / annealing);   b = clip(sqrt(adam_period / tau), 1, adam_rate) for Adam
    offer           (1 - h) share_per_spread q + h share_max of the blocks per step: those that moved most;
                    and each tensor's projections on 1 + h (rank - 1) directions, or s if the rate is scaled by s
    exchange        blocks: d = codec((x_peer - x) / 2);   x += d, and the peer subtracts d
                    projections: low_rank.py.   Adam's second moments: factored_moments.py

The rule keeps nothing per parameter. At h = 0 it leaves the learning rate and the normalisation as they are.
"""

from __future__ import annotations

import math
from dataclasses import MISSING, dataclass, field, fields
from inspect import ismemberdescriptor
from numbers import Real
from typing import NamedTuple

from gossip.codec.interface import Codec
from gossip.codec.lattice import LATTICE
from gossip.codec.projections import RANK_MAX
from gossip.errors import SpecError
from gossip.protocol.interface.messages import DEFAULT_RULE, RULE_NAME_FORM, is_rule_name
from gossip.rule.disagreement import Disagreement
from gossip.rule.layout import Blocks, Floats, Layout


@dataclass
class State:
    """One member's state. A rule of your own may subclass it, or add attributes."""

    layout: Layout
    measured: Disagreement
    scale: float = field(default=1.0, kw_only=True)  # s, the factor of `train.scaling` on the learning rate


class Controls(NamedTuple):
    """What the rule asks of the trainer and of the node, until its next step."""

    share: float  # of the model to offer per step, above 0; CPU time, delay and bandwidth may allow less
    heterogeneity: float = 0.0  # h, 0 to 1
    rank: int = 0  # directions for each tensor in low-rank averaging
    rate: float = 1.0  # factor on the learning rate
    renormalisation: float = 0.0  # from 0, batch normalisation, to 1, batch renormalisation
    second_moments: float = 0.0  # the share of offers that carry Adam's second moments


@dataclass(frozen=True, kw_only=True)
class Rule:
    """Settings, and the functions that use them. To change the rule, subclass it and give it another name.

    One rule may serve many members, so all that changes belongs in the `State`. Members train together only if their
    rules have the same name, and their codecs too. Raises SpecError for a setting that is out of range.
    """

    name: str = DEFAULT_RULE
    codec: Codec = LATTICE

    # The measurement. A window covers the memory of momentum, and IID members stay below the lower persistence.
    window_steps: int = 10
    memory_windows: float = 4.0
    persistence_iid: float = 0.1
    persistence_full: float = 0.3

    # The share of the model to offer per step. Bytes are in proportion to it.
    share_per_spread: float = 0.25
    share_max: float = 0.05

    # Directions for each tensor (0: none). Each costs half a byte for a column, and seven bytes for a row.
    rank: int = 3
    # What a step leaves of momentum: its projections count that much less for each step of delay (0: none are sent).
    momentum_decay: float = 0.9
    second_moments: float = 0.34  # the share of offers that carry Adam's (0: none)

    # Adam divides by the size of a member's own gradients, most of which the other members' cancel. So its rate grows
    # by up to this factor (1: not at all), as far as the period allows.
    adam_rate: float = 4.0
    adam_period: float = 160.0  # from which the factor is 1

    annealing: float = 0.25  # the last share of a run, in which the rate falls to let the models meet
    renormalisation: bool = True  # else a batch's statistics tell the network whose classes to expect

    def init(self, layout: Layout) -> State:
        """The state of a member that starts."""
        return State(layout, Disagreement(layout, self.window_steps, self.memory_windows))

    def heterogeneity(self, state: State) -> float:
        """h: 0 for IID data, up to 1."""
        excess = state.measured.persistence - self.persistence_iid
        return min(1.0, max(0.0, excess / (self.persistence_full - self.persistence_iid)))

    def step(self, state: State, x: Floats, steps: int) -> None:
        """The optimizer has made so many steps since the last call. x: float32[blocks, BLOCK]; a rule may change it."""
        state.measured.on_steps(x, steps)

    def offer(self, state: State, drift: Floats) -> Floats:
        """Scores, float32[blocks] and not negative: the blocks with the highest ones are offered.

        drift: float32[blocks], the squared distance that each has moved since its last exchange.
        """
        return drift

    def exchange(self, state: State, blocks: Blocks, update: Floats) -> None:
        """An exchange has added update, float32[n, BLOCK], to these blocks, int32[n]. It is 0 at untrained values."""
        state.measured.on_update(blocks, update)

    def weights(self, awaited: int, round_trip: int) -> tuple[float, float]:
        """How far both sides move towards each other's projections, 0 to 0.5: those of x, and of the momentum.

        awaited: our other offers that are unanswered. round_trip: in steps. Projections of all these offers, and of the
        peers' own, remove the same difference, so they share it, as Metropolis weights do (Xiao & Boyd 2004).
        """
        weight = 1 / (2 + max(1, awaited))
        return weight, 1.5 * weight * self.momentum_decay ** max(1, round_trip)

    def controls(self, state: State, progress: float) -> Controls:
        """What holds for the next step. progress: of the run, 0 to 1."""
        h, measured = self.heterogeneity(state), state.measured
        for_noise = self.share_per_spread * measured.spread if measured.spread else self.share_max
        rate = min(1.0, (1.0 - progress) / self.annealing) if self.annealing else 1.0
        if state.layout.is_adam:
            rate *= min(self.adam_rate, max(1.0, math.sqrt(self.adam_period / measured.period)))
        return Controls(
            share=min(self.share_max, (1 - h) * for_noise + h * self.share_max),
            heterogeneity=h,
            rank=min(RANK_MAX, math.ceil(max(state.scale, 1 + h * (self.rank - 1)))) if self.rank else 0,
            rate=(1 - h) + h * rate,
            renormalisation=h * self.renormalisation,
            second_moments=self.second_moments,
        )

    def reset(self, state: State) -> None:
        """x was replaced, or updates were taken back: a rule of your own forgets what belongs to the earlier x."""

    def __post_init__(self) -> None:
        for each in fields(self):  # a plain attribute of a subclass would lose against the field's default
            if (own := getattr(type(self), each.name, MISSING)) is not each.default and not ismemberdescriptor(own):
                kind = type(self).__name__
                raise SpecError(f"class {kind} sets {each.name}: expected it as {kind}({each.name}={own!r})")
        if not is_rule_name(self.name):
            raise SpecError(f"Rule(name={self.name!r}): expected {RULE_NAME_FORM}")
        if not isinstance(self.codec, Codec):
            raise SpecError(f"Rule(codec={self.codec!r}): expected a gossip.codec.Codec, such as Float32()")
        for name, (least, most) in _LIMITS.items():
            value = getattr(self, name)
            if not (isinstance(value, Real) and least <= float(value) <= most):
                expected = f"a number from {least:g} to {most:g}"
                expected = "True or False" if isinstance(getattr(Rule, name), bool) else expected
                raise SpecError(f"Rule({name}={value!r}): expected {expected}")
        if self.persistence_iid >= self.persistence_full:
            given = f"persistence_iid={self.persistence_iid}, persistence_full={self.persistence_full}"
            raise SpecError(f"Rule({given}): expected the first below the second")


_LIMITS: dict[str, tuple[float, float]] = {
    **dict.fromkeys(("window_steps", "memory_windows", "adam_rate", "adam_period"), (1, 10_000)),
    **dict.fromkeys(("second_moments", "momentum_decay", "annealing", "renormalisation"), (0, 1)),
    **dict.fromkeys(("persistence_iid", "persistence_full"), (-2, 2)),
    "share_per_spread": (0.001, 10_000),
    "rank": (0, RANK_MAX),
    "share_max": (0.0001, 1),
}
