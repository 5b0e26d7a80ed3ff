"""Default thresholds of the defence against faulty and malicious peers (trust.py, outliers.py).

Each node chooses its own thresholds; none is part of the wire format. `analysis/bench/ablation.py` varies them.

A *trial* measures the loss on the common samples with and without an update. A peer's *persistence* is the cosine
between its latest update and the mean of its earlier updates. The *baseline* of a statistic is its typical value among
the peers that this node has known longest.
"""

from dataclasses import dataclass, field

from gossip.rule import Rule
from gossip.rule.config import GAIN, GainConfig

Band = tuple[float, float]  # (low, high): a check has no effect up to `low`, and its full effect from `high`
PEERS_MAX = 256  # maximum number of peers whose records are kept


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustConfig:
    """Thresholds that decide how much of a peer's update is accepted. Counts are in updates, unless named otherwise."""

    enabled: bool = True  # False accepts every update: it saves some CPU time, but one bad member can spoil the run
    # Number of peers that must be known before peers are compared with each other. In a smaller group, a peer with
    # non-IID data looks harmful: four members with three MNIST digits each would lose 2 points of accuracy. A higher
    # value leaves small swarms undefended.
    peers_min: int = 4
    # Number of longest-known peers that set the baseline. With a higher value, an attacker can shift the baseline by
    # joining under new keys. With a lower value, a few bad neighbours can form the majority.
    baseline_peers: int = 13
    # Number of observations needed before a statistic is used. It is also the averaging window of vector statistics,
    # such as a peer's mean update, which go stale quickly. A lower value makes decisions noisy; a higher value gives a
    # bad peer more unchecked updates.
    min_observations: int = 4
    # Averaging window of scalar statistics. A shorter window detects harm sooner, but less reliably.
    memory: int = 20
    # An update's norm and persistence count as ordinary up to this multiple of the baseline. Without common samples,
    # longer updates are clipped. Honest peers that each train on a single class have a persistence of 0.1 to 0.24. A
    # higher value lets stronger attacks pass, and a lower one clips healthy non-IID members.
    ordinary_ratio: float = 1.5

    # -- Without common samples: a peer's distance, as a multiple of the median peer's --

    # A peer is an outlier beyond this multiple of the largest median distance so far. An honest peer that is the only
    # one to train on some class reaches a ratio of 4 while its updates are ignored, so a lower value would exclude it
    # permanently. A learning rate that is 100 times too high gives a ratio of 20 or more.
    outlier_ratio: float = 6.0
    # A peer is also an outlier if its distance exceeds both this multiple of the current median and the norm of our
    # weights, as the distance of an unrelated model does. Accepted honest peers stay near a ratio of 1.3. Random
    # weights give 3 to 4 when the members are far apart themselves.
    unrelated_ratio: float = 2.0
    # A peer is reported to the user once its ignored updates outnumber its accepted updates by this count. A few
    # updates of honest peers are ignored too, at the start of a run.
    report_from: int = 12

    # -- Trials: the loss on common samples with an update and without it --

    # An update gets a trial if its norm exceeds this multiple of the baseline. Few honest updates reach 1.5 after the
    # first steps. A lower value causes more trials; a higher value lets a single update do more harm.
    length_ratio_max: float = 3.0
    # If the training loss jumps by this many standard deviations, all updates since the last step get a trial. With a
    # lower value, hard batches cause needless trials; a higher value misses harmful updates of ordinary norm.
    loss_jump_sigmas: float = 5.0
    # A suspect peer's update gets a trial if it covers at least this fraction of the model, as updates do after the
    # last training step. For such an update the gradient always suggests that averaging helps, and no training step is
    # left to repair any harm. A lower value causes more trials.
    wide_share: float = 0.25
    # Number of samples in a trial. Smaller trials are faster, but on two dozen samples honest members seem to do harm.
    trial_samples: int = 128
    # (relative, absolute): an update is reverted if it raises the loss by more than relative * loss + absolute. Lower
    # values revert honest non-IID updates; higher values let each update do more harm.
    loss_tolerance: tuple[float, float] = (0.05, 0.005)
    # The wider (relative, absolute) tolerance that replaces `loss_tolerance` until `peers_min` peers are known. A peer
    # is also reported if its model's loss steadily exceeds this node's by the relative tolerance. The excess is 0.1 to
    # 0.2 for a member that has just joined, and 0.5 to 0.8 for a member with wrong labels.
    gross_harm: tuple[float, float] = (0.35, 1.0)
    # Number of a peer's updates that are ignored after one was reverted; it doubles with each further revert. It is
    # also the number of a new peer's first updates that get a trial, since an ignored peer may return under a new key.
    # A higher value excludes an honest peer for longer after a false alarm, and causes more trials at every join.
    probation: int = 4

    # -- A peer's record: its effect on the loss, and its persistence (the cosine between its updates) --

    # Number of steps between two gradients on the common samples. These gradients take 1.6 % of the training time. A
    # longer interval makes them staler.
    gradient_every_steps: int = 64
    # The number of standard errors by which a peer's mean effect on the loss may exceed both 0 and the median peer's
    # effect. Exceeding only the median proves nothing, because honest nodes with non-IID data lower the loss by very
    # different amounts. Lower values distrust honest IID peers.
    harm_sigmas: Band = (2.5, 4.0)
    # How far a peer's persistence may exceed the ordinary level. In a swarm of sixteen, the excess is below 0.03 for
    # most honest nodes, 0.1 for nodes with wrong labels, and 0.25 for attackers that shift all weights.
    persistence: Band = (0.06, 0.1)
    # A peer is reported if one of its updates was reverted and its persistence exceeds this value. An attacker that
    # pulls the model towards a target (`pull` in the simulator) has 0.4 to 0.6.
    report_persistence: float = 0.3
    # Trust in a peer with high persistence falls as the cosine between its updates and fresh gradients exceeds the
    # baseline by this much. A positive cosine means that the updates raise the loss. Honest peers are within 0.03.
    unhelpful: Band = (0.01, 0.035)
    # A peer is trusted if the cosine between its updates and fresh gradients is below this value, even if other peers
    # lower the loss much more. This protects a fast member with a class of its own, which may seem harmful when it is
    # judged by old gradients. A value closer to 0 would trust attackers too.
    helpful_cosine: float = -0.04
    # A peer with updates of ordinary norm is trusted if its model's estimated loss is within this fraction of this
    # node's loss. Honest members differ by 0.01 to 0.1 on a small tabular data set. A higher value exempts subtle
    # attackers.
    same_loss_share: float = 0.1

    @property
    def horizon(self) -> int:
        """The number of updates that fill the averaging windows of `peers_min` peers.

        A peer that first appears after this many updates counts as new. A peer that sends nothing for this many updates
        is dropped from the baseline, so that the keys that an attacker has abandoned cannot form a majority.
        """
        return self.memory * self.peers_min


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyConfig:
    """The update rule and the defence, for any trainer."""

    rule: Rule = field(default_factory=Rule)
    gain: GainConfig = GAIN
    trust: TrustConfig = field(default_factory=TrustConfig)


DEFAULT_POLICY = PolicyConfig()
