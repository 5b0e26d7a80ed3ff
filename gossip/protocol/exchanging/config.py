"""The thresholds that decide when a node exchanges, how much, and with whom, with the defaults that ship.

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class PaceConfig:
    """How often a node exchanges, and what share of the model: frequency.py and pacing.py."""

    # Steps between two exchanges. Fewer spend CPU time on small messages; more leave members unheard of for long.
    every_min: int = 2
    every_max: int = 512
    # Steps between two exchanges divided by the share of the model in one: the value to aim at, and the value above
    # which accuracy falls for nodes with different classes. Bytes are inversely proportional to it.
    ratio: float = 20.5
    ratio_max: float = 160.0
    # Share of the model in one exchange. Less is mostly headers; more leaves nothing to offer while it is in flight.
    blocks_min: float = 0.05
    blocks_max: float = 0.5
    # Share of a core for exchanges, begun and answered ones together. Higher takes time from steps: one of the MNIST
    # MLP costs less CPU time than an exchange (analysis/bench/exchange_cost.py prints the share).
    cpu_share: float = 0.05
    cpu_share_non_iid: float = 0.15  # the same with non-IID data or members' own, where models drift apart faster
    cpu_share_by_bytes: float = 0.2  # the same where bytes set the pace; lower leaves a slow connection partly idle
    # The cost model. Too high values make exchanges rarer than necessary; too low ones exceed the shares above.
    loop_factor: float = 2.0  # CPU time of an exchange over what the workers measure: sockets take as much again
    fixed_share: float = 0.25  # fixed CPU time, as a share of the model: measured 0.15 ms + 0.57 ms x blocks
    momentum_cost: float = (
        1.5  # bytes with momentum over bytes without; an exchange offers that many times fewer blocks
    )
    # The longest period, in steps, at which "auto" averages momentum, which covers about the last ten steps, and Adam's
    # second moments, which cover about 1,000. Longer spends bytes on what is soon forgotten (momentum.py).
    momentum_steps_max: int = 4
    second_moments_steps_max: int = 512
    capped_exchange_s: float = 0.2  # of an upload cap for one exchange; longer makes bursts, shorter more headers
    change_min: float = 1.3  # the pace changes only by this factor or more; lower follows noise, and fills the log
    reassess_s: float = 1.0  # between two applications of the rule; longer reacts later
    cost_known_from: int = 6  # exchanges after which the rule is applied at once; fewer measure the warm-up
    step_weight: float = 0.3  # of a new step time in its moving average; higher follows faster, and is noisier
    cost_weight: float = 0.1  # the same for bytes, CPU time and failures of exchanges
    # A peer that answers within so many periods is chosen as often as any other, a slower one less often. Higher keeps
    # more blocks in flight; lower mixes a distant peer's data in more slowly.
    slow_periods: float = 4
    busy_queue_s: float = 0.1  # queueing delay from which data chunks wait (RFC 6817); higher delays exchanges


@dataclass(frozen=True, slots=True, kw_only=True)
class DensityConfig:
    """How much the data need, as a factor on 1 / `PaceConfig.ratio`: density.py. Higher costs bytes in proportion."""

    # An alarm begins where the share of failed blocks or the relative distance between models exceeds its limit, and
    # ends when both are below a share of it. Eight nodes are 0.25 apart; an alarm there would cost a fifth more bytes
    # for 0.2 point with non-IID shards. 32 nodes are 0.4 apart in a short run, and end 1.2 points higher with it.
    failed_share_max: float = 0.15
    distance_max: float = 0.4
    alarm_ends_at: float = 0.6
    alarm: float = 2.0  # the density during an alarm with non-IID data, and the most with IID data
    # With IID data: the density at the largest distance so far, which peaks with the learning rate; the power of the
    # distance by which it falls from there; and its floor. A higher power saves bytes late in a run.
    iid: float = 0.75
    iid_power: float = 4
    iid_min: float = 0.04
    # Gradient noise, which exchanges average out, falls with the loss. Below this share of a guess's loss the density
    # falls with its square. Higher costs accuracy: four nodes on CIFAR-10, whose loss stays above it, end 3 points
    # lower with one exchange of the model per epoch.
    learnt_below: float = 0.25
    loss_steps: int = 50  # over which that loss is averaged; fewer make the pace flap
    spreads_min: int = 8  # times in a run that what a node has learnt reaches everybody; fewer lets it overfit
    # Where updates show that members' own data are non-IID. Eight nodes with Dirichlet(0.3) end 0.7 point higher with
    # 22 % of the model every 2 steps than with 10 %.
    non_iid: float = 3.0
    # Where data are known to be non-IID, if CPU time, delay and bandwidth allow it: half of the model every 2 steps.
    # Less leaves members time to drift towards their own classes (analysis/bench/non_iid.py).
    non_iid_wanted: float = 5.2


@dataclass(frozen=True, slots=True, kw_only=True)
class ScalingConfig:
    """The factor on the learning rate with `train.scaling = "members"`, and the exchanges for it: rate_scale.py."""

    # The number of members at which one more adds a quarter of what the first did. Higher suits tasks with noisier
    # gradients, and overshoots the largest stable learning rate on others.
    critical_members: float = 12.0
    # The relative distance between models at which half of the gain is given up, and how sharply. Higher keeps a high
    # learning rate although members no longer follow each other.
    distance_half: float = 0.07
    distance_power: float = 5.0
    # In place of `distance_half` for networks with batch normalisation. Too high a learning rate lengthens their
    # weights, which lowers its effect again (Arora et al. 2019, arXiv 1812.03981). So a lower factor hardly brings
    # their models closer, and only gives up progress.
    distance_half_normalised: float = 0.25
    distance_aim: float = 0.045  # for which exchanges are paced; bytes fall with its square, and so does the gain
    distance_max: float = 1.0  # that one exchange counts with; higher gives a bad peer more say
    density_max: float = 10.0  # the whole model every 2 steps; more costs more CPU time than it gains
    # In place of `ExchangeConfig.pace`. These exchanges are limited by CPU time, most of which does not depend on their
    # size, so they are large. A higher share of a core takes more time from steps than it gains.
    pace: PaceConfig = PaceConfig(blocks_min=0.4, blocks_max=1.0, cpu_share=0.15)
    # Times that the whole model is mixed, over which the distance is averaged, and in which the factor follows it. A
    # distance takes about one to respond, so less makes the factor oscillate; more reacts late.
    memory_models: float = 2.0
    follow_models: float = 2.0
    memory_offers: int = 12  # over which their pace is averaged; fewer are noisy, since partners are drawn at random
    # A node is cut off without an exchange in so many usual gaps between two offers to it, of so many steps at least.
    # Fewer happen by chance.
    cut_off_gaps: float = 8.0
    gap_min_steps: float = 4.0
    fall_steps: float = 10.0  # time constant of the fall where it is cut off or members are gone; momentum's is as long

    def for_model(self, has_batch_norm: bool) -> ScalingConfig:
        """These values as they hold for a model."""
        return replace(self, distance_half=self.distance_half_normalised) if has_batch_norm else self


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineConfig:
    """How long a node waits for peers: exchange.py."""

    # The wait for an answer: before any round trip is known, at least, and at most. A lost message blocks its slot for
    # that long: with a minimum of 0.5 s, a swarm that lost 20 % of its messages exchanged a third as often. Shorter
    # waits give up on answers that are only late.
    first_s: float = 3.0
    min_s: float = 0.2
    max_s: float = 15.0
    # The wait before the next offer to a peer that refused one doubles from `min_s` up to this. Without it offers fill
    # a slow connection, and a newcomer never gets the model. Longer leaves a peer out that is no longer busy.
    backoff_max_s: float = 8.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CongestionConfig:
    """How many bytes may be under way: congestion.py, queueing_delay.py and token_bucket.py."""

    # Queueing delay to aim at in our own connection and in a peer's (LEDBAT, RFC 6817, allows 0.1 s). A probe waits in
    # both queues, and has 0.6 s to be answered. Lower leaves the connection idle at times.
    ours_target_s: float = 0.12
    theirs_target_s: float = 0.3
    window_first_bytes: int = 32_768  # 0.25 s at 1 mbit/s; more meets a queue of our own making, less starts slowly
    window_min_bytes: int = 8_192  # more overloads the slowest connections; less is mostly headers
    clear_share: float = 0.1  # of the target, below which a queue counts as empty; higher grows sooner, and overshoots
    gain: float = 0.2  # the largest share by which a window changes in a round trip; more adapts sooner, and oscillates
    recent_trips: int = 2  # that must agree on a queue; more ignore a busy process better, and react later
    # How long a connection's past counts: a peer's measurement of it, a queue that has gone, and a debt to the cap,
    # which is promised over any ten seconds. Longer keeps exchanges small for long after a busy moment.
    memory_s: float = 10.0
    # A minimum of the one-way delay counts for this time to twice as long. Clocks that drift apart by 100 us per second
    # then look like a queue of 12 ms at most; shorter takes a lasting queue for the minimum.
    base_delay_s: float = 60.0
    # Seconds of the cap that the token bucket holds, and that it may owe before peers are refused. Both together bound
    # the excess in any 10 s to 4 %. Smaller loses bandwidth whenever the process is not scheduled.
    bucket_s: float = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class CreditConfig:
    """How many of a peer's offers are answered: offer_credit.py."""

    # How many times as frequent, and as large, as the median peer's a peer's offers may be. Higher gives a flooding
    # peer more influence; lower refuses honest ones with fast connections.
    share_max: float = 2.0
    burst: float = 8.0  # offers that nobody has to earn; fewer refuse by chance, since partners are drawn at random
    peers_min: int = 4  # that must be known before anybody is refused; with fewer, one peer sets the median
    memory_steps: int = 400  # over which a peer's offers are counted; fewer follow a change of pace sooner, and noise


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchConfig:
    """The automatic batch size: batch_size.py."""

    change_min: float = 1.5  # the batch changes only by this factor or more; lower follows the noise of busy machines
    reassess_s: float = 3.0  # before each decision; shorter has members react to each other's changes


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeConfig:
    """All of the above."""

    pace: PaceConfig = field(default_factory=PaceConfig)
    density: DensityConfig = field(default_factory=DensityConfig)
    scaling: ScalingConfig = field(default_factory=ScalingConfig)
    deadlines: DeadlineConfig = field(default_factory=DeadlineConfig)
    congestion: CongestionConfig = field(default_factory=CongestionConfig)
    credit: CreditConfig = field(default_factory=CreditConfig)
    batch: BatchConfig = field(default_factory=BatchConfig)


DEFAULTS = ExchangeConfig()
