"""The thresholds of the defence (trust.py, outliers.py), with the defaults that ship.

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.rule import Rule

Band = tuple[float, float]  # a rule has no effect up to the first value, and its full effect from the second
PEERS_MAX = 256  # that are remembered


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustConfig:
    """How far a peer's updates are followed. Counts are of updates, unless the name says otherwise."""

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

    # -- Without common samples: a peer's distance, as a multiple of the median peer's --

    # Of the run's largest median. The only holder of a class reaches 4 while it is ignored, so lower locks it out; a
    # learning rate that is 100 times too high gives 20 or more.
    outlier_ratio: float = 6.0
    # Of the present median, for a peer that is as far as an unrelated model. Honest peers that are followed stay near
    # 1.3, and random weights give 3 to 4 where members are far apart themselves.
    unrelated_ratio: float = 2.0
    # Ignored updates, less followed ones, after which a peer is named. Honest ones collect a few as a run begins.
    report_from: int = 12

    # -- Trials: the loss on common samples with an update and without it --

    # An update this many times as long as the baseline is tried. Few honest updates after the first steps reach 1.5.
    # Lower costs trials, and higher admits more in a single update.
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

    @property
    def horizon(self) -> int:
        """Updates that fill the memory of the smallest baseline. A peer that appears later is new.

        One that is silent so long leaves the baseline, before an attacker's abandoned keys can become its majority.
        """
        return self.memory * self.peers_min


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyConfig:
    """The update rule and the defence, for any trainer."""

    rule: Rule = field(default_factory=Rule)
    trust: TrustConfig = field(default_factory=TrustConfig)


DEFAULT_POLICY = PolicyConfig()
BUILT_IN_TRAINER = EXTERNAL_TRAINER = DEFAULT_POLICY  # its names in version 0.4.0
