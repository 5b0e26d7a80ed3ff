"""The thresholds that decide when a node exchanges, how much, and with whom, with the defaults that ship.

Each node decides these for itself; none is part of the wire format. `analysis/ablation.py` varies any of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class PaceConfig:
    """Turns the share that the rule asks for into exchanges that a node can afford: frequency.py and pacing.py."""

    # Steps between two exchanges. Fewer spend CPU time on small messages; more leave members unheard of for long.
    every_min: int = 2
    every_max: int = 512
    # Share of the model in one exchange. Less is mostly headers; more leaves nothing to offer while it is in flight.
    blocks_min: float = 0.1
    blocks_max: float = 0.5
    # CPU time and delay may make exchanges so many times rarer than the rule asks. Higher costs accuracy.
    slack: float = 8.0
    # Share of a core for exchanges, begun and answered ones together. It grows to the second value with the
    # heterogeneity, with a scaled learning rate, and where bytes set the pace. Higher takes time from steps.
    cpu_share: float = 0.05
    cpu_share_max: float = 0.15
    cpu_share_streamed: float = 0.1  # in its place for a streamed model, which has work for any share
    # The cost model (analysis/bench/exchange_cost.py). Too high values make exchanges rarer than necessary.
    loop_factor: float = 2.0  # CPU time of an exchange over what the workers measure: sockets take as much again
    fixed_share: float = 0.25  # fixed CPU time, as a share of the model: measured 0.15 ms + 0.57 ms x blocks
    # The longest period, in steps, at which a scaled learning rate has momentum averaged: it covers about ten steps.
    momentum_steps_max: int = 4
    slow_periods: float = 4  # a peer that takes longer to answer is chosen less often: it keeps our blocks in flight
    capped_exchange_s: float = 0.2  # of an upload cap for one exchange; longer makes bursts, shorter more headers
    compact_below_bytes_per_s: float = 2e6  # of exchanges; compact offers then take up to 4 % of a core more
    change_min: float = 1.3  # the pace changes only by this factor or more; lower follows noise, and fills the log
    reassess_s: float = 1.0  # between two decisions, unless the rule asks for another share; longer reacts later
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
    # In place of `distance_half` for networks with batch normalisation. Too high a learning rate lengthens their
    # weights, which lowers its effect again (Arora et al. 2019, arXiv 1812.03981). So a lower factor hardly brings
    # their models closer, and only gives up progress.
    distance_half_normalised: float = 0.25
    distance_aim: float = 0.045  # for which exchanges are paced; bytes fall with its square, and so does the gain
    # In place of `PaceConfig.blocks_min`. These exchanges are limited by CPU time, most of which does not depend on
    # their size, so they are large, up to the whole model.
    blocks_min: float = 0.4
    # Times that the whole model is mixed, over which the distance is averaged, and in which the factor follows it. A
    # distance takes about one to respond, so less makes the factor oscillate; more reacts late.
    memory_models: float = 2.0
    # Offers over which the usual gap between two is averaged. A node without an exchange in as many gaps is cut off.
    memory_offers: int = 12
    fall_steps: float = 10.0  # time constant of the fall where it is cut off or members are gone; momentum's is as long

    def pace(self, usual: PaceConfig) -> PaceConfig:
        """In place of `ExchangeConfig.pace`."""
        return replace(usual, blocks_min=self.blocks_min, blocks_max=1.0, cpu_share=usual.cpu_share_max)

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
    # A streamed model sends all its messages at the end of a step, so its queue may be longer by a step, up to this.
    # Higher fills the connection during longer steps, and delays probes and other programs' traffic.
    burst_max_s: float = 0.5
    small_exchange_bytes: int = 4_096  # the first ones, and the least part of a window; less is largely headers
    window_first_bytes: int = 32_768  # 0.25 s at 1 mbit/s; more meets a queue of our own making, less starts slowly
    window_min_bytes: int = 4_096  # more overloads the slowest connections; less is mostly headers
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
    bucket_max_s: float = 2.0  # for a streamed model, which saves up during a step; this leaves 3/4 of the cap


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
    scaling: ScalingConfig = field(default_factory=ScalingConfig)
    deadlines: DeadlineConfig = field(default_factory=DeadlineConfig)
    congestion: CongestionConfig = field(default_factory=CongestionConfig)
    credit: CreditConfig = field(default_factory=CreditConfig)
    batch: BatchConfig = field(default_factory=BatchConfig)


DEFAULTS = ExchangeConfig()
