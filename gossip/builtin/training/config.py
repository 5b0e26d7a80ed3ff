"""The tuned thresholds of health checks, audits and the learning-rate range test.

Each comment says what a field sets, and what a higher and a lower value would cost. These trade-offs were derived from
how the checks work; only the comments that quote numbers rest on measurements. No threshold is sent to peers, so nodes
with different values can train together. `gossip.util.overrides` changes fields by name.

The *chance loss* is the loss of a model that gives every class the same probability: log(number of classes). *Full
steps* are steps weighted by their learning rate: a step at a tenth of the peak rate counts as a tenth of a full step. A
*finding* is a problem that is reported to the user.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthConfig:
    """Thresholds at which `LossWatch` and `Health` report that a run is going wrong.

    `python analysis/bench/health.py --set NAME=VALUE` counts the missed faults and false alarms of other values.
    """

    # -- The training loss -------------------------------------------------------------------------------

    # Weight of a new loss in the moving average; 0.05 covers about 20 steps. A higher value reacts sooner, but follows
    # single bad batches. A lower value delays every finding.
    loss_average_weight: float = 0.05
    # Weight of a new loss in the mean deviation from that average, which is added to every limit as a margin for noise.
    # A higher value lets a diverging loss widen its own margin. A lower value keeps the wide margin of the first steps
    # for longer.
    loss_spread_weight: float = 0.02
    # Number of first steps whose mean loss shows whether the model starts untrained; at most `settling_steps`. With
    # more steps, a model that learns fast is mistaken for a pretrained model. With fewer, one unusual batch decides.
    initial_steps: int = 5
    # Number of steps before the average is checked at all. A higher value misses an early divergence for longer. A
    # lower value records the noisy loss of a few batches as the best loss.
    settling_steps: int = 40
    # A loss above this fraction of the chance loss is still near chance. Only then are tiny gradients and updates a
    # fault; a held-out loss below it shows that the model has learned. A higher value misses stalled layers. A lower
    # value reports models that have converged.
    near_chance_share: float = 0.5
    # The loss is too high above this multiple of the chance loss. It is the only limit with non-IID data, and before
    # anything is learned. A loss that has never been below chance must exceed this multiple of its lowest value. A
    # higher value misses mild divergence. A lower value reports the rise after an exchange with non-IID peers.
    above_chance_ratio: float = 1.25
    # The loss is also too high once it has lost this fraction of its improvement from the start to its best
    # value. With non-IID data, a high held-out loss is reported only if the training loss also exceeds this fraction of
    # the chance loss. A higher value misses a partial collapse. A lower value reports the fluctuation at a high but
    # workable learning rate.
    relapse_share: float = 0.3
    # Margin on that limit, as a fraction of the loss at the start. A higher value misses small relapses. A lower value
    # reports noise while the loss has hardly fallen.
    relapse_margin_share: float = 0.05
    # Consecutive full steps above the limit before a finding. A higher value reports later. A lower value reports a few
    # bad batches.
    high_loss_steps: int = 20
    # A high loss counts as recovering if it falls below this multiple of its earlier value within `high_loss_steps`. A
    # higher value mistakes noise for recovery. A lower value reports a model with a new last layer, whose loss starts
    # above chance and then falls normally.
    recovering_ratio: float = 0.98
    # Consecutive full steps above the limit after which the finding is certain, so that a run may be ended for it. A
    # higher value wastes steps on a lost run. A lower value ends runs that would have recovered.
    certain_after_steps: int = 300
    # Number of steps after which the loss must have fallen. At least half as many full steps must have passed too,
    # because the learning rate averages half its peak over a run. A higher value wastes steps. A lower value reports
    # models that start slowly.
    no_progress_steps: int = 1_000
    # A best loss above this fraction of the chance loss is no progress. A higher value misses runs that learn next to
    # nothing. A lower value reports hard tasks.
    no_progress_share: float = 0.9
    # With at most this many classes, "no progress" is not reported if held-out samples are available, because such
    # labels are often barely predictable. A higher value misses shuffled labels. A lower value reports healthy models
    # on noisy binary tasks.
    few_classes: int = 3
    # A run in which no member made this many steps was too short. A higher value reports easy tasks that were learned
    # as well as they can be. A lower value keeps quiet about half-trained models.
    enough_steps: int = 200
    # A short run is not reported if its final accuracy is at least this. The trade-off is as for `enough_steps`.
    good_accuracy: float = 0.95

    # -- Layers ------------------------------------------------------------------------------------------

    # Steps between two checks of the layers. At 50, all checks together cost about 1 % of the training time with the
    # smallest preset model, and less with larger models. A higher value reports later. A lower value costs more time.
    layer_check_every_steps: int = 50
    # About how many weights of each layer a check reads. A higher value costs time. A lower value may hit only inactive
    # units.
    sampled_weights: int = 4_096
    # Number of consecutive checks, evaluations or status reports that must agree before a finding. Dead units and a
    # zero gradient are reported after a single check. A higher value reports later. A lower value reports outliers.
    confirmations: int = 2
    # Largest healthy update of a layer in one step, relative to its weights (both RMS). A higher value misses a
    # learning rate that is too high. A lower value reports the first steps of layers with small initial weights.
    update_ratio_max: float = 0.1
    # Smallest healthy relative update; float32 resolves about 1e-7. A higher value reports layers that learn slowly. A
    # lower value misses a learning rate that is far too low.
    update_ratio_min: float = 1e-7
    # A gradient has vanished below this multiple of the largest layer's. A higher value reports the first layers of
    # healthy deep networks. A lower value misses layers that no longer learn.
    vanishing_gradient_ratio: float = 1e-4
    # A gradient has exploded above this multiple of the layer's recent median. A higher value misses explosions. A
    # lower value reports hard batches.
    exploding_gradient_ratio: float = 100.0
    # Largest healthy fraction of a layer's outputs that are 0 for a whole batch. A higher value misses a layer that is
    # nearly dead. A lower value reports activations that are merely sparse.
    dead_share_max: float = 0.9

    # -- Held-out samples and this node's data -----------------------------------------------------------

    # Standard deviations by which two accuracies must differ to count as different. A higher value misses mild
    # overfitting, and mistakes a slightly useful model for random guessing. A lower value mistakes sampling noise for
    # overfitting.
    accuracy_noise_sigmas: float = 3.0
    # Overfitting needs a held-out loss above this multiple of its best, and a lower accuracy. A higher value reports
    # later. A lower value reports the fluctuation of small held-out sets.
    overfit_loss_ratio: float = 1.6
    # Overfitting also needs a held-out loss above this multiple of the training loss. A higher value misses overfitting
    # under strong regularisation. A lower value reports overfitting when the model has become worse on all data.
    overfit_gap_ratio: float = 4.0
    # This node's data are suspect if their loss is above this multiple of the held-out loss. A higher value misses
    # partly wrong labels. A lower value reports data that are merely harder, or augmented.
    strange_data_loss_ratio: float = 2.5
    # After an evaluation, their loss must also be above this fraction of the entropy of this node's labels. A higher
    # value misses partly wrong labels. A lower value reports data from which the model does learn.
    strange_data_entropy_share: float = 0.8
    # Minimum number of steps whose mean loss is compared with held-out losses. With a higher value, short runs are
    # never checked. A lower value lets a few hard batches decide.
    compared_steps_min: int = 10
    # Data are non-IID above this total variation distance between this node's labels and the held-out ones. Then the
    # loss may rise with each exchange. A higher value reports such rises. A lower value turns off the checks for
    # relapse and overfitting on more nodes.
    non_iid_label_distance: float = 0.25

    # -- The swarm ---------------------------------------------------------------------------------------

    # Largest healthy distance from the peers' models, relative to the local model's norm. A higher value misses
    # contradicting data. A lower value reports nodes with non-IID data or rare exchanges.
    relative_distance_max: float = 1.5
    # Largest healthy fraction of failed exchanges between two status reports. A higher value misses a saturated
    # connection. A lower value reports ordinary churn.
    failed_exchanges_share_max: float = 0.5
    # Minimum number of exchanges in that interval for the fraction to be checked. With a higher value, slow nodes are
    # never checked. A lower value reports the departure of a single peer.
    judged_exchanges_min: int = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditConfig:
    """Thresholds at which `Judge` accepts a member's work, accuses it, or leaves the question open.

    Audits can be repeated, so the defaults would rather miss a cheater once than accuse an honest member.
    """

    # -- The gradient ------------------------------------------------------------------------------------

    # Minimum cosine between the reported and the recomputed gradient. For honest members it is 1, or about 0.998 if
    # rounding switches a ReLU on or off. A higher value accuses members whose hardware rounds differently. A lower
    # value accepts the gradient of a similar batch.
    gradient_cosine_min: float = 0.97
    # Largest ratio between the two gradients' norms. A higher value accepts rescaled gradients. A lower value accuses
    # members because of rounding errors.
    gradient_norm_ratio_max: float = 1.25
    # A member sends only a part of its gradient. That part is not compared if its norm is below this fraction of the
    # whole gradient's norm. A higher value lets more gradients pass unchecked. A lower value compares rounding errors.
    gradient_audited_share_min: float = 1e-5
    # The gradient is not compared either if the batch's loss is below this, with the same trade-off.
    gradient_loss_min: float = 1e-4

    # -- Which steps are recomputed ----------------------------------------------------------------------

    # Steps whose losses are recomputed, at two forward passes each. A higher value costs the auditor time. A lower
    # value needs the second round more often.
    sampled_steps: int = 512
    # Steps that are recomputed in a second round, if the first does not confirm the work. A higher value costs time. A
    # lower value leaves cheaters "unclear" for more audits.
    second_round_steps: int = 1_536
    # Steps are drawn from this most recent fraction of the member's steps, or from up to half in a short run. A higher
    # value includes steps of a very different model, whose losses correlate less. A lower value checks less of the
    # work.
    recent_share: float = 1 / 4
    # A step can be drawn only if the average loss at that step is within this factor of the latest average loss. The
    # trade-off is the same as for `recent_share`.
    loss_level_ratio_max: float = 4.0
    # With fewer such steps the verdict is "unclear". A higher value delays the first verdict. A lower value lets chance
    # decide.
    comparable_steps_min: int = 300
    # Each reported loss is divided by the mean over a window of this many steps, which removes the downward trend. A
    # higher value leaves some of the trend. A lower value also removes the differences between batches, which are the
    # evidence.
    trend_window_steps: int = 33

    # -- How well reported and recomputed losses must correlate ------------------------------------------

    # At a high learning rate, the model changes so fast that even honest losses hardly correlate. So the auditor trains
    # the member's model for this many steps, and uses the correlation between its losses before and after as the
    # expected correlation. A higher value lowers the expectation, and so accuses fewer members. A lower value expects
    # more than honest members reach.
    calibration_steps: int = 40
    # Nobody is accused if the expected correlation is below this. A higher value lets cheaters hide in noisy runs. A
    # lower value accuses on weak evidence.
    expected_correlation_min: float = 0.4
    # Losses count as genuine if their correlation reaches this fraction of the expected correlation. A higher value
    # leaves honest members "unclear". A lower value accepts members that skip some steps.
    genuine_correlation_share: float = 1 / 2
    # The correlation of genuine losses must also be this many standard deviations above 0. A higher value needs more
    # steps to confirm honest work. A lower value lets invented losses pass by luck.
    genuine_sigmas: float = 4.0
    # Losses count as invented if their correlation is below this fraction of the expected correlation. An honest
    # member's fraction is nearly always at least 0.35, and can fall to 0.2. A higher value accuses honest members. A
    # lower value needs more audits to catch a cheater.
    invented_correlation_share: float = 1 / 5
    # The correlation of invented losses must be this many standard deviations below that limit. A higher value needs
    # more audits to catch a cheater. A lower value accuses unlucky honest members.
    invented_sigmas: float = 3.0
    # The expected correlation is itself noisy, so it is measured this many more times before an accusation, and every
    # measurement must support it. A higher value costs time and misses more cheaters. A lower value lets a single
    # outlier cause an accusation.
    recalibrations: int = 3
    # The steps are split into this many periods, to find one in which the member was idle. A higher value finds shorter
    # pauses, but with noisier correlations. A lower value averages pauses away.
    idle_check_periods: int = 4
    # A period with a negative correlation is suspect if an earlier period had a correlation above this value. A higher
    # value misses idle periods. A lower value leaves honest members of noisy runs "unclear".
    busy_correlation_min: float = 0.5

    # -- A model that has learned nothing (IID data only) ------------------------------------------------

    # A member whose recent loss is above this fraction of the chance loss is assumed to keep resetting its model. A
    # higher value misses a member that trains a little between resets. A lower value accuses members that merely lag
    # behind.
    untrained_loss_share: float = 0.75
    # That check applies only while the other members' median loss is below this fraction of the chance loss. A higher
    # value accuses members early in a run, when all losses are high. A lower value disables the check on hard tasks.
    others_trained_loss_share: float = 0.4

    # -- Work that could have been done on demand --------------------------------------------------------

    # Longest time to answer, as a fraction of the time that the judged steps took. A forward pass takes a third of a
    # step, so in that time a cheater can compute at most a quarter of these steps' losses. A higher value lets it
    # compute more of them when asked. A lower value leaves members on slow connections "unclear".
    answer_time_share_max: float = 1 / 12
    # The evidence may be ahead of the member's last status report by `evidence_lead_s_max` seconds plus
    # `evidence_lead_steps_max` steps. A higher value lets a member understate its speed, to gain time for the answer. A
    # lower value gives the verdict "unclear" if a member's status reports are delayed.
    evidence_lead_s_max: float = 60.0
    evidence_lead_steps_max: int = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeTestConfig:
    """Thresholds that decide when the learning-rate range test stops, and which rate it suggests."""

    # Decay per step of the loss's running mean; 0.9 covers about ten steps. A higher value notices divergence at a rate
    # well past the true one. A lower value stops at one bad batch.
    mean_decay: float = 0.9
    # The loss has diverged when that mean is this multiple of its best. A higher value overestimates the diverging
    # rate. A lower value stops at noise.
    diverged_loss_ratio: float = 4.0
    # The loss has also diverged when it has lost this fraction of its improvement. Once a network's units have
    # died, its loss stays at a level that may never reach `diverged_loss_ratio`. The trade-off is the same as for
    # that ratio.
    lost_improvement_share_max: float = 0.75
    # Smallest decrease of the loss that counts as learning, as a fraction of the first loss.
    # `lost_improvement_share_max` applies only once the loss has fallen twice as far. A higher value gives no
    # suggestion for models that learn slowly. A lower value suggests rates based on noise.
    relative_improvement_min: float = 0.05
    # Standard deviation of the Gaussian that smooths the loss curve, in units of log10(learning rate). A higher value
    # blurs the steepest point. A lower value mistakes noise for the steepest point.
    smoothing_decades: float = 0.1


HEALTH_DEFAULTS = HealthConfig()
AUDIT_DEFAULTS = AuditConfig()
RANGE_TEST_DEFAULTS = RangeTestConfig()


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """Settings with which `Retention` keeps the model from forgetting the classes of members that have left.

    `analysis/bench/departure.py --set` measures the effect of other values.
    """

    # Strength of the proximal term that pulls the model towards its snapshot. A higher value slows the learning of
    # other classes. A lower value loses the absent class after an early departure, when the features still change much.
    pull: float = 0.05
    # Bounds on the target mean probability of an absent class on our own samples, and on the sum over all absent
    # classes. If a member leaves early in the run, the target is near chance. A higher value misclassifies more of our
    # samples as the absent class. A lower value recognises fewer true samples of that class.
    probability_min: float = 0.002
    probability_max: float = 0.2
    probability_sum_max: float = 0.4
    # Gradient of an absent class's bias when that probability is off by 100 %. A higher value makes the bias follow
    # single batches. A lower value is too slow for short runs, which then forget most of the class.
    bias_gain: float = 0.3
    check_every_steps: int = 8  # steps between measurements of that probability; each costs a third of a step
    # Update interval and weight of the model's moving average, from which snapshots are taken. A higher weight makes
    # the average depend more on the last exchange. A lower weight makes it miss recent learning.
    average_every_steps: int = 4
    average_weight: float = 0.1


RETENTION_DEFAULTS = RetentionConfig()
