"""The default update rule: pairwise averaging of a few blocks, and of every tensor in a few directions.

In the formulas below, x is one member's model, and `progress` is the completed fraction of the run. disagreement.py
measures three quantities. The *period* tau is the number of steps in which the whole model is averaged once. The
*spread* q is the size of the exchanges' updates, relative to how far the model has moved. The *persistence* rho is the
cosine between recent and older updates, which is high if the data are non-IID. The other names are fields of `Rule` and
`State`.

    heterogeneity   h = clip((rho - persistence_iid) / (persistence_full - persistence_iid), 0, 1)
    separation      g = clip((3 distance / ((1 - h) + h b) / distance_full - 1) / 2, 0, 1), if the run lasts several
                    periods
    rarity          s = clip((tau - 20) / 40, 0, 1), or with Adam clip((tau - 15) / 15, 0, 1)
    outer momentum  mu = min(outer_momentum s, k / (k + 3)), after k periods
                    r = 0.3 max(h, s) of each update is repeated, or 0.3 for Adam
    step            x += the optimizer's step, at ((1 - h) + h a b) c times its learning rate
                    a = min(1, (1 - progress) / annealing);   b = clip(gain / scale, 1, adam_rate) for Adam
                    c = 1 - max(mu, min(outer_momentum, 0.6) g s), or the square root of this for Adam
    loss            l (logit-adjusted loss) + (1 - l) (plain loss), where l <= 1 - (1 - logit_adjustment) / scale
    offer           a fraction (1 - n) (1 - mu) share_per_spread q + n share_max of the blocks per step is needed,
                    where n = h, or n = max(h, g) with Adam or long round trips. candidates.py weights the blocks.
                    Each tensor is also projected on max(scale, 1 + h (rank - 1)) directions, if bandwidth allows.
                    With long round trips, max(h, g) replaces h in this number, and with bytes to spare, 1 does.
                    With Adam, IID data and a slow link, offers hold nothing but blocks.
    exchange        blocks: outer_momentum.py;   then d = codec((x_peer - x) / 2);   x += d, and the peer subtracts d
                    On a slow link, both x in d lie a few steps ahead: look_ahead.py.
                    projections: low_rank.py.   Adam's second moments: factored_moments.py

If members average often and have h = 0, the rule changes neither the learning rate nor batch normalisation.
"""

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
from gossip.rule.candidates import Candidates
from gossip.rule.disagreement import Disagreement
from gossip.rule.layout import Blocks, Floats, Layout
from gossip.rule.low_rank import STALE_STEPS
from gossip.rule.outer_momentum import REPEATED_SHARE
from gossip.swarm.protocol.interface.messages import DEFAULT_RULE, RULE_NAME_FORM, is_rule_name

EXCHANGE_BITS = 7  # bits per value in an offer and its answer together
# (low, high) run lengths, in periods. Outer momentum needs a few periods to build up before it compensates for a lower
# learning rate. So the separation g is 0 in a run of at most `low` periods, and has its full value from `high` periods.
RUN_LENGTH_RAMP_PERIODS = 1, 4
# (low, high) periods, in steps. Outer momentum ramps up as the period grows from `low` to `high`. Below that, it would
# only add to the optimizer's own momentum, which makes SGD oscillate and a GAN collapse.
PERIOD_RAMP_STEPS = 20, 60
ADAM_PERIOD_RAMP_STEPS = 15, 30  # Adam bears it sooner: with a period of 24, a transformer saves an eighth of its steps
# Nesterov's schedule k / (k + 3). A model moves most in the first periods of a run, and a high momentum would then
# overshoot.
NESTEROV_OFFSET = 3
# The largest fraction by which distance alone lowers the learning rate, while outer momentum is still building up.
RATE_REDUCTION_MAX = 0.6
# Factor on the distance during the first measurement window. Members start from the same model, so their distance is
# still small just when a high learning rate does the most harm.
FIRST_WINDOW_DISTANCE_FACTOR = 5


