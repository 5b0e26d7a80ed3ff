"""Estimates how much sooner n machines reach a single machine's accuracy, and the samples and bytes they need.

The estimate samples the learning-rate schedule at several points. For each point, it predicts how often nodes average
their models in pairwise exchanges (pace.py), and by what factor they scale up their learning rate
(rule/gain.py). That factor depends on the distance between two models that was measured on this machine.
An empirical formula, valid for IID data and equally fast machines, converts the factor into a speed-up.
"""

import itertools
import math
import statistics
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from gossip.builtin.spec import Experiment
from gossip.builtin.training.schedule import learning_rate_at
from gossip.deploy.planning.measured import Measured
from gossip.deploy.planning.pace import EVALUATION_SHARE, EXCHANGE_OVERHEAD_S, predict_pace, predict_traffic
from gossip.rule.config import GAIN
from gossip.rule.gain import Situation, decide
from gossip.util.units import duration

# The gain is the number of steps that a single node needs, divided by the steps that each of n nodes needs:
#     gain = min(EFFICIENCY_MAX * n, GAIN_UNSCALED * learning_rate_factor ** GAIN_POWER)
# These four constants were fitted to simulated runs of LeNet on CIFAR-10 (analysis/speedup.py).
GAIN_UNSCALED = 1.5
GAIN_POWER = 0.5
EFFICIENCY_MAX = 0.9
# If a round trip lasts this many steps, exchanges average stale models, and only half of the increase in the learning
# rate counts towards the gain.
STALE_ROUND_TRIP_STEPS = 2.0
# Converts the distance that a step puts between two new models into the movement per step (rule/movement.py) in the
# middle of a run. It was fitted to the same runs.
MOVEMENT_PER_DISTANCE = 0.03
SIGNAL_SHARE = 0.15  # typical of a convnet with batches of 32 (rule/signal.py); a plan does not measure it
FINAL_AVERAGING_S = 1.0  # duration of the model averaging after the last step
SCHEDULE_POINTS = 10  # number of points at which the learning-rate schedule is sampled
MARGINAL_GAIN_MIN = 0.1  # another machine is worthwhile if it adds this much to the speed-up
NODES_MAX = 64  # the largest swarm that is considered


@dataclass(frozen=True, slots=True)
class Speedup:
    """The estimate for a swarm that trains to the accuracy of a single node.

    Attributes:
        nodes: The size of the swarm.
        times: The speed-up factor: how many times faster the swarm is than a single node.
        seconds: The duration of the run.
        samples: The number of samples that all nodes together train on.
        bytes_sent: The bytes that one node sends.
        rate_scale: The mean factor on the learning rate.
    """

    nodes: int
    times: float
    seconds: float
    samples: int
    bytes_sent: int
    rate_scale: float


def estimate_speedup(
    experiment: Experiment, costs: Measured, nodes: int, round_trip_s: float, upload_cap: float
) -> Speedup:
    """Estimate the speed-up over a single node that trains on `train.samples` samples.

    `upload_cap` is each node's upload limit in bytes per second.
    """
    train = experiment.train
    single_node_steps = train.samples / train.initial_batch
    single_node_s = single_node_steps * costs.step_s / (1 - EVALUATION_SHARE)
    if nodes == 1:
        return Speedup(1, 1.0, single_node_s, train.samples, 0, 1.0)
    progresses = [(point + 0.5) / SCHEDULE_POINTS for point in range(SCHEDULE_POINTS)]
    rates = [learning_rate_at(progress, 1.0, train.warmup) for progress in progresses]
    points = [_at_schedule_point(experiment, costs, nodes, round_trip_s, upload_cap, point) for point in progresses]
    scales, step_durations_s, step_bytes, averaged_fractions = zip(*points, strict=True)
    scale = statistics.fmean(scales, rates)  # weighted by the learning rate
    effective_scale = 1 + (scale - 1) / (1 + (round_trip_s / costs.step_s / STALE_ROUND_TRIP_STEPS) ** 2)
    gain = min(EFFICIENCY_MAX * nodes, GAIN_UNSCALED * effective_scale**GAIN_POWER)
    # How many times the whole model is averaged during the run. The gain vanishes as this number approaches 0.
    full_averagings = single_node_steps * statistics.fmean(averaged_fractions)
    steps = single_node_steps / (1 + (gain - 1) * full_averagings / (full_averagings + math.log2(nodes)))
    seconds = steps * statistics.fmean(step_durations_s) / (1 - EVALUATION_SHARE) + FINAL_AVERAGING_S
    samples = int(float(f"{steps * nodes * train.initial_batch:.2g}"))  # rounded to two significant digits
    return Speedup(nodes, single_node_s / seconds, seconds, samples, round(steps * statistics.fmean(step_bytes)), scale)


