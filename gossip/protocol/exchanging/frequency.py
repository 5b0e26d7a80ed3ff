"""Decides how often a node averages with peers, how much of the model it sends, and how many exchanges may be open.

`decide` is a pure function of the measurements that pacing.py collects.

The update rule requests a fraction of the model to offer per step. For the same traffic, frequent small exchanges work
better than rare large exchanges. Exchanges are therefore made rarer and larger only if CPU time or network delay
require it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from gossip.protocol.exchanging.config import DEFAULTS, PaceConfig
from gossip.protocol.exchanging.exchange import OPEN_MAX
from gossip.protocol.exchanging.momentum import UNLIMITED_STEPS
from gossip.protocol.interface.events import DEFAULT_EXCHANGE_SHARE

OFFER_BYTES_MAX = 1_000_000  # maximum size of an offer
OFFER_SHARE = 0.7  # the offer's fraction of an exchange's bytes; the rest is the answer


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """The measurements from which a node's exchange schedule is decided. 0 means not measured yet."""

    step_s: float = 0.0
    step_cpu_s: float = 0.0  # CPU time of a step, on the trainer's thread
    exchange_cpu_s: float = 0.0  # worker CPU time for one side of a whole-model exchange, without momentum
    round_trip_s: float = 0.0  # round-trip time to a typical peer, without queueing delay
    full_exchange_bytes: float = 0.0  # bytes of the offer plus the answer for the whole model, without momentum
    cap_bytes_per_s: float = math.inf  # upload cap
    # If the node can send only between steps: the size of one burst, in seconds of sending at the upload cap.
    burst_s: float = 0.0
    window_bytes: float = math.inf  # congestion window
    is_link_slow: bool = False  # whether congestion was detected recently
    share: float = DEFAULT_EXCHANGE_SHARE  # fraction of the model to offer per step, as the update rule asks
    share_wanted: float = 0.0  # a higher `share`, used only as far as CPU time and delay allow
    cpu_share: float = DEFAULTS.pace.cpu_share  # fraction of a core that exchanges may use
    slots_max: int = OPEN_MAX  # exchanges that may be open concurrently; they share the congestion window
    momentum_steps_max: int = 0  # momentum is averaged too if exchanges are at most this many steps apart


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """How often and how much to exchange."""

    every_steps: int
    blocks: float  # share of the model in one exchange
    slots: int  # exchanges that may be open concurrently
    with_momentum: bool = False
    # If True, an exchange starts as soon as the upload cap and the congestion window allow it.
    is_bandwidth_limited: bool = False
    why: str = ""  # the reason for this decision, as a message for the log


def decide(
    measurements: Measurements,
    every_steps: int | None = None,
    blocks: float | None = None,
    config: PaceConfig = DEFAULTS.pace,
) -> Decision:
    """Decide how often and how much to exchange.

    The number of steps between two exchanges, H, is kept as small as possible. An exchange offers the fraction H x
    `share` of the model. It offers at most half of the model, so that the other half can be offered while the answer is
    pending. Two limits can increase H, by at most the factor `config.slack`:

    - Delay: H is at least half of the one-way delay in steps, since more frequent exchanges would not give fresher
      values.
    - CPU time: exchanges take at most `cpu_share` of a core.

    The number of exchanges that may be open (`slots`) is the number that start within one round trip, plus one. This
    function fits the size of a single exchange to the upload cap and the congestion window. token_bucket.py and
    congestion.py limit the total traffic.

    Args:
        measurements: The node's current measurements.
        every_steps: H, if the experiment fixes it; None to choose it here.
        blocks: The fraction of the model per exchange, if the experiment fixes it; None to choose it here.
        config: The limits on H and on the fraction.
    """
    desired_share = min(measurements.share_wanted, config.blocks_max / config.every_min)
    required_share = measurements.share
    measurements = replace(measurements, share=max(measurements.share, desired_share))
    step_s = max(measurements.step_s, 1e-9)
    delay_steps = measurements.round_trip_s / 2 / step_s
    steps_for_delay = delay_steps / 2
    steps_for_cpu = min_steps_for_cpu_budget(measurements, blocks, measurements.cpu_share, config)
    max_fraction = _max_offer_fraction(measurements, config)
    if every_steps is None:
        base_steps = max(config.every_min, (blocks or min(config.blocks_min, max_fraction)) / measurements.share)
        max_steps = config.slack * (blocks or max_fraction) / required_share
        cpu_limit = min(steps_for_cpu, max_steps)
        delay_limit = min(steps_for_delay, max_steps)
        interval = max(config.every_min, min(config.every_max, math.ceil(max(base_steps, cpu_limit, delay_limit))))
        why = _explain_interval(
            measurements,
            interval,
            delay_limit if delay_limit > base_steps else 0.0,
            cpu_limit if cpu_limit > base_steps else 0.0,
        )
    else:
        interval = every_steps
        why = f"every {every_steps} steps as the experiment says"
    share = blocks or min(max_fraction, max(config.blocks_min, measurements.share * interval))
    # Add one spare slot, because some round trips take longer than average.
    slots = min(measurements.slots_max, 1 + math.ceil(2 * delay_steps / interval))
    pace = Decision(every_steps=interval, blocks=share, slots=slots, why=why)
    pace = _limit_to_upload_cap(pace, measurements, every_steps, blocks, config)
    pace = _limit_to_window(pace, measurements, every_steps, blocks, config)
    # When bandwidth is the limit, all of it goes to parameters, unless the experiment asks for momentum.
    steps_max = (
        0
        if pace.is_bandwidth_limited and measurements.momentum_steps_max < UNLIMITED_STEPS
        else measurements.momentum_steps_max
    )
    return replace(pace, with_momentum=pace.every_steps <= steps_max)