@dataclass
class State:
    """One member's state. A rule of your own may subclass it, or add attributes. The node keeps the fields current."""

    layout: Layout
    measured: Disagreement  # the measured period, spread and persistence
    _: KW_ONLY
    gain: float = 1.0  # the factor by which the swarm lets this member raise its learning rate (gain.py)
    scale: float = 1.0  # the factor that `train.scaling` applies: the gain, or 1
    # Moving average of |peer's model - our model| / |our model|, measured from peers' offers. It rises fast and falls
    # slowly.
    distance: float = 0.0
    budget: float = math.inf  # bandwidth in bits per parameter and step; infinite if the link is not a bottleneck
    round_trip: int = 0  # steps from our last answered offer to its answer
    run_steps: float = math.inf  # steps that this member would make in the whole run, at its current speed
    candidates: Candidates | None = None  # the blocks that `Rule.offer` scores

    @property
    def bytes_per_step(self) -> float:
        """The link's budget in bytes per step, for the whole model."""
        return self.budget * self.layout.exchanged * BLOCK / 8


class Controls(NamedTuple):
    """The settings that the rule gives the trainer and the node. They apply until its next step."""

    share: float  # share of the model that needs to be offered per step, above 0
    heterogeneity: float = 0.0  # h, 0 to 1
    rank: int = 0  # directions for each tensor in low-rank averaging
    rate: float = 1.0  # factor on the learning rate
    renormalisation: float = 0.0  # from 0, batch normalisation, to 1, batch renormalisation
    # The fraction of offers that carry the row and column means of Adam's second moments. If it is above 0, a model
    # that cannot use this format sends one mean for each 32 values instead.
    second_moments: float = 0.0
    outer_momentum: float = 0.0  # mu, for the blocks of the next exchanges: 0 to below 1
    repeated_share: float = REPEATED_SHARE  # r, the share of an exchange's update that outer momentum repeats: 0 to 1
    logit_adjustment: float = 0.0  # l, the weight of the built-in trainer's logit-adjusted loss: 0 to below 1
    look_ahead: float = 0.0  # the most steps by which exchanges look ahead (look_ahead.py)


