"""Predicts a program's run on equal machines with the same data, by going through it with a real member's decisions.

The pace comes from swarm/protocol/exchanging/controller.py, and what a step is worth from rule/gain.py. Their inputs
come from a look at the program (loop/look.py), its extrapolation (outlook.py), and the simulator's costs.
"""

import math
from dataclasses import dataclass

from gossip.codec.projections import PARAMETERS_MAX as PROJECTED_MAX
from gossip.deploy.planning.outlook import Outlook
from gossip.deploy.planning.pace import control_traffic
from gossip.deploy.planning.speedup import FINAL_AVERAGING_S
from gossip.kernels.blocks import BLOCK
from gossip.loop.look import Look
from gossip.node.trainer import NETWORK_CPU_FACTOR, STREAMED_NETWORK_CPU_FACTOR
from gossip.rule import Rule, gain
from gossip.rule.config import GAIN
from gossip.rule.rule import EXCHANGE_BITS
from gossip.rule.signal import pair_interval
from gossip.sim import costs
from gossip.swarm.protocol.ending.plan import Plan
from gossip.swarm.protocol.exchanging import controller
from gossip.swarm.protocol.exchanging.momentum import MOMENTUM_COST, momentum_steps_max

NEEDED_SHARE = 0.012  # of the model per step, which the rule typically asks for with IID data
# An exchange's bytes with projections, moments and headers, divided by those of its blocks. Fitted as in outlook.py.
EXCHANGE_OVERHEAD = 1.5
TASKS = 3  # of an exchange: the offer, the answer, and applying it
FINAL_ROUND_TRIPS = 6  # to agree on the end and the plan, to send slices both ways, and to compare digests
STRIDE_SHARE = 0.02  # of the run, the most for which one decision stands
PACE_ROUNDS = 2  # the pace depends on the step's time, which depends on the pace


@dataclass(frozen=True, slots=True)
class Link:
    """Each machine's connection."""

    name: str
    bytes_per_s: float
    round_trip_s: float


@dataclass(frozen=True, slots=True)
class Prediction:
    """A run from its first step to the final model."""

    seconds: float
    bytes_sent: float  # by each member


@dataclass(frozen=True, slots=True)
class _Pace:
    step_s: float  # with the time that exchanges take from a step
    step_bytes: float
    period: float  # see rule/gain.py
    looks_ahead: bool


def predict(look: Look, outlook: Outlook, members: int, link: Link) -> Prediction:
    """Predict the rest of the run for so many members, which begin together."""
    if members == 1:
        return Prediction(look.total_steps * (1 - look.progress) * outlook.step_s, 0.0)
    pace = _predict_pace(look, outlook, members, link)
    steps = _steps_of_each(look, outlook, members, pace)
    final = _final_averaging(look, members, link, steps * pace.step_s)
    return Prediction(steps * pace.step_s + final.seconds, steps * pace.step_bytes + final.bytes_sent)


def _steps_of_each(look: Look, outlook: Outlook, members: int, pace: _Pace) -> float:
    """Return the steps that each member makes until the run is over."""
    total, progress = look.total_steps, look.progress
    if not (look.can_skip_steps and look.scales_rate):
        return total * (1 - progress) / (members if look.can_skip_steps else 1)
    steps, rise = 0.0, 1.0
    while progress < 1:
        share = outlook.signal_share(progress)
        share += (1 - share) * math.exp(-steps / GAIN.pair_interval_min / GAIN.memory_pairs * 2)  # it begins at 1
        situation = gain.Situation(
            members=members,
            period=pace.period,
            signal_share=share,
            progress=progress,
            is_adam=look.is_adam,
            movement=outlook.movement_at(progress * total, members, pace.period),
            run_steps=steps / (progress - look.progress) if steps else total,
            recipe_steps=total,
            rise=rise,
            looks_ahead=pace.looks_ahead,
        )
        decided = gain.decide(situation)
        held_share = share / pair_interval(int(steps))  # a held step loses its signal (loop/sync/gradient_pairs.py)
        worth = max(1.0, decided.worth * (1 - held_share))
        stride = math.ceil(min(STRIDE_SHARE * total / worth, GAIN.rise_steps / 8 + steps / 8))
        steps += min(stride, (1 - progress) * total / worth)
        progress += stride * worth / total
        rise = gain.risen(rise, decided.gain, stride, stride * worth / total)
    return steps


