"""Default thresholds of the defence against faulty and malicious peers (trust.py, outliers.py).

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.rule import Rule

Band = tuple[float, float]  # a rule has no effect up to the first value, and its full effect from the second
PEERS_MAX = 256  # maximum number of peers whose records are kept


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustConfig:
    """Thresholds that decide how much of a peer's update is accepted. Counts are in updates, unless named otherwise."""

    enabled: bool = True  # False accepts every update: it saves some CPU time, but one bad member can spoil the run
    # Peers that must be known before any is compared with the others. Among fewer, a peer with non-IID data looks
    # harmful: four members with three digits each would end 2 points lower. More leaves small swarms undefended.
    peers_min: int = 4
    # Number of longest-known peers that set the baseline. Higher lets an attacker's new keys shift it; lower lets a few
    # bad neighbours be its majority.
    baseline_peers: int = 13
    # Observations needed before a statistic is used. Also the averaging window of vectors, which go stale quickly.
    # Lower makes verdicts noisy; higher gives a bad peer more unchecked updates.
    known_from: int = 4
    memory: int = 20  # averaging window of scalar statistics; lower detects harm sooner, but less reliably
    # An update's norm and persistence count as ordinary up to this multiple of the baseline. With one class each,
    # honest peers have a persistence of 0.1 to 0.24. Higher gives attackers more room.
    ordinary_ratio: float = 1.5

    # -- Without common samples: a peer's distance, as a multiple of the median peer's --

    # A peer is an outlier beyond this multiple of the largest median distance so far. The only holder of a class
    # reaches 4 while it is ignored, so lower locks it out; a learning rate 100 times too high gives 20 or more.
    outlier_ratio: float = 6.0
    # A peer that is as far away as an unrelated model is an outlier beyond this multiple of the current median.
    # Accepted honest peers stay near 1.3, and random weights give 3 to 4 when members are far apart themselves.
    unrelated_ratio: float = 2.0
    # A peer is reported to the user once its ignored updates outnumber its accepted ones by this count. Honest peers
    # collect a few at the start of a run.
    report_from: int = 12

    # -- Trials: the loss on common samples with an update and without it --

    # An update gets a trial if its norm exceeds this multiple of the baseline. Few honest updates reach 1.5 after the
    # first steps. Lower costs trials, and higher admits more harm in a single update.
    length_ratio_max: float = 3.0
    # If our training loss jumps by this many standard deviations, all updates since the last step get a trial. Lower
    # costs trials for ordinary hard batches; higher misses harmful updates of ordinary norm.
    loss_jump_sigmas: float = 5.0
    # A suspect peer's update gets a trial if it covers this share of the model, as in the final averaging. There, any
    # gradient suggests that averaging helps, and no step is left to repair harm. Lower costs more trials.
    wide_share: float = 0.25
    trial_samples: int = 128  # fewer are faster, but on two dozen samples honest members seem to do harm
    # An update is reverted if it raises the loss by more than the first number times the loss, plus the second. Lower
    # reverts honest non-IID updates; higher admits more harm per update.
    loss_tolerance: tuple[float, float] = (0.05, 0.005)
    # Replaces `loss_tolerance` until `peers_min` peers are known. Also, a peer is reported if its loss steadily exceeds
    # ours by the first number, as a share: a newcomer lags by 0.1 to 0.2, and a member with wrong labels by 0.5 to 0.8.
    gross_harm: tuple[float, float] = (0.35, 1.0)
    # Number of updates that are ignored after a reverted one; it doubles each time. The same number of a new peer's
    # updates get a trial, since an ignored peer may return under a new key. Higher costs an honest peer more after a
    # false alarm, and more trials at every join.
    probation: int = 4

    # -- A peer's record: its effect on the loss, and its persistence (the cosine between its updates) --

    # Steps between gradients on the common samples. They take 1.6 % of the training time; rarer ones are staler.
    gradient_every_steps: int = 64
    # By how many standard errors a peer's mean effect may exceed both 0 and the median peer's. The median alone is no
    # measure: nodes with non-IID data lower the loss by very different amounts. Lower doubts honest IID peers.
    harm_sigmas: Band = (2.5, 4.0)
    # Excess over ordinary persistence. Of sixteen nodes, most honest ones are within 0.03; those with wrong labels
    # reach 0.1, and those that shift all weights 0.25.
    persistence: Band = (0.06, 0.1)
    # A peer is reported if it has a reverted update and exceeds this persistence. The `pull` attack has 0.4 to 0.6.
    report_persistence: float = 0.3
    # Trust in a persistent peer falls as the cosine between its updates and fresh gradients exceeds the baseline by
    # this much. Honest peers are within 0.03.
    unhelpful: Band = (0.01, 0.035)
    # A peer whose cosine with fresh gradients is below this is trusted, however much more others help: on old
    # gradients, a fast member with a class of its own may seem to do harm. Closer to 0 clears attackers too.
    helpful_cosine: float = -0.04
    # A peer with updates of ordinary norm is trusted if its model's loss seems within this share of ours. Honest
    # members on a small table differ by 0.01 to 0.1. Higher exempts subtle attackers.
    same_loss_share: float = 0.1

    @property
    def horizon(self) -> int:
        """The number of updates that fill the averaging windows of `peers_min` peers.

        A peer that first appears after that counts as new. A peer that is silent for that long leaves the baseline,
        before an attacker's abandoned keys can become its majority.
        """
        return self.memory * self.peers_min


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyConfig:
    """The update rule and the defence, for any trainer."""

    rule: Rule = field(default_factory=Rule)
    trust: TrustConfig = field(default_factory=TrustConfig)


DEFAULT_POLICY = PolicyConfig()
BUILT_IN_TRAINER = EXTERNAL_TRAINER = DEFAULT_POLICY  # aliases from version 0.4.0
