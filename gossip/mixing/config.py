"""The thresholds of the exchange policy (policy.py), with the defaults that ship.

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them, and
switches each rule off in turn.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.rule import Rule

Band = tuple[float, float]  # a rule has no effect up to the first value, and its full effect from the second


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustConfig:
    """How far a peer's updates are followed: trust.py. Counts are of updates, unless the name says otherwise."""

    enabled: bool = True  # False follows every peer: it saves some CPU time, and one bad member can spoil the run

    # -- Whom peers are compared with --

    # Peers that must be known before any is compared with the others. Among fewer, a peer with non-IID data looks
    # harmful: four members with three digits each would end 2 points lower. More leaves small swarms undefended.
    peers_min: int = 4
    # The longest-known peers, so many of them, set the baseline. More gives new keys a say in it; fewer lets a few bad
    # neighbours be its majority.
    baseline_peers: int = 13
    # Updates by others after which a silent peer leaves the baseline. Lower drops slow peers; higher keeps stale ones.
    baseline_timeout: int = 100
    # Updates between two computations of the baseline, which costs more than judging one update. Higher lags behind.
    baseline_every: int = 16

    # -- Trials: the loss on common samples with an update and without it --

    # An update this many times as long as the baseline is tried; without common samples it is cut to that length. Few
    # honest updates after the first steps reach 1.5. Lower costs trials, and higher admits more in a single update.
    length_ratio_max: float = 3.0
    # A jump of the loss on our own batch by so many standard deviations has the updates since the last step tried.
    # Lower costs trials for ordinary hard batches; higher misses harmful updates of ordinary length.
    loss_jump_sigmas: float = 5.0
    loss_jump_from_steps: int = 10  # until the deviation is known; fewer gives false alarms, more a blind start
    own_loss_weight: float = 0.05  # of the newest batch in that mean; higher follows faster, and is noisier
    # A doubted peer's update is tried if it covers this share of the model, as in the final averaging: there any
    # gradient says that averaging helps, and no step is left to repair harm. Lower costs more trials.
    wide_share: float = 0.25
    # A peer counts as new if it appears after so many updates by all, and its first updates are tried. Otherwise an
    # ignored peer could return under a new key. More trials cost CPU time at every join.
    new_peer_after: int = 200
    new_peer_trials: int = 3
    trial_samples: int = 128  # fewer are faster, but by two dozen samples honest members seem to do harm
    # An update is reverted if it raises the loss above the first number times the loss, plus the second. Lower reverts
    # honest non-IID updates; higher admits more harm per update. The wider one holds until `peers_min` are known.
    loss_tolerance: tuple[float, float] = (1.05, 0.005)
    loss_tolerance_few_peers: tuple[float, float] = (1.5, 1.0)
    # Updates of a peer that are ignored after a reverted one, doubling with each further one up to the maximum. More
    # saves trials of a bad peer, and costs an honest one more after a false alarm.
    ignored_first: int = 4
    ignored_max: int = 4096

    # -- Steady harm: the first-order effect of a peer's updates on the loss --

    # Steps between two gradients on common samples, and steps at the start that each have one. With 64 they take 1.6 %
    # of the steps' time; rarer ones are staler.
    gradient_every_steps: int = 64
    gradients_at_start: int = 2
    gradient_weight: float = 0.25  # of the newest gradient in their mean; higher is fresher, and noisier
    effect_weight: float = 0.03  # of a peer's newest update in its mean effect; higher finds out sooner, less surely
    effect_known_from: int = 6  # fewer judges by chance; more gives a bad peer more free updates
    # By how many standard errors a peer's mean effect may exceed both 0 and the median peer's. In 1,500 steps of eight
    # honest nodes the worst pair reached 3.2 with IID data, and 0.5 with Dirichlet(0.3). The median alone is no
    # measure: nodes with non-IID data lower the loss by such different amounts that some were 8 above it.
    harm_sigmas: Band = (2.5, 4.5)

    # -- Persistence: the cosine between a peer's update and its earlier ones --

    direction_weight: float = 0.3  # of the newest update in a peer's mean direction; lower remembers longer
    cosine_weight: float = 0.1  # of the newest cosine in its mean; higher reacts sooner, and is noisier
    persistence_known_from: int = 3  # fewer judges by chance
    # Excess over the baseline's persistence. Of sixteen nodes, most honest ones are within 0.03; those with wrong
    # labels reach 0.1, and those that shift all weights 0.25.
    persistence: Band = (0.06, 0.1)
    # This multiple of the baseline's persistence is no excess: with one class each, honest peers have 0.1 to 0.24.
    # Higher gives attackers more room where data are non-IID.
    persistence_ratio_max: float = 1.5
    # A persistent peer is followed less by this excess of its cosine with fresh gradients over the baseline's. Honest
    # peers are within 0.03.
    unhelpful: Band = (0.01, 0.035)
    # A peer whose cosine with fresh gradients is below this is followed, however much more others help: by old
    # gradients, a fast member with a class of its own may seem to do harm. Closer to 0 clears attackers too.
    helpful_cosine: float = -0.04
    # A doubted peer's first updates each get a fresh gradient, then one in so many. Each costs a step.
    checks_at_first: int = 4
    check_every: int = 6
    doubt_min: float = 0.25  # 0 to 1; less doubt is not worth a fresh gradient, and the peer is followed in full

    # -- Exemptions from the last two rules --

    # A peer is exempt if its model's loss seems within this share of ours, and its updates are at most that many times
    # as long as the baseline. Honest members on a small table differ by 0.01 to 0.1. Higher exempts subtle attackers.
    same_loss_share: float = 0.1
    ordinary_length_ratio: float = 1.5
    # After so many updates without doubt only one in so many is judged, which saves CPU time and finds out later. The
    # peer's excess persistence must be below the last number: without that, five of sixteen members with wrong labels
    # cost 3 points more with Dirichlet(0.3).
    proven_from: int = 12
    proven_judged_every: int = 3
    proven_persistence_max: float = 0.02

    # -- When a peer is reported as harmful. Lower values report sooner, and honest members more often. --

    report_strikes: int = 4  # reverted updates, less those that passed a trial since
    report_from: int = 25  # judged updates before either of the next two counts
    report_persistence: float = 0.3  # with which one strike is enough; a peer that pulls one way has 0.4 to 0.6
    # For steady harm, the share by which its model's loss must seem to exceed ours. A member that has just joined lags
    # behind by 0.1 to 0.2; with wrong labels it is 0.5 to 0.8.
    report_loss_share: float = 0.35


