"""The update rule that ships: pairwise averaging of a few blocks, and of every tensor in a few directions.

For one member with the model x. disagreement.py measures the period tau, the spread q and the persistence rho.

    heterogeneity   h = clip((rho - persistence_iid) / (persistence_full - persistence_iid), 0, 1)
    separation      g = clip((3 distance / distance_full - 1) / 2, 0, 1), in a run of several periods
    outer momentum  mu = min(outer_momentum max(g, clip((tau - 20) / 40, 0, 1)), k / (k + 3)), after k periods
    step            x += the optimizer's step, at ((1 - h) + h a b) c times its learning rate
                    a = min(1, (1 - progress) / annealing);   b = clip(sqrt(adam_period / tau), 1, adam_rate) for Adam
                    c = 1 - max(mu, min(outer_momentum, 0.6) g), or its root for Adam
    offer           (1 - n) (1 - mu) share_per_spread q + n share_max of the blocks per step, by candidates.py;
                    n = h, or with Adam or long delay max(h, g)
                    and each tensor's projections on 1 + h (rank - 1) directions, or s if the rate is scaled by s,
                    with max(h, g) for h under long delay, and as far as the link's budget pays for them
    exchange        blocks: outer_momentum.py;   then d = codec((x_peer - x) / 2);   x += d, and the peer subtracts d
                    projections: low_rank.py.   Adam's second moments: factored_moments.py

Where members are close, mix often and have h = 0, the rule leaves the learning rate and the normalisation as they are.
"""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, MISSING, dataclass, fields
from inspect import ismemberdescriptor
from numbers import Real
from typing import NamedTuple

from gossip.codec.interface import Codec
from gossip.codec.lattice import LATTICE
from gossip.codec.projections import RANK_MAX
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.protocol.interface.messages import DEFAULT_RULE, RULE_NAME_FORM, is_rule_name
from gossip.rule.candidates import Candidates
from gossip.rule.disagreement import Disagreement
from gossip.rule.layout import Blocks, Floats, Layout

EXCHANGE_BITS = 7  # for each value, in an offer and its answer together
# Outer momentum, which makes up for shorter steps, takes some periods to build up. So the distance has no effect in a
# run of at most the first number of periods, and its full effect from the second.
PERIODS_FOR_MOMENTUM = 1, 4
RARE_PERIODS = 20, 60  # steps from which outer momentum sets in, and has its full size, however close members are
# Nesterov's schedule k / (k + 3). A model moves most in the first periods of a run, and repeating that overshoots.
NESTEROV_OFFSET = 3
RATE_REDUCTION_MAX = 0.6  # of the rate of members that are far apart, while no momentum makes up for it yet
# Members start from one model, and a high rate harms most before they have mixed. So the first distances count more.
FIRST_WINDOW_GROWTH = 5


@dataclass
class State:
    """One member's state. A rule of your own may subclass it, or add attributes. The node keeps the fields current."""

    layout: Layout
    measured: Disagreement
    _: KW_ONLY
    scale: float = 1.0  # s, the factor of `train.scaling` on the learning rate
    distance: float = 0.0  # |peer's model - ours| / |ours|, in peers' offers; it rises at once, and falls slowly
    budget: float = math.inf  # bits per parameter and step that the link allows; infinite where it is no limit
    round_trip: int = 0  # steps from our last answered offer to its answer
    run_steps: float = math.inf  # that this member would make in the whole run, at its present speed
    candidates: Candidates | None = None  # the blocks that `Rule.offer` scores

    @property
    def bytes_per_step(self) -> float:
        """The budget, for the whole model."""
        return self.budget * self.layout.exchanged * BLOCK / 8