def _at_schedule_point(
    experiment: Experiment,
    costs: Measured,
    nodes: int,
    round_trip_s: float,
    upload_cap: float,
    progress: float,
) -> tuple[float, float, float, float]:
    """Return the learning-rate factor, and one step's seconds, bytes and averaged fraction of the model."""
    pace = predict_pace(experiment, costs, round_trip_s, upload_cap)
    traffic = predict_traffic(costs, pace, nodes, upload_cap, round_trip_s)
    # A parameter can be in only one unanswered exchange at a time. A node therefore offers at most one whole model in
    # the time between an offer and its answer.
    exchanges_per_s = min(traffic["exchanges_per_s"], 1 / traffic["latency_s"] / pace.blocks)
    exchanges = exchanges_per_s * traffic["step_s"]  # exchanges that a node starts per step; it answers as many
    period = 1 / (2 * exchanges * pace.blocks) if exchanges else math.inf
    scale = _predict_scale(experiment, costs, nodes, period + round_trip_s // costs.step_s, progress)
    step_s = costs.step_s + exchanges * (costs.exchange_s + EXCHANGE_OVERHEAD_S)
    sent = exchanges * traffic["exchange_bytes"] + (traffic["membership"] + traffic["heartbeat"]) * step_s
    return scale, step_s, sent, 2 * exchanges * pace.blocks


def _predict_scale(experiment: Experiment, costs: Measured, nodes: int, period: float, progress: float) -> float:
    """Return the factor on the learning rate at this `progress`, if averaging the model takes `period` steps."""
    train = experiment.train
    if train.scaling == "none":
        return 1.0
    rate = learning_rate_at(progress, 1.0, train.warmup)
    situation = Situation(
        members=nodes,
        period=period,
        signal_share=SIGNAL_SHARE,
        progress=progress,
        is_adam=train.optimizer == "adamw",
        movement=MOVEMENT_PER_DISTANCE * (GAIN.movement_steps + period) * rate * costs.distance,
        run_steps=train.samples / train.initial_batch / nodes,
    )
    return decide(situation).gain


def nodes_that_pay(speedup_with: Callable[[int], float]) -> int:
    """Return the size of swarm beyond which another node adds less than `MARGINAL_GAIN_MIN` to the speed-up."""
    speedups = itertools.pairwise(map(speedup_with, range(1, NODES_MAX + 1)))
    return next((n for n, (before, after) in enumerate(speedups, 1) if after - before < MARGINAL_GAIN_MIN), NODES_MAX)


def speedups(
    experiment: Experiment, costs: Measured, nodes: int, round_trip_s: float, upload_cap: float
) -> dict[str, Any] | None:
    """Estimate the speed-up for `nodes` and for some other swarm sizes.

    Returns:
        JSON data, in which "nodes_that_pay" is the size beyond which another node adds less than `MARGINAL_GAIN_MIN`.
        None means that no estimate is made, which happens in two cases. With non-IID shards, a single node cannot reach
        the swarm's accuracy. With a frozen backbone, a single node trains the classifier head sooner than a swarm does,
        because a swarm slows its steps down to leave time for exchanges.
    """
    if experiment.partition.kind != "iid" or experiment.model.backbone:
        return None

    def speedup_with(count: int) -> Speedup:
        return estimate_speedup(experiment, costs, count, round_trip_s, upload_cap)

    return asdict(speedup_with(nodes)) | {
        "seconds_alone": speedup_with(1).seconds,
        "is_scaled": experiment.train.scaling != "none",
        "counts_worth": experiment.train.scaling == "recipe",  # the run then finds its own length
        "nodes_that_pay": nodes_that_pay(lambda count: speedup_with(count).times),
        "by_nodes": [asdict(speedup_with(count)) for count in (2, 4, 8, 16)],
    }


def speedup_lines(speedup: dict[str, Any], sent_text: str) -> list[str]:
    """Format the result of `speedups` as lines of text. `sent_text` is its "bytes_sent", already formatted."""
    if speedup["times"] <= 1.0:
        return [
            f"speed-up none: one node takes {duration(speedup['seconds_alone'])}, and the swarm is no faster.",
            "         The run is too short, or exchanges are too slow for its steps.",
        ]
    worthwhile_nodes = speedup["nodes_that_pay"]
    by_nodes = ", ".join(f"{e['nodes']}: {e['times']:.1f}" for e in speedup["by_nodes"])
    swarm_duration = duration(speedup["seconds"])
    single_duration = duration(speedup["seconds_alone"])
    samples = "these samples" if speedup["counts_worth"] else f"samples = {speedup['samples']:_}"
    limit = f"beyond {worthwhile_nodes} nodes, one more" if worthwhile_nodes > 1 else "a second node"
    return [
        f"speed-up {speedup['times']:.1f} times: {swarm_duration} instead of {single_duration}",
        "         to the accuracy that one node reaches with the experiment's samples,",
        f"         with {samples}; each node sends {sent_text}",
        f"         by number of nodes, {by_nodes}",
        f"         {limit} adds less than {MARGINAL_GAIN_MIN:g} to the speed-up",
        *([] if speedup["is_scaled"] else ['         it is higher with scaling = "members" under [train]']),
    ]