@dataclass(frozen=True, slots=True, kw_only=True)
class HeterogeneityConfig:
    """Whether members' data are IID: heterogeneity.py. Counts are of exchanges."""

    # Total variation distance between a shard's labels and the held-out ones up to which data count as IID, plus what
    # chance explains, but at most the second number. Higher saves bytes on mildly non-IID data, and costs accuracy.
    label_distance: float = 0.1
    label_distance_max: float = 0.3
    # Without comparable labels: the cosine between an update and earlier ones. Three members with different digits have
    # 0.1 to 0.5, four with different kinds of text 0 to 0.35, and IID members -0.04 to -0.2
    # (analysis/bench/torch_unlike.py). Between the two values nothing is concluded.
    iid_below: float = -0.03
    non_iid_above: float = 0.03
    known_from: int = 20  # until then data count as non-IID: to learn that late costs more than some bytes
    direction_weight: float = 0.2  # of a block's newest update in its mean; lower remembers longer
    cosine_weight: float = 0.02  # of the newest exchange in the cosine; higher reacts sooner, and is noisier
    # Above this cosine data count as non-IID for so many exchanges, or so many times as many as there have been,
    # because dense exchanges and corrections remove the very signal. Longer costs more bytes after a false alarm.
    latch_above: float = 0.07
    latch_for: int = 1_000
    latch_growth: int = 3
    # In the first exchanges only clear evidence counts, also for corrections: whoever began a moment earlier pulls the
    # others steadily. IID members reach 0.13 then, and members with different classes 0.4 or more. Clear evidence is
    # passed on to all members (protocol/exchanging/non_iid_reports.py).
    latch_from: int = 60
    clear_above: float = 0.3
    # Steps before anything acts on non-IID data. Running statistics take about as many to forget their initial values.
    acts_from_steps: int = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class DriftConfig:
    """The correction of drift between exchanges: drift.py."""

    enabled: bool = True  # it takes as much memory as the model, and twice that in the built-in trainer
    # The period is the number of steps in which as many blocks are mixed as the model has.
    # The largest share of a member's own steps that is held back, and the most for that share times the period, which
    # is about how many steps old gradients are. Less leaves drift; with more, x overshoots. Adam's steps are bounded,
    # so it bears more.
    held_share: float = 0.5
    held_share_adam: float = 0.6
    lag_steps: float = 1.5
    lag_steps_adam: float = 3.0
    # Longer periods get no correction: it would hardly hold back anything.
    period_max: float = 8.0
    period_max_adam: float = 24.0
    # Adam divides by the size of a member's own gradients, which is far above that of all members' mean gradient, so
    # the mean model learns too slowly. Below this period its learning rate grows as 1 / sqrt(period), up to a limit,
    # so that members drift equally far between exchanges. Higher values make x overshoot.
    faster_below: float = 8.0
    rate_factor_max: float = 2.0
    # What is left at least of a block's range after an exchange, while non-IID data are mixed that often. Their drift
    # comes in bursts, and a block that cannot be read drifts on just when it matters. Higher quantises more coarsely.
    range_kept: float = 0.97
    # The last share of a run, in which the learning rate of a user's loop falls linearly, and the factor at which it
    # stops, since the end is only estimated. Longer gives up steps; a tenth leaves the swings no time to settle.
    annealing_share: float = 0.25
    annealed_to: float = 0.02
    ends_at: float = 1.5  # times the longest periods; closer to 1 switches back and forth
    memory_periods: float = 4.0  # over which the period is measured; fewer are noisy, and more end the correction late


