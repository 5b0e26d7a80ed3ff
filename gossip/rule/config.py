"""The numbers that decide a member's gain and the worth of its steps (gain.py, signal.py, movement.py)."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class GainConfig:
    """`python analysis/run.py recipes scaling` shows what these numbers reach."""

    # -- The measurement ---------------------------------------------------------------------------------
    sampled_values: int = 8192  # of each gradient; the cosine's sampling error is then about 0.01
    # Two pairs of gradients are this share of a member's steps so far apart, within the two limits. The first steps
    # change the signal fastest. Later, a pair in 64 steps costs under 2 % even if it takes an extra gradient.
    pair_interval_share: float = 1 / 16
    pair_interval_min: int = 8
    pair_interval_max: int = 64
    memory_pairs: float = 6.0  # one pair's cosine is off by about 0.1; a longer memory would follow the rate too late
    squares_memory_pairs: float = 16.0  # for each value's usual size, about as many steps as Adam remembers

    movement_steps: int = 7  # the memory of the movement with frequent exchanges, about as long as that of momentum
    # The quantile of the weights' magnitudes that counts as their size. Unlike the norm, it is neither dominated by the
    # few scales of normalisation layers, nor lowered much by tensors that begin at zero, such as half of LoRA's.
    size_quantile: float = 0.95
    movement_interval_max: int = 8  # steps between its measurements, which take 0.1 ms; fewer in the first steps

    # -- The bounds --------------------------------------------------------------------------------------
    # Multiplies the signal share in the worth. With 1, a transformer at a tuned rate ends worse than its recipe, and so
    # do two members with SGD and large batches.
    signal_margin: float = 1.3
    # Adam divides a step by the member's own noisy gradients, and averaging then cancels that noise. So the power 1 of
    # the members only equals the square-root rule of synchronous training (Malladi et al. 2022, arXiv 2205.10287), and
    # 3/2 its linear rule. Adam's power falls from that to 1, so that a run ends with no more noise than the recipe.
    adam_extra_power: float = 0.5
    drift_period: float = 160.0  # steps; members that take so long to average the model cannot raise their rates
    noise_period: float = 800.0  # and from this period on, they no longer reduce each other's noise either
    # The gain grows e-fold in so many steps, or in this share of a run that is shorter. A high rate does lasting harm
    # in the first steps, and a slower rise costs time.
    rise_steps: float = 200.0
    rise_share: float = 0.12
    # The gain keeps the movement below this. At 0.1, a transformer whose rate is too high already ends 9 % worse.
    movement_max: float = 0.05
    # With rare exchanges the movement is measured over more steps, and Adam's may grow with this power of their number.
    # At 0, a slow link allows no gain for most of a run. At 1, a transformer at a tuned rate ends 3 % worse than its
    # recipe. It ends as much worse at this power without looking ahead, and a convnet with SGD loses over a point.
    adam_movement_power: float = 0.6
    # A further member then counts less, by this power. At 0, two members at a tuned rate end 2 % worse on a slow link.
    adam_worth_power: float = 0.4
    # Beyond so many members for each unit of gain, a step counts more, by the cube root. With the square root, 32
    # members reach the recipe's loss without any margin. Four members have none to spend.
    spare_members: float = 4.0
    short_run_steps: float = 60.0  # a run of this many steps on each member may move twice as fast
    # A recipe of at most so many steps is not shortened, and the worth of a longer one grows with the square of its
    # length. The optimizer's moments need time to settle: shortened, a run of 70 steps ends 4 % worse.
    unshortened_steps: float = 128.0
    non_iid_discount: float = 1.0  # with fully non-IID data, the worth is divided by 1 plus this


GAIN = GainConfig()
