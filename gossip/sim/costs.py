"""Models what steps and exchanges cost on the reference machine, from an experiment alone."""

import math

from gossip.builtin.spec import Experiment
from gossip.swarm.protocol.exchanging.controller import Measurements, decide
from gossip.swarm.protocol.exchanging.momentum import MOMENTUM_COST, momentum_steps_max
from gossip.swarm.protocol.exchanging.slow_link import BITS_PER_PARAMETER

# These constants model a step's duration on the reference machine, one core of an AMD EPYC (analysis/bench/trainer.py).
# The duration is computed rather than measured, so that a seed gives the same run on every machine. `--step` overrides
# it.
MULTIPLY_ADDS_PER_S = 5.5e10  # forward and backward pass; predicts the presets' step times within 40 %
STEP_OVERHEAD_S = 3e-5  # fixed cost of every step
PARAMETERS_PER_S = 1.25e9  # throughput of the optimizer step
# Fixed and per-parameter cost of each of an exchange's three tasks in a live node (analysis/bench/exchange_cost.py).
EXCHANGE_OVERHEAD_S = 4e-4
EXCHANGE_S_PER_PARAMETER = 5e-9
PROJECTIONS_S_PER_PARAMETER = 2e-9  # further cost of a task with projections
COMPACT_S_PER_PARAMETER = 15e-9  # further cost of a compact exchange, for each offered parameter
# Fixed and per-parameter cost of syncing a user's model with its copy (analysis/bench/loop_exchange_cost.py).
SYNC_OVERHEAD_S = 2e-4
SYNC_S_PER_PARAMETER = 1.7e-9
# The loop's time for copying one value out of a streamed model, or adding one to it (analysis/bench/gpu_pace.py).
STREAMING_S_PER_PARAMETER = 0.6e-9


def modelled_step_s(experiment: Experiment, parameters: int) -> float:
    """Return the estimated duration of a step on the reference machine, in seconds."""
    batch_s = modelled_sample_s(experiment) * experiment.train.initial_batch
    return STEP_OVERHEAD_S + batch_s + parameters / PARAMETERS_PER_S


def modelled_sample_s(experiment: Experiment) -> float:
    """Return the part of `modelled_step_s` that each sample causes."""
    # The forward and backward passes together cost three times the forward pass.
    return 3 * sum(layer.products for layer in experiment.layers) / MULTIPLY_ADDS_PER_S


def modelled_upload(experiment: Experiment) -> float:
    """Return the bytes per second that a node on the reference machine uploads at most: on a link without delay."""
    parameters = sum(layer.parameters for layer in experiment.layers)
    step_s = max(modelled_step_s(experiment, parameters), experiment.train.step_s_min)
    exchange = experiment.exchange
    is_rate_scaled = experiment.train.scaling != "none"
    task_s = EXCHANGE_OVERHEAD_S + (EXCHANGE_S_PER_PARAMETER + PROJECTIONS_S_PER_PARAMETER) * parameters
    measurements = Measurements(
        step_s=step_s,
        step_cpu_s=step_s,
        exchange_cpu_s=3 * task_s,  # one side has half of three tasks, and as much work again for the network
        full_exchange_bytes=2 * BITS_PER_PARAMETER / 8 * parameters,
        headroom=math.inf,
        heterogeneity=1.0,
        is_rate_scaled=is_rate_scaled,
        momentum_steps_max=momentum_steps_max(exchange.momentum, experiment.train.shared_momentum, is_rate_scaled),
    )
    every_steps = None if exchange.every_steps == "auto" else exchange.every_steps
    pace = decide(measurements, every_steps, None if exchange.blocks == "auto" else exchange.blocks)
    exchange_bytes = pace.blocks * measurements.full_exchange_bytes * (MOMENTUM_COST if pace.with_momentum else 1.0)
    return min(experiment.node.upload_bytes_per_s, exchange_bytes / (pace.every_steps * step_s))
