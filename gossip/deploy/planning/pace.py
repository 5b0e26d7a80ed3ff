"""Predicts how often a node will average its model with a peer, and how much traffic that causes.

The pace is the number of steps between exchanges, and the fraction of the model in each offer (`blocks`). It is
predicted by applying a live node's pacing rules to measured costs.
"""

import math

from gossip.builtin.spec import Experiment
from gossip.deploy.planning.measured import Measured
from gossip.rule import Rule
from gossip.swarm.net.ledger import HEARTBEAT_BYTES, HEARTBEAT_INTERVAL_S
from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.controller import Decision, Measurements, decide
from gossip.swarm.protocol.exchanging.momentum import MOMENTUM_COST, momentum_steps_max
from gossip.swarm.protocol.interface.messages import UPDATES_MAX
from gossip.swarm.protocol.members.membership import PROBE_INTERVAL_S

LINKS_WANTED = 8  # number of peer connections that a node tries to keep open
PROBE_BYTES = 45  # measured size of a membership ping, or of its reply
UPDATE_BYTES = 105  # measured size of each member's status record that a ping carries
EVALUATION_SHARE = 0.02  # share of a node's time that goes into evaluation on held-out samples
# Extra CPU time of an exchange between live nodes, summed over both nodes, that the measurement does not include: the
# network loop, thread switches, and cache misses after a training step (analysis/bench/exchange_cost.py).
EXCHANGE_OVERHEAD_S = 0.0035


def predict_pace(experiment: Experiment, costs: Measured, round_trip_s: float, upload_cap: float) -> Decision:
    """Predict how often a node exchanges, and what fraction of the model it offers.

    Args:
        experiment: The experiment being trained.
        costs: The measured costs of steps and exchanges.
        round_trip_s: The round-trip time to peers.
        upload_cap: The upload limit in bytes per second.
    """
    # Extrapolate the CPU time to an exchange of the whole model. `fixed_share` is the overhead of any exchange.
    full_model_factor = (1 + DEFAULTS.pace.fixed_share) / (costs.blocks + DEFAULTS.pace.fixed_share)
    momentum_cost = MOMENTUM_COST if costs.with_momentum else 1.0
    scales_learning_rate = experiment.train.scaling != "none"
    measurements = Measurements(
        step_s=costs.step_s,
        step_cpu_s=costs.step_s,
        exchange_cpu_s=(costs.exchange_s + EXCHANGE_OVERHEAD_S) / 2 * full_model_factor / momentum_cost,
        round_trip_s=_latency_s(costs, round_trip_s),
        full_exchange_bytes=(costs.offer_bytes + costs.answer_bytes) / costs.blocks / momentum_cost,
        cap_bytes_per_s=upload_cap,
        headroom=Rule.headroom,
        heterogeneity=float(experiment.partition.kind != "iid"),
        is_rate_scaled=scales_learning_rate,
        momentum_steps_max=momentum_steps_max(
            experiment.exchange.momentum, experiment.train.shared_momentum, scales_learning_rate
        ),
    )
    every = experiment.exchange.every_steps
    blocks = experiment.exchange.blocks
    return decide(measurements, None if every == "auto" else every, None if blocks == "auto" else blocks)


def _latency_s(costs: Measured, round_trip_s: float) -> float:
    """Return the time from an offer to its answer.

    This is the sum of the round-trip time, both nodes' CPU time, and the wait for each node to finish its current
    training step. That wait averages half a step per node, so one step in total.
    """
    return round_trip_s + costs.exchange_s + costs.step_s


def control_traffic(nodes: int) -> tuple[float, float]:
    """Return the bytes per second that a node sends for membership, and for heartbeats."""
    membership = 2 / PROBE_INTERVAL_S * (PROBE_BYTES + UPDATE_BYTES * min(UPDATES_MAX, nodes)) if nodes > 1 else 0.0
    return membership, min(LINKS_WANTED, nodes - 1) * HEARTBEAT_BYTES / HEARTBEAT_INTERVAL_S


def predict_traffic(
    costs: Measured, pace: Decision, nodes: int, upload_cap: float, round_trip_s: float
) -> dict[str, float]:
    """Predict one node's traffic in bytes per second.

    A node starts as many exchanges as it answers, so upload and download are equal. It starts an exchange once per
    period of `pace.every_steps` steps, unless `pace.slots` exchanges are already in flight. Since the next exchange can
    start only at the end of a period, an exchange's latency is rounded up to whole periods.

    Args:
        costs: The measured costs of steps and exchanges.
        pace: The result of `predict_pace`.
        nodes: The number of nodes that train together.
        upload_cap: The upload limit in bytes per second.
        round_trip_s: The round-trip time to peers.

    Returns:
        The traffic by purpose and in total, with the timings from which it was computed.
    """
    latency_s = _latency_s(costs, round_trip_s)
    step_s = costs.step_s
    if nodes > 1:
        step_s += costs.on_trainer_s / pace.every_steps
    period_s = pace.every_steps * step_s
    periods = max(1.0, math.ceil(latency_s / period_s) / pace.slots)
    exchanges_per_s = 1 / (periods * period_s) if nodes > 1 else 0.0
    size_ratio = pace.blocks / costs.blocks  # predicted message size / measured message size
    # `exchange`, `membership` and `heartbeat` are the bytes per second for each purpose.
    exchange = exchanges_per_s * size_ratio * (costs.offer_bytes + costs.answer_bytes)
    membership, heartbeat = control_traffic(nodes)
    if exchange + membership + heartbeat > upload_cap:
        allowed = max(0.0, upload_cap - membership - heartbeat)
        exchanges_per_s, exchange = exchanges_per_s * allowed / exchange, allowed
    total = exchange + membership + heartbeat
    return {
        "step_s": step_s,
        "latency_s": latency_s,
        "exchanges_per_s": exchanges_per_s,
        "exchange_bytes": size_ratio * (costs.offer_bytes + costs.answer_bytes),
        "exchange": exchange,
        "membership": membership,
        "heartbeat": heartbeat,
        "links": min(LINKS_WANTED, nodes - 1),
        "up_per_s": total,
        "down_per_s": total,
        "up_per_hour": 3600 * total,
        "down_per_hour": 3600 * total,
    }
