"""Decides how often a node exchanges, what share of the model each exchange offers, and how many may be open at once.

`decide` is a function of measurements, which pacing.py collects.

The update rule says what share of the model to offer per step. At equal bytes, frequent small exchanges are better than
rare large ones, so they are rare and large only where CPU time or delay demand it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from gossip.protocol.exchanging.config import DEFAULTS, PaceConfig
from gossip.protocol.exchanging.exchange import OPEN_MAX
from gossip.protocol.exchanging.momentum import ALWAYS
from gossip.protocol.interface.events import USUAL_SHARE

BODY_BYTES = 1_000_000  # the largest offer
OFFER_SHARE = 0.7  # the offer's fraction of an exchange's bytes; the rest is the answer


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """The measurements from which a node's exchange schedule is decided. 0 means not measured yet."""

    step_s: float = 0.0
    step_cpu_s: float = 0.0  # CPU time of a step, on the trainer's thread
    exchange_cpu_s: float = 0.0  # worker CPU time for one side of a whole-model exchange, without momentum
    round_trip_s: float = 0.0  # of a typical peer, without queueing delay
    whole_bytes: float = 0.0  # offer and answer of an exchange of the whole model, without momentum
    cap_bytes_per_s: float = math.inf  # upload cap
    burst_s: float = 0.0  # seconds' worth of the cap sent in one burst, by a node that can send only between steps
    window_bytes: float = math.inf  # congestion window
    is_link_slow: bool = False  # the congestion window has met a queue
    share: float = USUAL_SHARE  # fraction of the model to offer per step, as the update rule asks
    share_wanted: float = 0.0  # a higher `share`, used only as far as CPU time and delay allow
    cpu_share: float = DEFAULTS.pace.cpu_share  # fraction of a core that exchanges may use
    slots_max: int = OPEN_MAX  # exchanges that may be open at once; they share the congestion window
    momentum_steps_max: int = 0  # exchanges average momentum up to this period, in steps


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """How often and how much to exchange."""

    every_steps: int
    blocks: float  # share of the model in one exchange
    slots: int  # exchanges that may be open at once
    with_momentum: bool = False
    by_bytes: bool = False  # limited by bandwidth: an exchange begins as soon as cap and window allow one
    why: str = ""


def decide(
    figures: Measurements,
    every_steps: int | None = None,
    blocks: float | None = None,
    config: PaceConfig = DEFAULTS.pace,
) -> Decision:
    """Decide how often and how much to exchange.

    The steps between two exchanges, H, are as few as possible. An exchange offers H x `share` of the model, but at most
    half of it, so that other blocks can be offered while these are in flight. Two things make H larger, by at most the
    factor `slack`:
    - Delay: H is at least half of the one-way delay in steps. Fresher answers are impossible.
    - CPU time: exchanges take at most `cpu_share` of a core.

    The number of slots is the number of exchanges that begin in a round trip, plus one. An upload cap or a congestion
    window limits the bytes of one exchange here; token_bucket.py and congestion.py limit their sum.

    Args:
        measurements: The node's current measurements.
        every_steps: H, if the experiment fixes it; None to choose it here.
        blocks: The fraction of the model per exchange, if the experiment fixes it; None to choose it here.
        config: The limits of both.
    """
    wanted = min(figures.share_wanted, config.blocks_max / config.every_min)
    needed = figures.share
    figures = replace(figures, share=max(figures.share, wanted))
    step_s = max(figures.step_s, 1e-9)
    delay_steps = figures.round_trip_s / 2 / step_s
    by_delay = delay_steps / 2
    by_cpu = every_by_cpu(figures, blocks, figures.cpu_share, config)
    largest = _blocks_at_once(figures, config)
    if every_steps is None:
        usual = max(config.every_min, (blocks or min(config.blocks_min, largest)) / figures.share)
        rarest = config.slack * (blocks or largest) / needed
        affordable = min(by_cpu, rarest)
        fresh = min(by_delay, rarest)
        every = max(config.every_min, min(config.every_max, math.ceil(max(usual, affordable, fresh))))
        why = _why(figures, every, fresh if fresh > usual else 0.0, affordable if affordable > usual else 0.0)
    else:
        every = every_steps
        why = f"every {every_steps} steps as the experiment says"
    share = blocks or min(largest, max(config.blocks_min, figures.share * every))
    # One more slot, because some messages take longer than others.
    slots = min(figures.slots_max, 1 + math.ceil(2 * delay_steps / every))
    pace = Decision(every_steps=every, blocks=share, slots=slots, why=why)
    pace = _within_cap(pace, figures, every_steps, blocks, config)
    pace = _within_window(pace, figures, every_steps, blocks, config)
    # When bandwidth is the limit, all of it goes to parameters, unless the experiment asks for momentum.
    steps_max = 0 if pace.by_bytes and figures.momentum_steps_max < ALWAYS else figures.momentum_steps_max
    return replace(pace, with_momentum=pace.every_steps <= steps_max)