@dataclass(frozen=True, kw_only=True)
class Rule:
    """The update rule's hyperparameters and hooks. To change the rule, subclass it and give it another name.

    Many members may share one `Rule`, so keep all mutable state in the `State`. Members train together only if both
    their rules' names and their codecs' names match. Raises SpecError for a setting that is out of range.

    Example:
        >>> import numpy as np, gossip.arrays
        >>> frugal = Rule(headroom=1)  # sends only what the update rule needs
        >>> with gossip.arrays.join(np.zeros(8), steps=100, rule=frugal, listen="127.0.0.1:0") as swarm:
        ...     swarm.step(swarm.params + 1).sum().item()
        8.0
    """

    name: str = DEFAULT_RULE
    codec: Codec = LATTICE

    # Settings of disagreement.py. A measurement window is as long as the time constant of the optimizer's momentum. The
    # persistence of members with IID data stays below `persistence_iid`. At `persistence_full`, h reaches 1.
    window_steps: int = 10
    memory_windows: float = 4.0
    persistence_iid: float = 0.1
    persistence_full: float = 0.3

    # These two settings give the fraction of the model that a member needs to offer per step.
    share_per_spread: float = 0.25
    share_max: float = 0.05
    # A member offers up to this multiple of that fraction, as far as time and bandwidth are to spare. See
    # `allowed_headroom`.
    headroom: float = 64.0

    # Number of directions on which each tensor is projected (0: none). A direction costs half a byte per column and
    # seven bytes per row of the tensor.
    rank: int = 3
    # Models drift apart again along these directions within a few steps, so projections help only if they are frequent.
    # On a slow link, the rank is limited so that one set of projections uses at most the bandwidth of this many steps.
    projection_steps: float = 6.0
    # Decay of momentum per step. The mixing weight of momentum projections falls by this factor for each step of delay
    # (0: momentum projections are not sent).
    momentum_decay: float = 0.9
    # The share of offers that carry the factors of Adam's second moments (0: second moments are never averaged).
    second_moments: float = 0.34

    # Adam normalises each step by the size of the member's own gradients. With non-IID data these gradients mostly
    # cancel between members, so the averaged model moves too slowly. Adam's learning rate is therefore multiplied by
    # the gain even if the swarm does not scale its rate, but at most by this factor (1: not at all).
    adam_rate: float = 4.0

    # The largest outer momentum. Members that average rarely lower their learning rate, and outer momentum compensates
    # (0 disables both). They do so from the start if they are beyond a third of the relative distance `distance_full`.
    outer_momentum: float = 0.7
    distance_full: float = 0.3

    # The most steps by which exchanges on a slow link look ahead (0: none). With 10, a transformer ends no better.
    look_ahead: float = 7.0

    # The final fraction of a run, in which the learning rate of non-IID members decays so that their models converge.
    annealing: float = 0.25
    # Whether to use batch renormalisation with non-IID data. Without it, a model learns to rely on batch statistics,
    # which reveal the member that a batch comes from, and thus the classes to expect.
    renormalisation: bool = True
    # The weight of the logit-adjusted loss, which corrects for a member's class shares (0: the plain loss). It should
    # be the same on all members, or the classes of those with less are predicted too often.
    logit_adjustment: float = 0.5

    def init(self, layout: Layout) -> State:
        """Return a member's initial state."""
        return State(layout, Disagreement(layout, self.window_steps, self.memory_windows))

    @property
    def allowed_headroom(self) -> float:
        """`headroom`, or 1 if this rule chooses its own traffic: by its two share settings, or its own `controls`."""
        has_default_shares = (self.share_per_spread, self.share_max) == (Rule.share_per_spread, Rule.share_max)
        return self.headroom if has_default_shares and type(self).controls is Rule.controls else 1.0

    def heterogeneity(self, state: State) -> float:
        """Return the heterogeneity h of the members' data, from 0 (IID) to 1."""
        return _ramp(state.measured.persistence, self.persistence_iid, self.persistence_full)

    def separation(self, state: State) -> float:
        """Return g: 0 if members stay close or hardly mix at all, up to 1 if they mix and are still far apart.

        The distance is divided by the factor by which the rule has raised Adam's learning rate. Otherwise outer
        momentum would react to the rule's own longer steps, and amplify the swarm's movement a second time.
        """
        period = state.measured.recent_period
        periods = state.run_steps / period if 0 < period < math.inf else 0.0
        distance = state.distance * (FIRST_WINDOW_DISTANCE_FACTOR if state.measured.spread is None else 1)
        h = self.heterogeneity(state)
        distance /= (1 - h) + h * self._adam_gain(state.gain, state)
        return _ramp(distance, self.distance_full / 3, self.distance_full) * _ramp(periods, *RUN_LENGTH_RAMP_PERIODS)

    def momentum(self, state: State, progress: float) -> float:
        """Return the outer momentum mu at the run's `progress`, 0 to 1.

        It is 0 for members that mix often, or that do not mix at all.
        """
        period = state.measured.recent_period
        if not 0 < period < math.inf or state.run_steps == math.inf:
            return 0.0
        # Count the periods since a typical block's first exchange, which is half a period into the run.
        periods = max(0.0, progress * state.run_steps / period - 0.5)
        return min(self.outer_momentum * _rarity(period, state.layout), periods / (periods + NESTEROV_OFFSET))

    def affordable_share(self, state: State) -> float:
        """Return the fraction of `share_max` that the link's budget allows. It is below 1 on a slow link."""
        return min(1.0, state.budget / (EXCHANGE_BITS * self.share_max))

    def step(self, state: State, x: Floats, steps: int) -> None:
        """Update the state after optimizer steps.

        Args:
            state: The member's state.
            x: The model, float32[blocks, BLOCK]. A rule may change it in place.
            steps: The number of steps since the last call.
        """
        state.measured.on_steps(x, steps)

    def offer(self, state: State, drift: Floats) -> Floats:
        """Score the blocks for an offer. The blocks with the highest scores are offered.

        Args:
            state: The member's state.
            drift: float32[blocks], the squared distance that each block has moved since its last exchange.

        Returns:
            Non-negative scores, float32[blocks].
        """
        return drift if state.candidates is None else drift * state.candidates.weights()

    def exchange(self, state: State, blocks: Blocks, update: Floats) -> None:
        """Update the state after an exchange.

        Args:
            state: The member's state.
            blocks: The indices of the mixed blocks, int32[n].
            update: The change to these blocks, float32[n, BLOCK]. It is 0 at untrained values.
        """
        state.measured.on_update(blocks, update)

    def is_delayed(self, round_trip: int) -> bool:
        """Return whether a round trip of this many steps is so long that h is too low."""
        return round_trip > self.window_steps

    def weights(self, awaited: int, round_trip: int) -> tuple[float, float]:
        """Return the mixing weights of low-rank averaging.

        Concurrent exchanges all correct the same difference, and would overshoot together. So the weight falls with the
        number of unanswered offers, as Metropolis weights do (Xiao & Boyd 2004). If answers are stale, the weight of
        x is constant: each one is then adjusted to the current x (mixing/projecting.py), so no correction is
        repeated.

        Args:
            awaited: The number of our other offers that are unanswered.
            round_trip: The number of steps between an offer and its answer.

        Returns:
            The weights for x and for the momentum, each from 0 to 0.5.
        """
        weight = 1 / (2 + max(1, awaited))
        x_weight = 1 / 3 if round_trip >= STALE_STEPS else weight
        momentum_weight = 1.5 * weight * self.momentum_decay ** max(1, round_trip)
        return x_weight, momentum_weight

    def controls(self, state: State, progress: float) -> Controls:
        """Return the settings for the next step, at the run's `progress`, 0 to 1."""
        h = self.heterogeneity(state)
        separation = self.separation(state)
        measured = state.measured
        # Fall back on the separation in two cases. Long round trips make h too low. With Adam, the spread
        # underestimates how much averaging is needed, because Adam's steps stay large even if the gradients are mostly
        # noise.
        effective_heterogeneity = max(h, separation) if self.is_delayed(state.round_trip) else h
        max_share_weight = max(effective_heterogeneity, separation) if state.layout.is_adam else effective_heterogeneity
        momentum = self.momentum(state, progress)
        iid_share = self.share_per_spread * (1 - momentum) * measured.spread if measured.spread else self.share_max
        ample_budget = 2 * EXCHANGE_BITS * self.share_max
        has_bytes_to_spare = self.allowed_headroom > 1 and state.budget >= ample_budget
        rank_weight = 1.0 if has_bytes_to_spare else effective_heterogeneity
        wanted_rank = math.ceil(max(state.scale, 1 + rank_weight * (self.rank - 1)))
        rank = min(RANK_MAX, wanted_rank) if self.rank else 0
        affordable_rank = self.projection_steps * state.bytes_per_step / max(1, state.layout.direction_bytes)
        # Adam's members with IID data gain more from further blocks than from projections and second moments.
        is_iid = measured.is_persistence_measured and not effective_heterogeneity
        sends_only_blocks = is_iid and state.layout.is_adam and state.budget < ample_budget
        # Averaged more often than this, the second moments would keep nothing but their row and column means.
        moments_share = min(self.affordable_share(state), measured.period / self.window_steps)
        return Controls(
            share=min(self.share_max, (1 - max_share_weight) * iid_share + max_share_weight * self.share_max),
            heterogeneity=h,
            rank=0 if sends_only_blocks else int(min(rank, affordable_rank)),
            rate=self._non_iid_factor(state, h, progress) * self._rare_averaging_factor(state, momentum, separation),
            renormalisation=h * self.renormalisation,
            second_moments=0.0 if sends_only_blocks else self.second_moments * moments_share,
            outer_momentum=momentum,
            repeated_share=self._repeated_share(state, effective_heterogeneity),
            logit_adjustment=self._logit_adjustment(state),
            look_ahead=self.look_ahead if state.budget < math.inf else 0.0,
        )

    def _logit_adjustment(self, state: State) -> float:
        """Return l, the weight of the logit-adjusted loss. It is 0 until a peer has made an offer.

        A scaled rate relies on averaging to remove noise, but the drift that the plain loss causes is not noise. So
        that loss keeps the unscaled rate.
        """
        if not (self.logit_adjustment and state.distance):
            return 0.0
        return 1 - (1 - self.logit_adjustment) / max(1.0, state.scale)

    def _non_iid_factor(self, state: State, h: float, progress: float) -> float:
        """Return (1 - h) + h a b, the factor on the learning rate for non-IID data."""
        annealed = min(1.0, (1.0 - progress) / self.annealing) if self.annealing else 1.0
        return (1 - h) + h * annealed * self._adam_gain(state.gain / state.scale, state)

    def _adam_gain(self, gain: float, state: State) -> float:
        """Return b, the part of a gain that Adam gets for non-IID data. It is 1 for other optimizers."""
        return min(self.adam_rate, max(1.0, gain)) if state.layout.is_adam else 1.0

    def _rare_averaging_factor(self, state: State, momentum: float, separation: float) -> float:
        """Return c, the factor that shortens the steps of members that average rarely."""
        rarity = _rarity(state.measured.recent_period, state.layout)
        reduction = max(momentum, min(self.outer_momentum, RATE_REDUCTION_MAX) * separation * rarity)
        return math.sqrt(1 - reduction) if state.layout.is_adam else 1 - reduction

    def _repeated_share(self, state: State, heterogeneity: float) -> float:
        """Return r, the fraction of an exchange's update that outer momentum repeats.

        With SGD and frequent averaging, r is proportional to the heterogeneity. Updates between IID members are noise:
        repeating them would increase the distance, which in turn would raise the momentum further. With Adam or rare
        averaging, r is REPEATED_SHARE.
        """
        if state.layout.is_adam:
            return REPEATED_SHARE
        return REPEATED_SHARE * max(heterogeneity, _rarity(state.measured.period, state.layout))

    def reset(self, state: State) -> None:
        """Override this to discard state that depends on x. It is called after x was replaced or updates reverted."""

    def __post_init__(self) -> None:
        for field in fields(self):  # a plain attribute of a subclass would be overridden by the field's default
            class_value = getattr(type(self), field.name, MISSING)
            if class_value is not field.default and not ismemberdescriptor(class_value):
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
            raise SpecError(f"Rule({settings}): expected persistence_iid to be less than persistence_full")


def _rarity(period: float, layout: Layout) -> float:
    """Return s, from 0 for members that average often to 1."""
    return _ramp(period, *(ADAM_PERIOD_RAMP_STEPS if layout.is_adam else PERIOD_RAMP_STEPS))


def _ramp(value: float, low: float, high: float) -> float:
    """Return 0 up to `low` and 1 from `high`, and interpolate linearly between them."""
    return min(1.0, max(0.0, (value - low) / (high - low)))


_LIMITS: dict[str, tuple[float, float]] = {
    **dict.fromkeys(("window_steps", "memory_windows", "adam_rate", "projection_steps"), (1, 10_000)),
    "headroom": (1, 10_000),
    **dict.fromkeys(("second_moments", "momentum_decay", "annealing", "renormalisation"), (0, 1)),
    **dict.fromkeys(("persistence_iid", "persistence_full"), (-2, 2)),
    "share_per_spread": (0.001, 10_000),
    "rank": (0, RANK_MAX),
    "look_ahead": (0, 100),
    "share_max": (0.0001, 1),
    "outer_momentum": (0, 0.9),
    "logit_adjustment": (0, 0.99),
    "distance_full": (0.001, 10),
}
