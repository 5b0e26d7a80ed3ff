"""The settings that decide how often a node averages with peers, how much of the model it sends, and to whom.

The settings are local to each node, and are not part of the wire format. `analysis/bench/ablation.py` varies them.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class PaceConfig:
    """Limits on the *pace*, the frequency and size of exchanges. Used by controller.py and pacing.py."""

    # Maximum number of steps between two exchanges. Longer intervals leave nodes without contact.
    every_max: int = 512
    # Minimum and maximum fraction of the model in one exchange. A smaller offer would consist mostly of headers. A
    # larger offer would leave no parameters for the next offer while its answer is pending.
    blocks_min: float = 0.1
    blocks_max: float = 0.5
    # To save CPU time or allow for network delay, exchanges may be up to this many times rarer than the update rule
    # needs. A higher value costs accuracy.
    slack: float = 8.0
    # The share of the training time that exchanges may take; twice as much with non-IID data or a scaled learning rate.
    # If the steps to a given loss fall with the power -a of the traffic, the run is shortest when exchanges take about
    # the share a of its time. Doubling the traffic saves 5 to 10 % of the steps, and more with non-IID data.
    cpu_share: float = 0.1
    # The most cores that a streamed model's exchanges keep busy beside the loop. They run one at a time, so with more
    # they would queue up.
    background_cores_max: float = 0.42
    # The largest share of a streamed model in a node's own open exchanges. Their blocks take 4 bytes a value, and
    # peers' offers half as much again. Messages of `in_flight_bytes` may be open anyway, up to the whole model.
    in_flight_share: float = 1 / 3
    in_flight_bytes: float = 16e6
    # The fixed CPU time of an exchange, relative to the time for processing the whole model
    # (analysis/bench/exchange_cost.py).
    fixed_share: float = 0.5
    # The share of an upload cap that exchanges plan for. The rest is for control messages and for peers' bursts.
    cap_share: float = 0.9
    # With a scaled learning rate, momentum is averaged only if exchanges are at most this many steps apart, because
    # momentum reflects only about the last ten steps.
    momentum_steps_max: int = 4
    # A peer that takes more than this many exchange intervals to answer is chosen less often, because the offered
    # parameters cannot be offered to another peer in the meantime.
    slow_periods: float = 4
    # If a cap or a link below this rate limits the exchanges, offers use a more compact encoding. At such rates, that
    # encoding costs at most 4 % of a core extra.
    compact_below_bytes_per_s: float = 2e6
    # From this budget, in bits per parameter and step, a link carries the whole model in 20 steps. A streamed model's
    # blocks are then offered by their age, because measuring their drift would cost the loop more than the exchanges.
    unsurveyed_budget: float = 3.5 / 20
    # The pace changes only by at least this factor. With a lower value it would react to noise and fill the log.
    change_min: float = 1.3
    # Time between two updates of the pace. A changed request from the update rule triggers an update sooner.
    reassess_s: float = 1.0
    # Number of time and size measurements that are averaged. A lower value adapts faster, but is noisier.
    memory: int = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineConfig:
    """How long a node waits for peers. Used by exchange.py."""

    # Initial, minimum and maximum timeout for an answer. Only a few exchanges may be open, so a lost message holds up
    # new exchanges until its timeout. A higher minimum therefore makes exchanges much rarer where messages get lost.
    # Shorter timeouts give up on answers that are merely late.
    first_s: float = 3.0
    min_s: float = 0.2
    max_s: float = 15.0
    # After each refused offer, the wait before the next offer to that peer doubles, from `min_s` up to this value.
    # Without the wait, offers would saturate the slow connection of a joining node, which could then never download the
    # model. A higher value keeps avoiding peers that are no longer busy.
    backoff_max_s: float = 8.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CongestionConfig:
    """Limits on the bytes in flight. Used by congestion.py, queueing_delay.py and token_bucket.py."""

    # Target queueing delay in this node's internet connection ("ours") and in a peer's connection ("theirs"). LEDBAT
    # (RFC 6817) allows 0.1 s. A liveness probe waits in both queues, and must be answered within 0.6 s. Lower targets
    # sometimes leave the connection idle.
    ours_target_s: float = 0.12
    theirs_target_s: float = 0.3
    # A node with a streamed model sends all its messages at the end of a step. Its target delay is therefore raised to
    # the duration of a step, but to no more than this value. A higher value delays probes and other programs'
    # traffic. The messages of longer steps are spread out (spreading.py).
    burst_max_s: float = 0.5
    # Size of the first exchanges, and the smallest exchange size into which a congestion window is divided. Smaller
    # exchanges would consist largely of headers.
    small_exchange_bytes: int = 4_096
    # The initial congestion window, which takes 0.25 s at 1 Mbit/s. A larger window immediately builds up a queue, and
    # a smaller window starts slowly.
    window_first_bytes: int = 32_768
    # The minimum congestion window. A larger minimum overloads the slowest connections, and a smaller window carries
    # mostly headers.
    window_min_bytes: int = 2_048
    # A queue counts as empty below this fraction of the target delay. With a higher value the window grows sooner, but
    # overshoots.
    clear_share: float = 0.1
    # The largest fraction by which a window changes per round trip. A higher value adapts faster, but oscillates.
    gain: float = 0.2
    # Congestion is assumed once this many consecutive round trips show a queueing delay. A higher value is less easily
    # misled by a busy CPU, but reacts later.
    recent_trips: int = 2
    # How long a node remembers a peer's delay measurement, past congestion, and bytes sent in excess of the upload cap
    # (the cap applies to every ten-second period). A higher value keeps exchanges small for longer after brief
    # congestion.
    memory_s: float = 10.0
    # Queueing delay is measured relative to the minimum one-way delay, which is remembered for between one and two
    # times this long. A clock drift of 100 us per second then causes an error of at most 12 ms. With a lower value, a
    # persistent queue would be mistaken for the minimum delay.
    base_delay_s: float = 60.0
    # Capacity of the token bucket, in seconds of sending at the upload cap. The bucket may also go into debt by the
    # same amount before peers' offers are refused. The cap is thus exceeded by at most 4 % in any 10 s. A smaller
    # bucket wastes bandwidth whenever the operating system does not schedule the process. It also spends more on
    # headers, since an exchange under the cap is as large as the bucket.
    bucket_s: float = 0.2
    # Maximum bucket capacity for a streamed model, whose node accumulates tokens during a step. A larger bucket refills
    # more slowly, so that its bursts stay within the cap. At this capacity, 3/4 of the cap remains usable.
    bucket_max_s: float = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CreditConfig:
    """Rate limits on the offers that a node answers for each peer. Used by offer_credit.py."""

    # Limit on the frequency and size of a peer's offers, as a multiple of the median over all peers. A higher value
    # gives a flooding peer more influence. A lower value refuses honest peers with fast connections.
    share_max: float = 2.0
    # Number of offers that a peer may send in a burst. Partners are chosen at random, so honest peers send bursts too.
    burst: float = 8.0
    # The cost of a refused offer, relative to that of an answered one. A peer gets no answers while it sends more than
    # `share_max / refusal_cost` times the median. A higher value shuts out honest peers that just exceed the limit.
    refusal_cost: float = 0.5
    # No offer is refused until this many peers are known. With fewer peers, a single peer could determine the median.
    peers_min: int = 4
    # Number of steps over which a peer's offers are counted. A lower value adapts faster, but is noisier.
    memory_steps: int = 400


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchConfig:
    """Settings of the automatic batch size. Used by batch_size.py."""

    # The batch size changes only by at least this factor, so that it does not react to timing noise on busy machines.
    change_min: float = 1.5
    # Time between two updates of the batch size. With a lower value, members would react to each other's changes.
    reassess_s: float = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeConfig:
    """All settings that control exchanges."""

    pace: PaceConfig = field(default_factory=PaceConfig)
    deadlines: DeadlineConfig = field(default_factory=DeadlineConfig)
    congestion: CongestionConfig = field(default_factory=CongestionConfig)
    credit: CreditConfig = field(default_factory=CreditConfig)
    batch: BatchConfig = field(default_factory=BatchConfig)


DEFAULTS = ExchangeConfig()
