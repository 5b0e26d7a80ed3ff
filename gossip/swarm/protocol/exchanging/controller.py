"""Decides how often a node exchanges, how much of the model it offers, and in which form.

`decide` is a pure function of the measurements that pacing.py collects. ALGORITHM.md explains it on one page.

More averaging saves steps, so a node offers what the update rule needs, and more as long as that costs little: see
`_share_to_aim_at`. For the same traffic, frequent small exchanges work better than rare large ones. Exchanges are
therefore made rarer and larger only if CPU time or network delay require it.

A streamed model needs many messages in each step. They are planned as one exchange, which is divided at the end.
"""

import math
from dataclasses import dataclass, replace

from gossip.swarm.protocol.exchanging.config import DEFAULTS, PaceConfig
from gossip.swarm.protocol.exchanging.exchange import OPEN_MAX, STREAMED_OPEN_MAX
from gossip.swarm.protocol.exchanging.momentum import MOMENTUM_COST, UNLIMITED_STEPS
from gossip.swarm.protocol.exchanging.packet_train import TRAIN_LENGTH
from gossip.swarm.protocol.interface.events import DEFAULT_EXCHANGE_SHARE
from gossip.swarm.protocol.interface.messages import Limit

OFFER_BYTES_MAX = 1_000_000  # maximum size of an offer
OFFER_SHARE = 0.7  # the offer's fraction of an exchange's bytes; the rest is the answer
LONG_STEP_S = 0.1  # if a step takes longer than this, several small exchanges may start during one step
DRAINING_SHARE_MIN = 0.25  # of its usual size, to which an exchange shrinks while a long queue drains
PIPELINE_STEPS_MIN = 2  # an exchange of a streamed model waits for the end of a step on both sides


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """The measurements from which a node's exchange schedule is decided. 0 means not measured yet."""

    step_s: float = 0.0
    step_cpu_s: float = 0.0  # the part of a step that is spent on training
    # The time that training loses to one side of a whole-model exchange, without momentum.
    exchange_cpu_s: float = 0.0
    background_s: float = 0.0  # the CPU time of that side on the node's threads; only for a streamed model
    sync_s: float = 0.0  # the time that a user's loop spends on copying its model before an offer
    round_trip_s: float = 0.0  # time from an offer to its answer with a typical peer, without `queue_s`
    queue_s: float = 0.0  # the further time that both messages spend in queues
    full_exchange_bytes: float = 0.0  # bytes of the offer plus the answer for the whole model, without momentum
    cap_bytes_per_s: float = math.inf  # upload cap
    bucket_s: float = DEFAULTS.congestion.bucket_s  # what may be sent at once, in seconds of sending at the cap
    queue_max_s: float = math.inf  # how long a streamed model's burst may wait in the link's queue
    window_bytes: float = math.inf  # congestion window
    is_link_slow: bool = False  # whether congestion was detected recently
    link_bytes_per_s: float = math.inf  # the speed of a congested link
    window_bytes_per_s: float = math.inf  # what the congestion window carries
    share: float = DEFAULT_EXCHANGE_SHARE  # fraction of the model per step that the update rule needs
    headroom: float = 1.0  # the multiple of `share` beyond which more would not help
    heterogeneity: float = 0.0  # from 0 for IID data to 1
    is_rate_scaled: bool = False  # whether the learning rate grows with the number of members
    slots_max: int = OPEN_MAX  # exchanges that may be open concurrently; they share the congestion window
    momentum_steps_max: int = 0  # momentum is averaged too if exchanges are at most this many steps apart
    parameters: int = 0
    is_streamed: bool = False  # the model's blocks are copied and updated only between steps
    averages_moments: bool = True  # whether the experiment allows to average any state of the optimizer
    second_moments: float = 0.0  # the share of offers in which the update rule wants Adam's second moments


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """How often and how much to exchange, and in which form."""

    every_steps: int
    blocks: float  # share of the model in one exchange
    slots: int  # exchanges that may be open concurrently
    offers: float = 1  # how many exchanges start in each interval of `every_steps`
    spread_s: float = 0.0  # the time over which a step's messages are spread
    aim: float = DEFAULT_EXCHANGE_SHARE  # the share of the model per step that the node would offer if it could
    budget: float = math.inf  # the bits per parameter and step that the cap and the congestion window allow
    with_momentum: bool = False
    second_moments: float = 0.0  # the share of offers that carry Adam's second moments
    with_projections: bool = True
    projects_momentum: bool = True
    by_age: bool = False  # whether a streamed model's blocks are chosen without measuring their drift
    is_compact: bool = False  # whether to spend CPU time on saving a fifth of the bytes
    # If True, an exchange starts as soon as the upload cap and the congestion window allow it.
    is_bandwidth_limited: bool = False
    limit: Limit = Limit.UNKNOWN  # what keeps the node from exchanging more
    why: str = ""  # the reason for this decision, as a message for the log