def _predict_pace(look: Look, outlook: Outlook, members: int, link: Link) -> _Pace:
    values, is_streamed = look.values, look.is_streamed
    control_bytes_per_s = sum(control_traffic(members))
    spare_bytes_per_s = max(1.0, link.bytes_per_s - control_bytes_per_s)
    model_bytes = EXCHANGE_OVERHEAD * EXCHANGE_BITS / 8 * values
    network_factor = STREAMED_NETWORK_CPU_FACTOR if is_streamed else NETWORK_CPU_FACTOR
    projections_s = 0.0 if is_streamed else costs.PROJECTIONS_S_PER_PARAMETER * min(values, PROJECTED_MAX)

    def background_s(blocks: float) -> float:
        """Return the CPU time of an exchange on both sides."""
        task_s = costs.EXCHANGE_OVERHEAD_S + projections_s + costs.EXCHANGE_S_PER_PARAMETER * blocks * values
        return network_factor * TASKS * task_s

    def lost_s(blocks: float) -> float:
        """Return the part of that which training loses. Each side copies a streamed model's blocks out and in."""
        copies_s = is_streamed * 4 * costs.STREAMING_S_PER_PARAMETER * blocks * values
        return copies_s + outlook.contention * background_s(blocks)

    sync_s = 0.0 if is_streamed else look.sync_s
    step_s, blocks = outlook.step_s, 0.0
    bucket_s = controller.DEFAULTS.congestion.bucket_s
    for _ in range(PACE_ROUNDS):
        latency_s = link.round_trip_s + background_s(blocks) / network_factor
        latency_s += min(blocks * model_bytes / link.bytes_per_s, bucket_s)
        measurements = controller.Measurements(
            step_s=step_s,
            step_cpu_s=step_s,
            exchange_cpu_s=lost_s(1.0) / 2,
            background_s=is_streamed * background_s(1.0) / 2,
            sync_s=sync_s,
            round_trip_s=latency_s,
            full_exchange_bytes=model_bytes,
            cap_bytes_per_s=spare_bytes_per_s,
            bucket_s=max(bucket_s, is_streamed * step_s),
            share=NEEDED_SHARE,
            headroom=Rule.headroom,
            is_rate_scaled=look.scales_rate,
            momentum_steps_max=momentum_steps_max("auto", look.averages_momentum, look.scales_rate),
            parameters=values,
            is_streamed=is_streamed,
        )
        decision = controller.decide(measurements)
        blocks = decision.blocks
        exchange_bytes = blocks * model_bytes * (MOMENTUM_COST if decision.with_momentum else 1.0)
        exchanges = min(  # those that a member begins in a step; it answers as many
            max(1.0, decision.offers) / decision.every_steps * (1 - 1 / members),  # empirical: two members send less
            spare_bytes_per_s * step_s / exchange_bytes,
            min(decision.slots, 1 / blocks) * step_s / latency_s,
        )
        delay_s = exchanges * lost_s(blocks) + sync_s / decision.every_steps
        budget = controller.time_budget(0.0, look.scales_rate, is_streamed)
        step_s = outlook.step_s + min(delay_s, budget * step_s)
    period = 1 / (2 * exchanges * blocks) + latency_s // step_s
    step_bytes = exchanges * exchange_bytes + min(link.bytes_per_s, control_bytes_per_s) * step_s
    return _Pace(step_s, step_bytes, period, looks_ahead=decision.is_bandwidth_limited)


def _final_averaging(look: Look, members: int, link: Link, run_s: float) -> Prediction:
    plan = Plan.for_link(link.bytes_per_s, math.ceil(look.values / BLOCK), BLOCK, members - 1, run_s)
    values = 2 * (members - 1) / members * look.values  # a reduce-scatter and an all-gather
    sent = values * plan.bits / 8
    busy_s = max(sent / link.bytes_per_s, 2 * values * costs.EXCHANGE_S_PER_PARAMETER)
    return Prediction(max(FINAL_AVERAGING_S, busy_s + FINAL_ROUND_TRIPS * link.round_trip_s), sent)