@dataclass(frozen=True, slots=True, kw_only=True)
class ControlVariatesConfig:
    """The correction of steady drift: control_variates.py. With the built-in trainer's SGD it costs accuracy."""

    enabled: bool = False  # it takes as much memory as the model
    # Share of an update that is added to each later step. Copies of a user's model are some steps old, so more
    # overshoots: with 0.03 three members with different digits ended lower than with none
    # (analysis/bench/torch_unlike.py).
    gain: float = 0.015
    # At most this share of an update is added until the block's next exchange. From 2 on, members oscillate ever
    # further where exchanges are rare.
    share_max: float = 0.25
    # What is left of a correction after a step, and after an exchange. Closer to 1 corrects more fully, but keeps for
    # longer what a lost answer has left behind.
    kept_per_step: float = 0.997
    kept_per_exchange: float = 0.99
    period_decay: float = 0.8  # of the longest recent period between a block's exchanges; higher is more cautious


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferConfig:
    """Which blocks are offered: those that drifted most since they were last mixed."""

    # Under Adam all parameters move about equally far, so weight a block's drift by the size of its gradients. Three
    # members with different digits end 0.1 to 0.2 point higher for the same bytes. It costs a pass over the moments.
    by_importance: bool = False
    importance_min: float = 0.03  # lower starves blocks that hardly matter; these must drift six times as far


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyConfig:
    """All of the above. The defaults are those of the built-in trainer."""

    rule: Rule = field(default_factory=Rule)
    trust: TrustConfig = field(default_factory=TrustConfig)
    heterogeneity: HeterogeneityConfig = field(default_factory=HeterogeneityConfig)
    drift: DriftConfig = field(default_factory=DriftConfig)
    control_variates: ControlVariatesConfig = field(default_factory=ControlVariatesConfig)
    offer: OfferConfig = field(default_factory=OfferConfig)


BUILT_IN_TRAINER = PolicyConfig()
EXTERNAL_TRAINER = PolicyConfig(
    control_variates=ControlVariatesConfig(enabled=True), offer=OfferConfig(by_importance=True)
)