def _blocks_at_once(figures: Measurements, config: PaceConfig) -> float:
    """Returns the largest share of the model that one exchange offers: half, or what fits into a message."""
    whole = OFFER_SHARE * figures.whole_bytes
    return min(config.blocks_max, BODY_BYTES / whole) if whole > 0 else config.blocks_max


def every_by_cpu(
    figures: Measurements, blocks: float | None, cpu_share: float, config: PaceConfig = DEFAULTS.pace
) -> float:
    """Returns the fewest steps between exchanges at which they take at most `cpu_share` of a core.

    `blocks` is the fixed fraction of the model per exchange, or None if more frequent exchanges may be smaller.
    """
    step = cpu_share * figures.step_cpu_s
    cost = 2 * config.loop_factor * figures.exchange_cpu_s / (1 + config.fixed_share)
    if step <= 0:
        return config.every_min
    most = _blocks_at_once(figures, config) if blocks is None else blocks
    every = cost * (config.fixed_share + most) / step
    cost_per_step = cost * figures.share
    if blocks is None and step > cost_per_step:  # smaller exchanges can be more frequent
        return min(every, cost * config.fixed_share / (step - cost_per_step))
    return every


def _why(figures: Measurements, every: int, fresh: float, affordable: float) -> str:
    """Returns a log message that explains `every`. A limit of 0 means that it does not apply."""
    step = f"a step of {_ms(figures.step_s)}"
    cost = _ms(figures.exchange_cpu_s)
    if math.ceil(fresh) >= every:
        return f"every {every} steps: the round trip takes {_ms(figures.round_trip_s)}, {step}"
    if math.ceil(affordable) >= every:
        return f"every {every} steps: exchanging the whole model costs each side {cost} of CPU, {step}"
    return f"every {every} steps, as the update rule asks: a round trip of {_ms(figures.round_trip_s)} is no limit"


def _within_cap(
    pace: Decision, figures: Measurements, pinned: int | None, pinned_blocks: float | None, config: PaceConfig
) -> Decision:
    """Shrinks exchanges that would exceed the upload cap. Each then begins when the token bucket allows it."""
    cap = figures.cap_bytes_per_s
    size = pace.blocks * figures.whole_bytes
    every_s = pace.every_steps * figures.step_s
    exchange_s = max(config.capped_exchange_s, figures.burst_s)
    if size <= 0 or size <= min(exchange_s, every_s) * cap:
        return pace
    blocks = min(pace.blocks, exchange_s * cap / figures.whole_bytes)
    if pinned is None and pinned_blocks is None and size > every_s * cap:
        blocks = min(1.0, exchange_s * cap / figures.whole_bytes)
    every_s = blocks * figures.whole_bytes / cap
    # Half the steps, so that an exchange is due well before the bucket allows it. The median duration of a step says
    # little about the next one where other processes use the CPU too.
    every = pinned or _steps_between(pace, blocks, int(every_s / figures.step_s / 2), figures, config)
    why = f"as often as {cap:,.0f} bytes a second allow: one exchange takes {every_s:.2f} s of them"
    if pinned_blocks is not None and blocks < pinned_blocks:
        why += f"; {pinned_blocks:g} of the model, as the experiment says, would take {size / cap:.1f} s"
    return replace(pace, every_steps=every, blocks=blocks, slots=figures.slots_max, by_bytes=True, why=why)


def _within_window(
    pace: Decision, figures: Measurements, pinned: int | None, pinned_blocks: float | None, config: PaceConfig
) -> Decision:
    """Shrinks exchanges that would exceed the congestion window. Each then begins when another one completes."""
    size = pace.blocks * figures.whole_bytes
    slots = figures.slots_max if figures.is_link_slow else pace.slots
    if slots * size <= figures.window_bytes:
        return replace(pace, slots=slots, by_bytes=pace.by_bytes or figures.is_link_slow)
    if pinned_blocks is not None:
        slots = max(1, int(figures.window_bytes / size))
        return replace(pace, slots=slots, by_bytes=True)
    blocks = min(pace.blocks, figures.window_bytes / figures.slots_max / figures.whole_bytes)
    # Until the window meets a queue it grows with each exchange, so saving CPU time would only keep it small.
    every = pinned or _steps_between(pace, blocks, pace.every_steps if figures.is_link_slow else 0, figures, config)
    why = f"{figures.window_bytes:,.0f} bytes may be under way: more would only wait in a full queue"
    return replace(pace, every_steps=every, blocks=blocks, slots=figures.slots_max, by_bytes=True, why=why)


def _steps_between(wanted: Decision, blocks: float, most: int, figures: Measurements, config: PaceConfig) -> int:
    """Returns the interval for exchanges shrunk to `blocks`, so that they offer no more per step than `wanted`.

    Their CPU time may lengthen the interval further, up to `most`.
    """
    by_cpu = math.ceil(every_by_cpu(figures, blocks, config.cpu_share_max, config))
    return max(config.every_min, int(wanted.every_steps * blocks / wanted.blocks), min(most, by_cpu))


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:.3g} ms"
