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
    # Peers that must be known before any is compared with the others. Among fewer, a peer with non-IID data looks
    # harmful: four members with three digits each would end 2 points lower. More leaves small swarms undefended.
    peers_min: int = 4
    # The longest-known peers, so many of them, set the baseline. More gives new keys a say in it; fewer lets a few bad
    # neighbours be its majority.
    baseline_peers: int = 13
    # Observations before anything is concluded from them. Vectors, which are soon out of date, are averaged over as
    # many. Fewer judge by chance; more give a bad peer more free updates.
    known_from: int = 4
    memory: int = 20  # observations over which numbers are averaged; fewer find out sooner, and less surely
    # Up to this multiple of the baseline, length and persistence are ordinary: with one class each, honest peers have a
    # persistence of 0.1 to 0.24. Higher gives attackers more room.
    ordinary_ratio: float = 1.5

    # -- Trials: the loss on common samples with an update and without it --

    # An update this many times as long as the baseline is tried; without common samples it is cut to that length. Few
    # honest updates after the first steps reach 1.5. Lower costs trials, and higher admits more in a single update.
    length_ratio_max: float = 3.0
    # A jump of the loss on our own batch by so many standard deviations has the updates since the last step tried.
    # Lower costs trials for ordinary hard batches; higher misses harmful updates of ordinary length.
    loss_jump_sigmas: float = 5.0
    # A doubted peer's update is tried if it covers this share of the model, as in the final averaging: there any
    # gradient says that averaging helps, and no step is left to repair harm. Lower costs more trials.
    wide_share: float = 0.25
    trial_samples: int = 128  # fewer are faster, but by two dozen samples honest members seem to do harm
    # An update is reverted if it raises the loss by more than the first number times the loss, plus the second. Lower
    # reverts honest non-IID updates; higher admits more harm per update.
    loss_tolerance: tuple[float, float] = (0.05, 0.005)
    # The same until `peers_min` are known. A peer is reported if its model's loss steadily exceeds ours by this share:
    # a member that has just joined lags behind by 0.1 to 0.2, and one with wrong labels by 0.5 to 0.8.
    gross_harm: tuple[float, float] = (0.35, 1.0)
    # Updates that are ignored after a reverted one, doubling each time. As many of a new key's are tried, since an
    # ignored peer may return under one. More costs an honest peer more after a false alarm, and trials at every join.
    probation: int = 4

    # -- A peer's record: its effect on the loss, and its persistence (the cosine between its updates) --

    gradient_every_steps: int = 64  # on common samples; that takes 1.6 % of the steps' time, and rarer ones are staler
    # By how many standard errors a peer's mean effect may exceed both 0 and the median peer's. The median alone is no
    # measure: nodes with non-IID data lower the loss by very different amounts. Lower doubts honest IID peers.
    harm_sigmas: Band = (2.5, 4.0)
    # Excess over ordinary persistence. Of sixteen nodes, most honest ones are within 0.03; those with wrong labels
    # reach 0.1, and those that shift all weights 0.25.
    persistence: Band = (0.06, 0.1)
    report_persistence: float = 0.3  # with this and a reverted update a peer is reported; one that pulls has 0.4 to 0.6
    # A persistent peer is followed less by this excess of its cosine with fresh gradients over the baseline's. Honest
    # peers are within 0.03.
    unhelpful: Band = (0.01, 0.035)
    # A peer whose cosine with fresh gradients is below this is followed, however much more others help: by old
    # gradients, a fast member with a class of its own may seem to do harm. Closer to 0 clears attackers too.
    helpful_cosine: float = -0.04
    # A peer with updates of ordinary length is followed if its model's loss seems within this share of ours. Honest
    # members on a small table differ by 0.01 to 0.1. Higher exempts subtle attackers.
    same_loss_share: float = 0.1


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