class Controls(NamedTuple):
    """What the rule asks of the trainer and of the node, until its next step."""

    share: float  # of the model to offer per step, above 0; CPU time, delay and bandwidth may allow less
    heterogeneity: float = 0.0  # h, 0 to 1
    rank: int = 0  # directions for each tensor in low-rank averaging
    rate: float = 1.0  # factor on the learning rate
    renormalisation: float = 0.0  # from 0, batch normalisation, to 1, batch renormalisation
    second_moments: float = 0.0  # the share of offers that carry the factors of Adam's; above 0, others have means
    outer_momentum: float = 0.0  # mu, for the blocks of the next exchanges: 0 to below 1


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
    # Their differences return within a few steps, so they pay only if they are frequent. A slow link gets as many
    # directions as take all its bytes for so many steps.
    projection_steps: float = 6.0
    # What a step leaves of momentum: its projections count that much less for each step of delay (0: none are sent).
    momentum_decay: float = 0.9
    second_moments: float = 0.34  # the share of offers that carry the factors of Adam's (0: no form of them)

    # Adam divides by the size of a member's own gradients, most of which the other members' cancel. So its rate grows
    # by up to this factor (1: not at all), as far as the period allows.
    adam_rate: float = 4.0
    adam_period: float = 160.0  # from which the factor is 1

    # Members that mix rarely or are far apart make shorter steps, and outer momentum makes up for them (0: neither).
    # That sets in at a third of this distance.
    outer_momentum: float = 0.7
    distance_full: float = 0.3

    annealing: float = 0.25  # the last share of a run, in which the rate falls to let the models meet
    renormalisation: bool = True  # else a batch's statistics tell the network whose classes to expect

    def init(self, layout: Layout) -> State:
        """The state of a member that starts."""
        return State(layout, Disagreement(layout, self.window_steps, self.memory_windows))

    def heterogeneity(self, state: State) -> float:
        """h: 0 for IID data, up to 1."""
        return _ramp(state.measured.persistence, self.persistence_iid, self.persistence_full)

    def separation(self, state: State) -> float:
        """0 for members that stay close, or hardly mix at all; up to 1 for those that mix and are far apart."""
        period = state.measured.recent_period
        periods = state.run_steps / period if 0 < period < math.inf else 0.0
        distance = state.distance * (FIRST_WINDOW_GROWTH if state.measured.spread is None else 1)
        return _ramp(distance, self.distance_full / 3, self.distance_full) * _ramp(periods, *PERIODS_FOR_MOMENTUM)

    def momentum(self, state: State, progress: float) -> float:
        """mu: 0 for members that are close and mix often, or do not mix at all. progress: of the run, 0 to 1."""
        period = state.measured.recent_period
        if not 0 < period < math.inf or state.run_steps == math.inf:
            return 0.0
        periods = max(0.0, progress * state.run_steps / period - 0.5)  # since an average block's first exchange
        strength = max(self.separation(state), _ramp(period, *RARE_PERIODS))
        return min(self.outer_momentum * strength, periods / (periods + NESTEROV_OFFSET))

    def affordable_share(self, state: State) -> float:
        """The share of the densest exchanges that the budget pays for: below 1 on a slow link."""
        return min(1.0, state.budget / (EXCHANGE_BITS * self.share_max))

    def step(self, state: State, x: Floats, steps: int) -> None:
        """The optimizer has made so many steps since the last call. x: float32[blocks, BLOCK]; a rule may change it."""
        state.measured.on_steps(x, steps)

    def offer(self, state: State, drift: Floats) -> Floats:
        """Scores, float32[blocks] and not negative: the blocks with the highest ones are offered.

        drift: float32[blocks], the squared distance that each has moved since its last exchange.
        """
        return drift if state.candidates is None else drift * state.candidates.weights()

    def exchange(self, state: State, blocks: Blocks, update: Floats) -> None:
        """An exchange has added update, float32[n, BLOCK], to these blocks, int32[n]. It is 0 at untrained values."""
        state.measured.on_update(blocks, update)

    def is_delayed(self, round_trip: int) -> bool:
        """Whether answers that take so many steps come too late to show h, and out of date for projections."""
        return round_trip > self.window_steps

    def weights(self, awaited: int, round_trip: int) -> tuple[float, float]:
        """How far both sides move towards each other's projections, 0 to 0.5: those of x, and of the momentum.

        awaited: our other offers that are unanswered. round_trip: in steps. Projections of all these offers, and of the
        peers' own, remove the same difference, so they share it, as Metropolis weights do (Xiao & Boyd 2004).
        Under delay, each answer moves x from where it is by then (mixing/projecting.py), so none repeats another.
        """
        weight = 1 / (2 + max(1, awaited))
        return 1 / 3 if self.is_delayed(round_trip) else weight, 1.5 * weight * self.momentum_decay ** max(
            1, round_trip
        )

    def controls(self, state: State, progress: float) -> Controls:
        """What holds for the next step. progress: of the run, 0 to 1."""
        h, separation, measured = self.heterogeneity(state), self.separation(state), state.measured
        # The spread underrates what Adam needs, whose steps stay long however noisy they are; and delay hides h.
        effective_heterogeneity = max(h, separation) if self.is_delayed(state.round_trip) else h
        density = max(effective_heterogeneity, separation) if state.layout.is_adam else effective_heterogeneity
        momentum = self.momentum(state, progress)
        iid_share = self.share_per_spread * (1 - momentum) * measured.spread if measured.spread else self.share_max
        rate = min(1.0, (1.0 - progress) / self.annealing) if self.annealing else 1.0
        if state.layout.is_adam:
            rate *= min(self.adam_rate, max(1.0, math.sqrt(self.adam_period / measured.period)))
        rate_reduction = max(momentum, min(self.outer_momentum, RATE_REDUCTION_MAX) * separation)
        rate_factor = math.sqrt(1 - rate_reduction) if state.layout.is_adam else 1 - rate_reduction
        rank = min(RANK_MAX, self.rank and math.ceil(max(state.scale, 1 + effective_heterogeneity * (self.rank - 1))))
        affordable_rank = self.projection_steps * state.bytes_per_step / max(1, state.layout.direction_bytes)
        return Controls(
            share=min(self.share_max, (1 - density) * iid_share + density * self.share_max),
            heterogeneity=h,
            rank=int(min(rank, affordable_rank)),
            rate=((1 - h) + h * rate) * rate_factor,
            renormalisation=h * self.renormalisation,
            second_moments=self.second_moments * self.affordable_share(state),
            outer_momentum=momentum,
        )

    def reset(self, state: State) -> None:
        """x was replaced, or updates were taken back: a rule of your own forgets what belongs to the earlier x."""

    def __post_init__(self) -> None:
        for field in fields(self):  # a plain attribute of a subclass would lose against the field's default
            if (
                class_value := getattr(type(self), field.name, MISSING)
            ) is not field.default and not ismemberdescriptor(class_value):
                class_name = type(self).__name__
                raise SpecError(
                    f"class {class_name} sets {field.name}: expected it as {class_name}({field.name}={class_value!r})"
                )
        if not is_rule_name(self.name):
            raise SpecError(f"Rule(name={self.name!r}): expected {RULE_NAME_FORM}")
        if not isinstance(self.codec, Codec):
            raise SpecError(f"Rule(codec={self.codec!r}): expected a gossip.codec.Codec, such as Float32()")
        for name, (lowest, highest) in _LIMITS.items():
            value = getattr(self, name)
            if not (isinstance(value, Real) and lowest <= float(value) <= highest):
                expected = f"a number from {lowest:g} to {highest:g}"
                expected = "True or False" if isinstance(getattr(Rule, name), bool) else expected
                raise SpecError(f"Rule({name}={value!r}): expected {expected}")
        if self.persistence_iid >= self.persistence_full:
            settings = f"persistence_iid={self.persistence_iid}, persistence_full={self.persistence_full}"
            raise SpecError(f"Rule({settings}): expected the first below the second")


def _ramp(value: float, low: float, high: float) -> float:
    """0 up to `low`, 1 from `high`, and linear between them."""
    return min(1.0, max(0.0, (value - low) / (high - low)))


_LIMITS: dict[str, tuple[float, float]] = {
    **dict.fromkeys(("window_steps", "memory_windows", "adam_rate", "adam_period", "projection_steps"), (1, 10_000)),
    **dict.fromkeys(("second_moments", "momentum_decay", "annealing", "renormalisation"), (0, 1)),
    **dict.fromkeys(("persistence_iid", "persistence_full"), (-2, 2)),
    "share_per_spread": (0.001, 10_000),
    "rank": (0, RANK_MAX),
    "share_max": (0.0001, 1),
    "outer_momentum": (0, 0.9),
    "distance_full": (0.001, 10),
}