def decide(
    measurements: Measurements,
    every_steps: int | None = None,
    blocks: float | None = None,
    config: PaceConfig = DEFAULTS.pace,
) -> Decision:
    """Decide how often and how much to exchange, and in which form.

    This fits the size of a single exchange to the upload cap and the congestion window. token_bucket.py and
    congestion.py limit the total traffic.

    Args:
        measurements: The node's current measurements.
        every_steps: The steps between two exchanges, if the experiment fixes them; None to choose them here.
        blocks: The fraction of the model per exchange, if the experiment fixes it; None to choose it here.
        config: The limits on both.
    """
    is_fixed = every_steps is not None or blocks is not None

    def unlimited(measured: Measurements) -> Decision:
        if measured.is_streamed and not is_fixed:
            return _pace_of_a_pipeline(measured, config)
        return _pace_on_a_fast_link(measured, every_steps, blocks, config)

    pace = _limit_to_upload_cap(unlimited(measurements), measurements, every_steps, blocks, config)
    uncapped = unlimited(replace(measurements, cap_bytes_per_s=math.inf))
    if pace.blocks > uncapped.blocks:  # a cap must not enlarge offers, so make more of them
        interval = max(uncapped.every_steps, int(pace.every_steps * uncapped.blocks / pace.blocks))
        pace = replace(pace, blocks=uncapped.blocks, every_steps=interval, slots=max(pace.slots, uncapped.slots))
    pace = _limit_to_window(pace, measurements, every_steps, blocks, config)
    pace = _with_form(pace, measurements, config)
    return (_divide_into_messages if measurements.is_streamed else _fill_long_steps)(pace, measurements, config)


def for_packet_train(pace: Decision, small_share: float) -> Decision:
    """Returns the decision for a node's first offers, which measure the link, and hold at most `small_share` each."""
    blocks = min(pace.blocks, small_share)
    return replace(pace, blocks=blocks, slots=TRAIN_LENGTH, offers=TRAIN_LENGTH, with_projections=False, by_age=False)


def _with_form(pace: Decision, measurements: Measurements, config: PaceConfig) -> Decision:
    """Decides how an offer's blocks are chosen and encoded, and what it carries besides them."""
    # Where bytes are scarce, all of them go to parameters, unless the experiment asks for momentum.
    bytes_per_step = MOMENTUM_COST * pace.blocks * measurements.full_exchange_bytes / pace.every_steps
    are_bytes_scarce = pace.is_bandwidth_limited or bytes_per_step > measurements.cap_bytes_per_s * measurements.step_s
    may_send_momentum = not are_bytes_scarce or measurements.momentum_steps_max >= UNLIMITED_STEPS
    bytes_per_s = min(measurements.cap_bytes_per_s, measurements.link_bytes_per_s)
    with_momentum = may_send_momentum and pace.every_steps <= measurements.momentum_steps_max
    projects_momentum = measurements.averages_moments and not with_momentum
    allowed_bytes_per_s = min(
        measurements.cap_bytes_per_s, measurements.window_bytes_per_s if pace.is_bandwidth_limited else math.inf
    )
    is_measured = measurements.step_s * measurements.parameters > 0
    budget = 8 * allowed_bytes_per_s * measurements.step_s / measurements.parameters if is_measured else math.inf
    is_link_open = bytes_per_s == math.inf and pace.limit != Limit.LINK
    is_link_fast = measurements.round_trip_s > 0 and (is_link_open or budget >= config.unsurveyed_budget)
    return replace(
        pace,
        # A streamed model always has a window. Saving bytes would cost it CPU time, which may be scarcer.
        budget=math.inf if measurements.is_streamed and (is_link_open or pace.limit == Limit.CPU) else budget,
        by_age=measurements.is_streamed and is_link_fast,
        with_momentum=with_momentum,
        second_moments=measurements.second_moments * measurements.averages_moments,
        with_projections=pace.blocks < 1.0 or projects_momentum,
        projects_momentum=projects_momentum,
        is_compact=are_bytes_scarce and bytes_per_s < config.compact_below_bytes_per_s,
    )


