"""The tuned thresholds of health checks, audits and the learning-rate range test.

Each comment says what a field sets, then what a higher and a lower value cost. These trade-offs follow from the rules;
only those with figures were measured. Nothing here is sent to peers, so nodes with different values can train together.
`gossip.util.overrides` changes fields by name.

The *chance loss* is that of a model that gives every class the same probability: log(number of classes). *Full
steps* are steps weighted by their learning rate: one at a tenth of the peak rate counts as a tenth.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthConfig:
    """Thresholds at which `LossWatch` and `Health` report that a run is going wrong.

    `python analysis/bench/health.py --set NAME=VALUE` counts the missed faults and false alarms of other values.
    """

    # -- The training loss -------------------------------------------------------------------------------

    # Weight of a new loss in the moving average; 0.05 covers about 20 steps. Higher reacts sooner, but follows single
    # bad batches. Lower delays every finding.
    loss_average_weight: float = 0.05
    # Weight of a new loss in the mean deviation from that average, which is added to every limit as a margin for noise.
    # Higher lets a diverging loss widen its own margin. Lower keeps the wide margin of the first steps for longer.
    loss_spread_weight: float = 0.02
    # Steps whose mean loss shows whether the model starts untrained; at most `settling_steps`. With more, a model that
    # learns fast passes for pretrained. With fewer, one odd batch decides.
    initial_steps: int = 5
    # Steps before the average is judged at all. Higher misses an early divergence for longer. Lower takes the noise of
    # a few batches for the best loss.
    settling_steps: int = 40
    # A loss above this share of the chance loss is still near chance. Only then are tiny gradients and updates a fault;
    # a held-out loss below it shows that the model has learned. Higher misses stalled layers. Lower reports models that
    # have converged.
    near_chance_share: float = 0.5
    # The loss is too high above this multiple of the chance loss. It is the only limit with non-IID data, and before
    # anything is learned. A loss that has never been below chance must exceed this multiple of its lowest value. Higher
    # misses mild divergence. Lower reports the rise after an exchange with non-IID peers.
    above_chance_ratio: float = 1.25
    # The loss is also too high once it has lost this share of its fall from the start to its best. With non-IID data,
    # the share of the chance loss that it must exceed to confirm a high held-out loss. Higher misses a partial
    # collapse. Lower reports the fluctuation at a high but workable learning rate.
    relapse_share: float = 0.3
    # Margin on that limit, as a share of the loss at the start. Higher misses small relapses. Lower reports noise while
    # the loss has hardly fallen.
    relapse_margin_share: float = 0.05
    # Consecutive full steps above the limit before a finding. Higher reports later. Lower reports a few bad batches.
    high_loss_steps: int = 20
    # A high loss is recovering if it falls below this multiple of itself within `high_loss_steps`. Higher takes noise
    # for recovery. Lower reports a new last layer, whose loss starts above chance and falls by itself.
    recovering_ratio: float = 0.98
    # Consecutive full steps above the limit after which the finding is certain, so that a run may be ended for it.
    # Higher wastes steps on a lost run. Lower ends runs that would have recovered.
    certain_after_steps: int = 300
    # Steps after which a run must have made progress, if they amount to half as many full steps, as those of a whole
    # run do. Higher wastes steps. Lower reports models that start slowly.
    no_progress_steps: int = 1_000
    # A best loss above this share of the chance loss is no progress. Higher misses runs that learn next to nothing.
    # Lower reports hard tasks.
    no_progress_share: float = 0.9
    # With at most this many classes, "no progress" is not reported where held-out samples are at hand: such labels are
    # often barely predictable. Higher misses shuffled labels. Lower reports healthy models on noisy binary tasks.
    few_classes: int = 3
    # A run in which no member made this many steps was too short. Higher reports easy tasks that were learned as well
    # as they can be. Lower keeps quiet about half-trained models.
    enough_steps: int = 200
    # A short run is not reported if its final accuracy is at least this. The trade-off is the same.
    good_accuracy: float = 0.95

    # -- Layers ------------------------------------------------------------------------------------------

    # Steps between two checks of the layers. At 50, all checks together cost about 1 % of a step of the smallest
    # preset, and less of the others. Higher reports later. Lower costs more.
    layer_check_every_steps: int = 50
    # About how many weights of each layer a check reads. Higher costs time. Lower may hit only inactive units.
    sampled_weights: int = 4_096
    # Consecutive checks, evaluations or status reports that must agree before a finding; dead units and a zero gradient
    # need one. Higher reports later. Lower reports outliers.
    confirmations: int = 2
    # Largest healthy update of a layer in one step, relative to its weights (both RMS). Higher misses a learning rate
    # that is too high. Lower reports the first steps of layers with small initial weights.
    update_ratio_max: float = 0.1
    # Smallest healthy relative update; float32 resolves about 1e-7. Higher reports layers that learn slowly. Lower
    # misses a learning rate that is far too low.
    update_ratio_min: float = 1e-7
    # A gradient has vanished below this multiple of the largest layer's. Higher reports the first layers of healthy
    # deep networks. Lower misses layers that no longer learn.
    vanishing_gradient_ratio: float = 1e-4
    # A gradient has exploded above this multiple of the layer's recent median. Higher misses explosions. Lower reports
    # hard batches.
    exploding_gradient_ratio: float = 100.0
    # Largest healthy share of a layer's outputs that are 0 for a whole batch. Higher misses a layer that is nearly
    # dead. Lower reports activations that are merely sparse.
    dead_share_max: float = 0.9

    # -- Held-out samples and this node's data -----------------------------------------------------------

    # Standard deviations by which two accuracies must differ to count as different. Higher misses mild overfitting, and
    # takes a slightly useful model for one that guesses. Lower takes sampling noise for overfitting.
    accuracy_noise_sigmas: float = 3.0
    # Overfitting needs a held-out loss above this multiple of its best, and a lower accuracy. Higher reports later.
    # Lower reports the fluctuation of small held-out sets.
    overfit_loss_ratio: float = 1.6
    # It also needs a held-out loss above this multiple of the training loss. Higher misses overfitting under strong
    # regularisation. Lower blames overfitting where the model got worse on all data.
    overfit_gap_ratio: float = 4.0
    # This node's data are suspect if their loss is above this multiple of the held-out loss. Higher misses partly wrong
    # labels. Lower reports data that are merely harder, or augmented.
    strange_data_loss_ratio: float = 2.5
    # After an evaluation, their loss must also be above this share of the entropy of this node's labels. Higher misses
    # partly wrong labels. Lower reports data from which the model does learn.
    strange_data_entropy_share: float = 0.8
    # Fewest steps whose mean loss is compared with held-out losses. Higher never judges short runs. Lower lets a few
    # hard batches decide.
    compared_steps_min: int = 10
    # Data are non-IID above this total variation distance between this node's labels and the held-out ones. Then the
    # loss may rise with each exchange. Higher reports such rises. Lower turns off the checks for relapse and
    # overfitting on more nodes.
    non_iid_label_distance: float = 0.25

    # -- The swarm ---------------------------------------------------------------------------------------

    # Largest healthy distance from the peers' models, relative to the norm of ours. Higher misses contradicting data.
    # Lower reports nodes with non-IID data or rare exchanges.
    relative_distance_max: float = 1.5
    # Largest healthy share of failed exchanges between two status reports. Higher misses a saturated connection. Lower
    # reports ordinary churn.
    failed_exchanges_share_max: float = 0.5
    # Exchanges in that interval below which the share is not judged. Higher never judges slow nodes. Lower reports the
    # loss of a single peer.
    judged_exchanges_min: int = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditConfig:
    """Thresholds at which `Judge` accepts a member's work, accuses it, or leaves the question open.

    Audits can be repeated, so the defaults would rather miss a cheater once than accuse an honest member.
    """

    # -- The gradient ------------------------------------------------------------------------------------

    # Least cosine between the member's gradient and ours. Honest ones differ by rounding, less than 1e-4. Higher
    # accuses members whose hardware rounds differently. Lower accepts the gradient of a similar batch.
    gradient_cosine_min: float = 0.97
    # Largest ratio of their norms, either way. Higher accepts rescaled gradients. Lower accuses members for rounding.
    gradient_norm_ratio_max: float = 1.25
    # The part shown is not compared if its norm is below this share of the whole gradient's. Higher lets more gradients
    # pass unchecked. Lower compares rounding errors.
    gradient_shown_share_min: float = 1e-5
    # The gradient is not compared either if the batch's loss is below this, with the same trade-off.
    gradient_loss_min: float = 1e-4

    # -- Which steps are recomputed ----------------------------------------------------------------------

    # Steps whose losses are recomputed, at two forward passes each. Higher costs the auditor time. Lower needs the
    # second round more often.
    sampled_steps: int = 512
    # Steps that are recomputed in a second round, if the first does not confirm the work. Higher costs time. Lower
    # leaves cheaters "unclear" for more audits.
    sampled_steps_in_doubt: int = 1_536
    # Steps are drawn from this most recent share of the member's steps, or from up to half in a short run. Higher
    # includes steps of a very different model, whose losses correlate less. Lower checks less of the work.
    recent_share: float = 1 / 4
    # Steps count only if the loss then was within this factor of the present one. The trade-off is the same.
    loss_level_ratio_max: float = 4.0
    # With fewer such steps the verdict is "unclear". Higher delays the first verdict. Lower lets chance decide.
    comparable_steps_min: int = 300
    # A reported loss is divided by the mean of this many around it, which removes the trend of learning. Higher leaves
    # some trend in. Lower also removes the differences between batches, which are the evidence.
    trend_window_steps: int = 33

    # -- How well reported and recomputed losses must correlate ------------------------------------------

    # At a high learning rate the model changes so fast that even honest losses hardly correlate. So the judge trains
    # the member's model for this many steps, and expects the correlation between its losses before and after. Higher
    # expects less, and so accuses less. Lower expects more than honest members reach.
    calibration_steps: int = 40
    # Nobody is accused if the expected correlation is below this. Higher lets cheaters hide in noisy runs. Lower
    # accuses on weak evidence.
    expected_correlation_min: float = 0.4
    # Losses are genuine from this share of the expected correlation up. Higher leaves honest members "unclear". Lower
    # accepts members that skip some steps.
    genuine_correlation_share: float = 1 / 2
    # They must also be this many standard deviations above a chance correlation. Higher needs more steps to confirm
    # honest work. Lower lets invented losses pass by luck.
    genuine_sigmas: float = 4.0
    # Losses are invented below this share of the expected correlation. In 1,200 audits of honest members, some in runs
    # close to diverging, the share was 0.2 once and otherwise at least 0.35. Higher accuses honest members. Lower needs
    # more audits to catch a cheater.
    invented_correlation_share: float = 1 / 5
    # They must be this many standard deviations below that limit. Higher needs more audits to catch a cheater. Lower
    # accuses honest members for bad luck.
    invented_sigmas: float = 3.0
    # The expected correlation is itself noisy, so it is measured this many more times before an accusation, and all
    # must agree. Higher costs time and misses more cheaters. Lower lets one outlier accuse.
    recalibrations: int = 3
    # The steps are split into this many periods, to find one in which the member was idle. Higher finds shorter pauses,
    # but with noisier correlations. Lower averages pauses away.
    idle_check_periods: int = 4
    # A period with a negative correlation is suspect after one with a correlation above this. Higher misses pauses.
    # Lower leaves honest members of noisy runs "unclear".
    busy_correlation_min: float = 0.5

    # -- A model that has learned nothing (IID data only) ------------------------------------------------

    # A member whose recent loss is above this share of the chance loss keeps replacing its model. Higher misses one
    # that trains a little in between. Lower accuses members that merely lag behind.
    untrained_loss_share: float = 0.75
    # That holds only while the other members' median loss is below this share. Higher accuses early in a run, when all
    # losses are high. Lower never applies to hard tasks.
    others_trained_loss_share: float = 0.4

    # -- Work that could have been done on demand --------------------------------------------------------

    # Longest time to answer, as a share of the time that the judged steps took. A forward pass takes a third of a step,
    # so 1/12 is enough to compute a quarter of the losses. Higher lets a cheater compute them when asked. Lower leaves
    # members on slow connections "unclear".
    answer_time_share_max: float = 1 / 12
    # The work shown may be ahead of the member's last status by this time plus this many steps. Higher lets a member
    # understate its speed, to gain time for the answer. Lower leaves members "unclear" whose status spreads slowly.
    ahead_s_max: float = 60.0
    ahead_steps_max: int = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeTestConfig:
    """Thresholds that decide when the learning-rate range test stops, and which rate it suggests."""

    # Decay per step of the loss's running mean; 0.9 covers about ten steps. Higher notices divergence at a rate well
    # past the true one. Lower stops at one bad batch.
    mean_decay: float = 0.9
    # The loss has diverged when that mean is this multiple of its best. Higher overestimates the diverging rate. Lower
    # stops at noise.
    diverged_loss_ratio: float = 4.0
    # The loss has also diverged when it has given back this share of its improvement. Once a network's units have died,
    # its loss stays at a level that may never reach `diverged_loss_ratio`. The trade-off is the same.
    gain_lost_share_max: float = 0.75
    # Least fall that counts as learning, as a share of the first loss; the rule above needs twice as much. Higher gives
    # no suggestion for models that learn slowly. Lower reads a rate from noise.
    gain_share_min: float = 0.05
    # Standard deviation of the Gaussian that smooths the curve, in decades of the rate. Higher blurs the steepest
    # point. Lower finds it in the noise.
    smoothing_decades: float = 0.1


HEALTH_DEFAULTS = HealthConfig()
AUDIT_DEFAULTS = AuditConfig()
RANGE_TEST_DEFAULTS = RangeTestConfig()


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """How `Retention` keeps the classes of departed members. `analysis/bench/departure.py --set` tries others."""

    # Strength of the proximal term that pulls the model towards its snapshot. Higher slows the learning of other
    # classes. Lower loses the absent class after an early departure, when the features still change much.
    pull: float = 0.05
    # Bounds on the target mean probability of an absent class on our own samples, and on the sum over all absent
    # classes. After an early departure the target is near chance. Higher misclassifies more of our samples as the
    # absent class. Lower recognises fewer true samples of it.
    probability_min: float = 0.002
    probability_max: float = 0.2
    probability_sum_max: float = 0.4
    # Gradient of an absent class's bias when that probability is off by 100 %. Higher makes the bias follow single
    # batches. Lower is too slow for short runs: with 0.05, 24 % of the class's images were recognised instead of 66 %.
    bias_gain: float = 0.3
    check_every_steps: int = 8  # steps between measurements of that probability; each costs a third of a step
    # Update interval and weight of the moving average of the model, from which snapshots are taken. A higher weight
    # makes it depend more on the last partner. A lower one makes it miss recent learning.
    average_every_steps: int = 4
    average_weight: float = 0.1


RETENTION = RetentionConfig()