def _max_offer_fraction(measurements: Measurements, config: PaceConfig) -> float:
    """Returns the largest share of the model that one exchange offers: half, or what fits into a message."""
    full_offer_bytes = OFFER_SHARE * measurements.full_exchange_bytes
    return min(config.blocks_max, OFFER_BYTES_MAX / full_offer_bytes) if full_offer_bytes > 0 else config.blocks_max


def min_steps_for_cpu_budget(
    measurements: Measurements, blocks: float | None, cpu_share: float, config: PaceConfig = DEFAULTS.pace
) -> float:
    """Returns the fewest steps between exchanges at which they take at most `cpu_share` of a core.

    `blocks` is the fixed fraction of the model per exchange, or None if more frequent exchanges may be smaller.
    """
    cpu_budget_s = cpu_share * measurements.step_cpu_s
    # The CPU time per offered fraction of the model. It is doubled because a node answers as many offers as it sends.
    cost = 2 * config.loop_factor * measurements.exchange_cpu_s / (1 + config.fixed_share)
    if cpu_budget_s <= 0:
        return config.every_min
    fraction = _max_offer_fraction(measurements, config) if blocks is None else blocks
    interval = cost * (config.fixed_share + fraction) / cpu_budget_s
    cost_per_step = cost * measurements.share
    if blocks is None and cpu_budget_s > cost_per_step:  # smaller exchanges can be more frequent
        return min(interval, cost * config.fixed_share / (cpu_budget_s - cost_per_step))
    return interval


def _explain_interval(measurements: Measurements, interval: int, delay_limit: float, cpu_limit: float) -> str:
    """Returns a log message that explains `interval`. A limit of 0 means that it does not apply."""
    step = f"and a step takes {_format_ms(measurements.step_s)}"
    cost = _format_ms(measurements.exchange_cpu_s)
    if math.ceil(delay_limit) >= interval:
        return f"every {interval} steps: the round trip takes {_format_ms(measurements.round_trip_s)}, {step}"
    if math.ceil(cpu_limit) >= interval:
        return f"every {interval} steps: exchanging the whole model costs each side {cost} of CPU, {step}"
    round_trip = _format_ms(measurements.round_trip_s)
    return f"every {interval} steps, as the update rule asks: a round trip of {round_trip} is not a limiting factor"


def _limit_to_upload_cap(
    pace: Decision,
    measurements: Measurements,
    fixed_every_steps: int | None,
    fixed_blocks: float | None,
    config: PaceConfig,
) -> Decision:
    """Shrinks exchanges that would exceed the upload cap. Each then begins when the token bucket allows it."""
    cap = measurements.cap_bytes_per_s
    size = pace.blocks * measurements.full_exchange_bytes
    every_s = pace.every_steps * measurements.step_s
    exchange_s = max(config.capped_exchange_s, measurements.burst_s)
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
    return replace(
        pace, every_steps=interval, blocks=blocks, slots=measurements.slots_max, is_bandwidth_limited=True, why=why
    )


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
        return replace(pace, slots=slots, is_bandwidth_limited=pace.is_bandwidth_limited or measurements.is_link_slow)
    if fixed_blocks is not None:
        slots = max(1, int(measurements.window_bytes / size))
        return replace(pace, slots=slots, is_bandwidth_limited=True)
    blocks = min(pace.blocks, measurements.window_bytes / measurements.slots_max / measurements.full_exchange_bytes)
    # Before any congestion, the window grows with each exchange. Ignore the CPU budget in that phase, because rarer
    # exchanges would slow the window's growth.
    interval = fixed_every_steps or _interval_for_smaller_exchanges(
        pace, blocks, pace.every_steps if measurements.is_link_slow else 0, measurements, config
    )
    why = f"{measurements.window_bytes:,.0f} bytes may be in flight: more would only wait in a full queue"
    return replace(
        pace, every_steps=interval, blocks=blocks, slots=measurements.slots_max, is_bandwidth_limited=True, why=why
    )


def _interval_for_smaller_exchanges(
    original: Decision, blocks: float, max_cpu_steps: int, measurements: Measurements, config: PaceConfig
) -> int:
    """Returns the interval for exchanges shrunk to `blocks`, so that they offer no more per step than `original`.

    The CPU budget may lengthen the interval further, up to `max_cpu_steps`.
    """
    steps_for_cpu = math.ceil(min_steps_for_cpu_budget(measurements, blocks, config.cpu_share_max, config))
    return max(
        config.every_min, int(original.every_steps * blocks / original.blocks), min(max_cpu_steps, steps_for_cpu)
    )


def _format_ms(seconds: float) -> str:
    return f"{1000 * seconds:.3g} ms"