def _fill_long_steps(pace: Decision, measurements: Measurements, config: PaceConfig) -> Decision:
    """Lets several exchanges start after a long step, if the link keeps them small and the time budget allows."""
    if not pace.is_bandwidth_limited or measurements.step_s <= LONG_STEP_S:
        return pace
    steps_for_cpu = max(1e-9, min_steps_for_cpu_budget(measurements, pace.blocks, 1.0, config))
    return replace(pace, offers=pace.every_steps * min(pace.aim / pace.blocks, 1 / steps_for_cpu))


def _divide_into_messages(pace: Decision, measurements: Measurements, config: PaceConfig) -> Decision:
    """Divides a streamed model's exchange into several that each fit into a message.

    If a step's messages would be too much for a congested link's queue, they are made small, and spread over the step.
    """
    messages = math.ceil(pace.blocks / _largest_offer(measurements))
    if measurements.link_bytes_per_s < measurements.cap_bytes_per_s and measurements.step_s > measurements.queue_max_s:
        messages = max(
            messages, min(STREAMED_OPEN_MAX // OPEN_MAX, math.ceil(2 * measurements.step_s / measurements.queue_max_s))
        )
        # The window changes little in a round trip, which takes several such steps. So let a queue drain at once.
        late_share = (measurements.queue_s / 2 - measurements.queue_max_s) / measurements.step_s
        blocks = pace.blocks * min(1.0, max(DRAINING_SHARE_MIN, 1 - 2 * late_share))
        pace = replace(pace, blocks=blocks, spread_s=measurements.step_s - measurements.queue_max_s)
    blocks = pace.blocks / messages
    slots = min(STREAMED_OPEN_MAX, pace.slots * messages, math.ceil(_in_flight_max(measurements, config) / blocks))
    return replace(pace, blocks=blocks, offers=messages, slots=slots)


def time_budget(
    heterogeneity: float, is_rate_scaled: bool = False, is_streamed: bool = False, config: PaceConfig = DEFAULTS.pace
) -> float:
    """Returns the share of the training time that exchanges may take. A scaled rate counts like non-IID data.

    A streamed model gets no more for either, since its threads beside the loop are then the limit.
    """
    return config.cpu_share * (1 if is_streamed else 1 + max(heterogeneity, is_rate_scaled))


def min_steps_for_cpu_budget(
    measurements: Measurements, blocks: float, heterogeneity: float, config: PaceConfig = DEFAULTS.pace
) -> float:
    """Returns the fewest steps between offers of the fraction `blocks` at which exchanges stay within `time_budget`."""
    budget = time_budget(heterogeneity, measurements.is_rate_scaled, measurements.is_streamed, config)
    budget_s = budget * measurements.step_cpu_s
    fixed_share = 0.0 if measurements.is_streamed else config.fixed_share
    # A node answers as many offers as it makes, so it pays for two sides.
    sides_s = 2 * measurements.exchange_cpu_s * (fixed_share + blocks) / (fixed_share + 1)
    return (sides_s + measurements.sync_s) / budget_s if budget_s > 0 else 0.0


def _largest_offer(measurements: Measurements) -> float:
    """Returns the share of the model that fits into a message."""
    return OFFER_BYTES_MAX / max(1.0, OFFER_SHARE * measurements.full_exchange_bytes)


def _in_flight_max(measurements: Measurements, config: PaceConfig) -> float:
    """Returns the share of a streamed model that this node's open exchanges may hold."""
    return min(1.0, max(config.in_flight_share, config.in_flight_bytes / max(1.0, measurements.full_exchange_bytes)))


def _share_to_aim_at(measurements: Measurements, config: PaceConfig) -> tuple[float, Limit]:
    """Returns the fraction of the model to offer per step if CPU time and delay allow, and what limits it."""
    useful = min(config.blocks_max, measurements.headroom * measurements.share)
    capped_bytes = config.cap_share * measurements.cap_bytes_per_s * max(measurements.step_s, 1e-9)
    capped = capped_bytes / max(1.0, measurements.full_exchange_bytes)
    return max(measurements.share, min(useful, capped)), Limit.CAP if capped < useful else Limit.RULE


def _pace_on_a_fast_link(
    measurements: Measurements, fixed_every_steps: int | None, fixed_blocks: float | None, config: PaceConfig
) -> Decision:
    """Returns the shortest interval that delay and CPU time allow, and the size of offers that goes with it."""
    is_fixed = fixed_every_steps is not None or fixed_blocks is not None
    share, limit = (measurements.share, Limit.EXPERIMENT) if is_fixed else _share_to_aim_at(measurements, config)
    largest = fixed_blocks or min(config.blocks_max, _largest_offer(measurements))
    smallest = fixed_blocks or min(largest, config.blocks_min)
    step_s = max(measurements.step_s, 1e-9)
    round_trip_steps = measurements.round_trip_s / step_s
    # A large offer does harm if its answer is late. Its own bytes and any queue lengthen the round trip, so this bound
    # also keeps offers that the rule does not need from filling the link. A scaled rate gains more from large offers.
    late_steps = round_trip_steps + measurements.queue_s / step_s
    fresh = config.blocks_max / (1.0 if measurements.is_rate_scaled else max(1.0, late_steps) ** 2)

    def size(interval: int) -> float:
        wanted = max(config.blocks_min, measurements.share * interval, min(fresh, share * interval))
        return fixed_blocks or min(largest, wanted)

    # Two offers cost more than one of twice the size, so a node offers in every step only if it has to.
    shortest = 1 if 2 * share > config.change_min * largest and late_steps < 1 else 2
    interval = fixed_every_steps or max(shortest, min(config.every_max, math.ceil(smallest / share)))
    if not is_fixed and config.change_min * size(interval) < share * interval:
        limit = Limit.MESSAGE_SIZE if interval == 1 and size(1) == largest else Limit.ROUND_TRIP
    if fixed_every_steps is None:
        longest = min(config.every_max, math.ceil(config.slack * largest / measurements.share))
        # More than four offers per round trip would not give fresher values.
        if interval < (steps_for_delay := min(longest, math.ceil(round_trip_steps / OPEN_MAX))):
            interval, limit = steps_for_delay, Limit.ROUND_TRIP
        heterogeneity = measurements.heterogeneity
        while interval < min(longest, min_steps_for_cpu_budget(measurements, size(interval), heterogeneity, config)):
            interval, limit = interval + 1, Limit.CPU
    # One spare slot is for round trips that take longer than average.
    slots = min(measurements.slots_max, 1 + math.ceil(round_trip_steps / interval))
    why = _explain(interval, limit, measurements)
    return Decision(every_steps=interval, blocks=size(interval), slots=slots, aim=share, limit=limit, why=why)


def _pace_of_a_pipeline(measurements: Measurements, config: PaceConfig) -> Decision:
    """Returns a streamed model's pace on a fast link. The work is spread evenly over the steps."""
    step_s = max(measurements.step_s, 1e-9)
    aim, aim_limit = _share_to_aim_at(measurements, config)
    trip_steps = max(PIPELINE_STEPS_MIN, (measurements.round_trip_s + measurements.queue_s) / step_s)
    steps_for_cpu = max(
        min_steps_for_cpu_budget(measurements, 1.0, 0.0, config),
        2 * measurements.background_s / (config.background_cores_max * step_s),
    )
    bounds = {
        aim_limit: aim,
        Limit.CPU: 1 / max(1e-9, steps_for_cpu),
        Limit.ROUND_TRIP: _in_flight_max(measurements, config) / trip_steps,
    }
    limit = min(bounds, key=bounds.__getitem__)
    share = bounds[limit]
    interval = min(config.every_max, math.ceil(min(config.blocks_min, _largest_offer(measurements) / 2) / share))
    slots = 1 + math.ceil(trip_steps / interval)
    why = _explain(interval, limit, measurements)
    blocks = min(config.blocks_max, share * interval)
    return Decision(every_steps=interval, blocks=blocks, slots=slots, aim=aim, limit=limit, why=why)


def _explain(interval: int, limit: Limit, measurements: Measurements) -> str:
    step = f"and a step takes {_format_ms(measurements.step_s)}"
    round_trip = _format_ms(measurements.round_trip_s + measurements.queue_s)
    cost = _format_ms(measurements.exchange_cpu_s)
    reason = {
        Limit.EXPERIMENT: "as the experiment says",
        Limit.RULE: "the update rule has no use for more",
        Limit.CPU: f"exchanging the whole model takes {cost} of CPU time from each side's training, {step}",
        Limit.ROUND_TRIP: f"the round trip takes {round_trip}, {step}",
        Limit.MESSAGE_SIZE: "an offer cannot hold more",
        Limit.CAP: f"as much as {measurements.cap_bytes_per_s:,.0f} bytes a second allow",
    }[limit]
    return f"every {f'{interval} steps' if interval > 1 else 'step'}: {reason}"


def _limit_to_upload_cap(
    pace: Decision,
    measurements: Measurements,
    fixed_every_steps: int | None,
    fixed_blocks: float | None,
    config: PaceConfig,
) -> Decision:
    """Fits exchanges to the upload cap, if they would exceed it. Each then begins when the token bucket allows it."""
    cap = measurements.cap_bytes_per_s
    size = pace.blocks * measurements.full_exchange_bytes
    every_s = pace.every_steps * measurements.step_s
    exchange_s = measurements.bucket_s
    if size <= 0 or size <= min(exchange_s, every_s) * cap:
        return pace
    blocks = min(pace.blocks, exchange_s * cap / measurements.full_exchange_bytes)
    if fixed_every_steps is None and fixed_blocks is None and size > every_s * cap:
        blocks = min(1.0, exchange_s * cap / measurements.full_exchange_bytes)
    every_s = blocks * measurements.full_exchange_bytes / cap
    # Use half of the expected number of steps, so that the token bucket, not the step count, determines when an
    # exchange starts. Step times are unpredictable if other processes use the CPU too.
    interval = fixed_every_steps or _interval_for_smaller_exchanges(
        pace, blocks, int(every_s / measurements.step_s / 2), measurements, config
    )
    why = f"as often as {cap:,.0f} bytes a second allow: one exchange takes {every_s:.2f} s at that rate"
    if fixed_blocks is not None and blocks < fixed_blocks:
        why += f"; {fixed_blocks:g} of the model, as the experiment says, would take {size / cap:.1f} s"
    pace = replace(pace, slots=measurements.slots_max, is_bandwidth_limited=True, limit=Limit.CAP)
    return replace(pace, every_steps=interval, blocks=blocks, why=why)


def _limit_to_window(
    pace: Decision,
    measurements: Measurements,
    fixed_every_steps: int | None,
    fixed_blocks: float | None,
    config: PaceConfig,
) -> Decision:
    """Shrinks exchanges that would exceed the congestion window. Each then begins when another one completes."""
    size = pace.blocks * measurements.full_exchange_bytes
    slots = measurements.slots_max if measurements.is_link_slow else pace.slots
    if slots * size <= measurements.window_bytes:
        is_limited = pace.is_bandwidth_limited or measurements.is_link_slow
        is_congested = measurements.link_bytes_per_s < measurements.cap_bytes_per_s
        limit = Limit.LINK if is_congested and pace.limit == Limit.RULE else pace.limit
        return replace(pace, slots=slots, is_bandwidth_limited=is_limited, limit=limit)
    pace = replace(pace, is_bandwidth_limited=True, limit=Limit.LINK)
    if fixed_blocks is not None:
        return replace(pace, slots=max(1, int(measurements.window_bytes / size)))
    blocks = min(pace.blocks, measurements.window_bytes / measurements.slots_max / measurements.full_exchange_bytes)
    # Before any congestion, the window grows with each exchange. Ignore the CPU budget in that phase, because rarer
    # exchanges would slow the window's growth.
    interval = fixed_every_steps or _interval_for_smaller_exchanges(
        pace, blocks, pace.every_steps if measurements.is_link_slow else 0, measurements, config
    )
    why = f"{measurements.window_bytes:,.0f} bytes may be in flight: more would only wait in a full queue"
    return replace(pace, every_steps=interval, blocks=blocks, slots=measurements.slots_max, why=why)


def _interval_for_smaller_exchanges(
    original: Decision, blocks: float, max_cpu_steps: int, measurements: Measurements, config: PaceConfig
) -> int:
    """Returns the interval for exchanges shrunk to `blocks`, so that they offer no more per step than `original`.

    The largest time budget may lengthen the interval further, up to `max_cpu_steps`.
    """
    steps_for_cpu = math.ceil(min_steps_for_cpu_budget(measurements, blocks, 1.0, config))
    steps_for_share = int(original.every_steps * blocks / original.blocks)
    return max(min(2, original.every_steps), steps_for_share, min(max_cpu_steps, steps_for_cpu))


def _format_ms(seconds: float) -> str:
    return f"{1000 * seconds:.3g} ms"
