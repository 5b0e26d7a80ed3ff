"""The thresholds that decide when a node exchanges, how much, and with whom, with the defaults that ship.

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class PaceConfig:
    """Limits on the frequency and size of exchanges, given what the update rule requests: frequency.py, pacing.py."""

    # Steps between two exchanges. Fewer spend CPU time on small messages; more leave long gaps without contact.
    every_min: int = 2
    every_max: int = 512
    # Share of the model in one exchange. Less is mostly headers; more leaves nothing to offer while it is in flight.
    blocks_min: float = 0.1
    blocks_max: float = 0.5
    # Largest factor by which CPU time and delay may make exchanges rarer than the rule asks. Higher costs accuracy.
    slack: float = 8.0
    # Share of a core for exchanges, both initiated and answered. It grows to `cpu_share_max` with the heterogeneity,
    # with a scaled learning rate, and when bandwidth is the limit. Higher takes time from steps.
    cpu_share: float = 0.05
    cpu_share_max: float = 0.15
    cpu_share_streamed: float = 0.1  # replaces `cpu_share` for a streamed model, which can use up any budget
    # The cost model (analysis/bench/exchange_cost.py). Too high values make exchanges rarer than necessary.
    loop_factor: float = 2.0  # ratio of an exchange's total CPU time to the workers' part: sockets double it
    fixed_share: float = 0.25  # fixed CPU time, as a share of the model: measured 0.15 ms + 0.57 ms x blocks
    # With a scaled learning rate, momentum is averaged only if exchanges are at most this many steps apart, because
    # momentum reflects only about the last ten steps.
    momentum_steps_max: int = 4
    # A peer that needs more exchange periods than this to answer is chosen less often, because it keeps our blocks in
    # flight.
    slow_periods: float = 4
    # Size of an exchange under an upload cap, in seconds of that cap. Longer causes bursts; shorter adds headers.
    capped_exchange_s: float = 0.2
    # Compact offers are used below this exchange traffic, where they cost up to 4 % of a core more.
    compact_below_bytes_per_s: float = 2e6
    change_min: float = 1.3  # the pace changes only by this factor or more; lower follows noise, and fills the log
    reassess_s: float = 1.0  # time between two decisions, unless the rule asks for another share; longer reacts later
    memory: int = 6  # measurements of time and bytes that are averaged; fewer follow faster, and are noisier


@dataclass(frozen=True, slots=True, kw_only=True)
class ScalingConfig:
    """The factor on the learning rate with `train.scaling = "members"`, and the exchanges for it: rate_scale.py."""

    # The number of members at which one more adds a quarter of what the first did. Higher suits tasks with noisier
    # gradients, and overshoots the largest stable learning rate on others.
    critical_members: float = 12.0
    # The relative distance between models at which half of the gain is given up, and how sharply. Higher keeps a high
    # learning rate although members no longer follow each other.
    distance_half: float = 0.11
    distance_power: float = 5.0
    # Replaces `distance_half` for networks with batch normalisation. Too high a learning rate increases the norm of
    # their weights, which lowers its effect again (Arora et al. 2019, arXiv 1812.03981). So a lower factor hardly
    # brings their models closer, and only slows training.
    distance_half_normalised: float = 0.25
    # Target for the relative distance between models, which sets the exchange rate. Traffic and the gain both fall with
    # its square.
    distance_aim: float = 0.045
    # In place of `PaceConfig.blocks_min`. These exchanges are limited by CPU time, most of which does not depend on
    # their size, so they are large, up to the whole model.
    blocks_min: float = 0.4
    # Time constant for averaging the distance and adapting the factor, in units of whole models exchanged. The distance
    # needs about one unit to respond, so less makes the factor oscillate; more reacts late.
    memory_models: float = 2.0
    # Number of offers over which the interval between offers is averaged. A node without an exchange for this many
    # intervals counts as cut off.
    memory_offers: int = 12
    # Time constant, in steps, with which the factor decays when the node is cut off or members leave. It matches the
    # time constant of momentum.
    fall_steps: float = 10.0

    def pace(self, base: PaceConfig) -> PaceConfig:
        """Return `base` with the limits that apply when the learning rate is scaled."""
        return replace(base, blocks_min=self.blocks_min, blocks_max=1.0, cpu_share=base.cpu_share_max)

    def for_model(self, has_batch_norm: bool) -> ScalingConfig:
        """Return this configuration, adjusted for whether the model has batch normalisation."""
        return replace(self, distance_half=self.distance_half_normalised) if has_batch_norm else self


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineConfig:
    """How long a node waits for peers: exchange.py."""

    # Initial, minimum and maximum timeout for an answer. A lost message blocks its slot for that long: with a minimum
    # of 0.5 s, a swarm that lost 20 % of its messages exchanged a third as often. Shorter timeouts give up on answers
    # that are only late.
    first_s: float = 3.0
    min_s: float = 0.2
    max_s: float = 15.0
    # The wait before the next offer to a peer that refused one doubles from `min_s` up to this. Without it offers fill
    # a slow connection, and a newcomer never gets the model. Longer leaves a peer out that is no longer busy.
    backoff_max_s: float = 8.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CongestionConfig:
    """Limits on the bytes in flight: congestion.py, queueing_delay.py and token_bucket.py."""

    # Queueing delay to aim at in our own connection and in a peer's (LEDBAT, RFC 6817, allows 0.1 s). A probe waits in
    # both queues, and has 0.6 s to be answered. Lower leaves the connection idle at times.
    ours_target_s: float = 0.12
    theirs_target_s: float = 0.3
    # A streamed model sends all its messages at the end of a step, so its queue may be longer by a step, up to this.
    # Higher fills the connection during longer steps, and delays probes and other programs' traffic.
    burst_max_s: float = 0.5
    # Size of the first exchanges, and the smallest size into which a window is split; less is largely headers.
    small_exchange_bytes: int = 4_096
    window_first_bytes: int = 32_768  # 0.25 s at 1 mbit/s; more builds up a queue at once, less starts slowly
    window_min_bytes: int = 4_096  # more overloads the slowest connections; less is mostly headers
    # A queue counts as empty below this fraction of the target delay. Higher grows the window sooner, and overshoots.
    clear_share: float = 0.1
    gain: float = 0.2  # the largest share by which a window changes in a round trip; more adapts sooner, and oscillates
    # Consecutive round trips that must all show a queue. More are robust to a busy process, but react later.
    recent_trips: int = 2
    # How long these are remembered: a peer's delay measurement, a past queue, and bytes sent in excess of the upload
    # cap, which applies to any ten seconds. Longer keeps exchanges small for long after a busy moment.
    memory_s: float = 10.0
    # The minimum one-way delay is remembered for between one and two times this long. Clocks that drift apart by 100 us
    # per second then look like a queue of 12 ms at most; shorter mistakes a lasting queue for the minimum.
    base_delay_s: float = 60.0
    # Seconds of the cap that the token bucket holds, and that it may owe before peers are refused. Both together bound
    # the excess in any 10 s to 4 %. Smaller loses bandwidth whenever the process is not scheduled.
    bucket_s: float = 0.2
    # Bucket size for a streamed model, which accumulates tokens during a step. At this size, 3/4 of the cap remains
    # usable.
    bucket_max_s: float = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CreditConfig:
    """How many of a peer's offers are answered: offer_credit.py."""

    # Limit on the frequency and size of a peer's offers, as a multiple of the median peer's. Higher gives a flooding
    # peer more influence; lower refuses honest ones with fast connections.
    share_max: float = 2.0
    burst: float = 8.0  # burst allowance in offers; fewer cause chance refusals, since partners are drawn at random
    peers_min: int = 4  # no offer is refused until this many peers are known; with fewer, one sets the median
    memory_steps: int = 400  # window in which a peer's offers are counted; shorter adapts sooner, but is noisier


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchConfig:
    """The automatic batch size: batch_size.py."""

    change_min: float = 1.5  # the batch changes only by this factor or more; lower follows the noise of busy machines
    reassess_s: float = 3.0  # time between decisions; shorter makes members react to each other's changes


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeConfig:
    """All settings that control exchanges."""

    pace: PaceConfig = field(default_factory=PaceConfig)
    scaling: ScalingConfig = field(default_factory=ScalingConfig)
    deadlines: DeadlineConfig = field(default_factory=DeadlineConfig)
    congestion: CongestionConfig = field(default_factory=CongestionConfig)
    credit: CreditConfig = field(default_factory=CreditConfig)
    batch: BatchConfig = field(default_factory=BatchConfig)


DEFAULTS = ExchangeConfig()
