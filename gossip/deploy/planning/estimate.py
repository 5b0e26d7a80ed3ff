"""Estimates what a run will cost each node: memory, disk space, traffic and time.

For a few seconds, two trainers in this process train on separate shards of the real data and run exchanges with each
other. Offers and answers are encoded as they are between real nodes. From these measurements, pace.py predicts how
often nodes exchange, and speedup.py predicts the speed-up over a single node. The other estimates are simple formulas,
which are printed with the results.
"""

import math
import time
from typing import Any

import msgspec
import numpy as np
import psutil

from gossip.builtin.models.model import Model
from gossip.builtin.spec import Experiment
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.builtin.training.warmup import warm_up
from gossip.data.store import Dataset
from gossip.deploy.planning.before_features import data_to_measure_on, feature_lines
from gossip.deploy.planning.measured import BUSY_SLOWDOWN, Measured
from gossip.deploy.planning.pace import EVALUATION_SHARE, predict_pace, predict_traffic
from gossip.deploy.planning.speedup import speedup_lines, speedups
from gossip.errors import SpecError
from gossip.node.checkpoint import NEWEST_KEPT_COUNT
from gossip.node.history import OLDER_KEPT
from gossip.node.observe import EVENTS_PER_S_MAX, FILE_BYTES_MAX
from gossip.platforms.limits import available_cores, load_average, thread_time, training_cores
from gossip.swarm.net.ledger import message_bytes
from gossip.swarm.protocol.exchanging.exchange import OPEN_MAX
from gossip.util.units import duration, format_bytes

MEASURE_S = 5.0
ROUND_TRIP_S = 0.04  # default round-trip time, typical of two home connections on one continent
HEADER = bytes(26)  # placeholder for a message header; only its length matters
EVENT_BYTES = 220  # typical size of one line of events.jsonl
# Memory that a real node needs in addition to what this process uses, for sockets, threads and evaluations. The MNIST
# experiments need 24 to 28 MB.
NODE_OVERHEAD_BYTES = 25e6
WARM_UP_EXCHANGES = 4  # the first exchanges are left out of the mean message sizes


def plan(
    experiment: Experiment,
    *,
    nodes: int,
    round_trip_s: float = ROUND_TRIP_S,
    seconds: float = MEASURE_S,
    slots: int = 0,
) -> dict[str, Any]:
    """Measure an experiment on this machine, and estimate what a run will cost each node.

    Args:
        experiment: The experiment to estimate.
        nodes: The size of the swarm.
        round_trip_s: The assumed round-trip time between nodes.
        seconds: How long to measure.
        slots: The number of nodes that share this machine's cores; 0 assumes one core each.

    Returns:
        The estimate, as the data that `gossip plan --json` prints.

    Raises:
        GossipError: If the data cannot be loaded, or training diverges.
    """
    warm_up()
    baseline_bytes = psutil.Process().memory_info().rss
    experiment, dataset, features = data_to_measure_on(experiment)
    threads = trainer_threads(experiment, slots)
    model = build_experiment_model(experiment, threads)
    trainers = [_build_trainer(experiment, model, dataset, index) for index in range(2)]
    upload_cap = experiment.node.upload_bytes_per_s
    # Costs depend on the pace (how often and how much nodes exchange), and the pace depends on the costs. So measure at
    # an initial pace, predict the real pace, and measure again at that pace.
    costs = _measure(
        trainers, experiment, seconds / 2, experiment.exchange.initial_blocks, every_steps=8, with_momentum=False
    )
    pace = predict_pace(experiment, costs, round_trip_s, upload_cap)
    costs = _measure(trainers, experiment, seconds / 2, pace.blocks, pace.every_steps, pace.with_momentum)
    pace = predict_pace(experiment, costs, round_trip_s, upload_cap)
    state_bytes = sum(array.nbytes for array in trainers[0].state_in_place().arrays.values())
    training_state_bytes = state_bytes + trainers[0].gradient.nbytes
    data_bytes = dataset.nbytes
    traffic = predict_traffic(costs, pace, nodes, upload_cap, round_trip_s)
    memory = {
        "bare": baseline_bytes + int(NODE_OVERHEAD_BYTES),  # Python and the kernels, without data or model
        "data": data_bytes,
        "working": training_state_bytes,  # the trainer's arrays, including the gradient
        "checkpoint": state_bytes,
        "exchanges": int(OPEN_MAX * 2 * (costs.offer_bytes + costs.answer_bytes)),  # buffers of in-flight exchanges
    }
    model_bytes = 4 * model.dim
    disk = {
        "data": 0 if experiment.recipe.is_chunked else sum(file.bytes for file in experiment.recipe.files),
        "checkpoints": (NEWEST_KEPT_COUNT + 1) * state_bytes,  # plus the one being written
        "model": model_bytes,
        "events_per_day": int(86_400 * EVENT_BYTES * min(3 * EVENTS_PER_S_MAX, 3 * traffic["exchanges_per_s"] + 2)),
        "events_max": (OLDER_KEPT + 1) * FILE_BYTES_MAX,  # the rotated event logs, plus the current log
    }
    disk["data"] = disk["data"] or data_bytes  # chunks take as much space on disk as in memory
    # On IID data, nodes exchange less often once the loss and the learning rate fall (see rule/rule.py).
    slows_down = experiment.exchange.every_steps == "auto" and experiment.partition.kind == "iid"
    disk["total"] = disk["data"] + disk["checkpoints"] + disk["model"] + disk["events_max"]
    return {
        "name": experiment.name,
        "nodes": nodes,
        "parameters": model.dim,
        "cores": available_cores(),
        "threads": threads,
        "load": round(load_average(), 2),
        "measured": msgspec.to_builtins(costs),
        "pace": {"every_steps": pace.every_steps, "blocks": pace.blocks, "why": pace.why, "slows_down": slows_down},
        "memory": memory
        | {"total": sum(memory.values()), "per_parameter": round((training_state_bytes + state_bytes) / model.dim, 1)},
        "disk": disk,
        "traffic": traffic,
        "time": estimate_duration(experiment, samples_per_s(experiment, traffic), nodes),
        "speedup": speedups(experiment, costs, nodes, round_trip_s, upload_cap),
        "advice": advice(experiment),
    } | ({"features": features} if features else {})


def advice(experiment: Experiment) -> list[str]:
    """Return lines of advice on getting more accuracy for the same traffic (analysis/bench/common_sample.py)."""
    if experiment.partition.kind == "iid" or experiment.data.share != "":
        return []
    return [
        "The nodes hold different classes. If 1% of the data may be shared, set",
        'share = "1%" under [data]: all nodes train on it and gain 1-10 accuracy points.',
    ]


def trainer_threads(experiment: Experiment, slots: int) -> int:
    """Return a trainer's thread count when `slots` nodes share this machine. With `slots=0` each has one core."""
    if not slots:
        return 1
    wanted = experiment.node.threads
    return max(1, training_cores() // slots) if wanted == "auto" else wanted


def _build_trainer(experiment: Experiment, model: Model, dataset: Dataset, index: int) -> Trainer:
    shards = experiment.data.shards
    indices = experiment.indices_of(index % shards, dataset.train_labels)
    return Trainer(experiment.train, experiment.seed, model, dataset, indices, order_seed=index)


# -- Measuring ------------------------------------------------------------------------------------------


def _measure(
    trainers: list[Trainer],
    experiment: Experiment,
    seconds: float,
    blocks: float,
    every_steps: int,
    with_momentum: bool,
) -> Measured:
    """Alternate training steps and exchanges between the two trainers for `seconds`, and return the measured costs.

    `blocks` is the fraction of the model that each exchange averages.
    """
    # Total seconds: wall time of the steps, CPU time of the steps, CPU time of the exchanges, and the part of the
    # exchanges' CPU time that blocks the training thread.
    timers = {"wall": 0.0, "step": 0.0, "exchange": 0.0, "trainer": 0.0}
    offers: list[int] = []  # the size of each offer in bytes
    answers: list[int] = []  # the size of each answer in bytes
    initiator, partner = trainers
    steps = 0
    index = sum(trainer.replica.counts.offers for trainer in trainers)
    phase_s_max = seconds / len(trainers) / (WARM_UP_EXCHANGES + 1)
    started_at = time.perf_counter()
    while time.perf_counter() < started_at + seconds or len(offers) <= WARM_UP_EXCHANGES:
        for trainer in trainers:
            trainer.progress = 0.2  # after the learning rate's warm-up, as for most of a run
            phase_start = time.perf_counter()
            cpu_start = thread_time()
            for _ in range(every_steps):
                trainer.step()
                steps += 1
                if time.perf_counter() > phase_start + phase_s_max:  # slow steps must leave time for enough exchanges
                    break
            timers["wall"] += time.perf_counter() - phase_start
            timers["step"] += thread_time() - cpu_start
            if not trainer.store.is_finite():
                raise SpecError(
                    f"{experiment.name}: it diverged after {trainer.steps} steps; lower train.learning_rate"
                )
        index += 1
        sizes = _exchange(initiator, partner, index, blocks, with_momentum, experiment.exchange.bits, timers)
        offers.append(sizes[0])
        answers.append(sizes[1])
        initiator, partner = partner, initiator
    return Measured(
        step_s=max(timers["step"] / steps, experiment.train.step_s_min),
        slowdown=timers["wall"] / timers["step"],
        exchange_s=timers["exchange"] / len(offers),
        on_trainer_s=timers["trainer"] / len(offers),
        offer_bytes=float(np.mean(offers[WARM_UP_EXCHANGES:])),
        answer_bytes=float(np.mean(answers[WARM_UP_EXCHANGES:])),
        blocks=blocks,
        with_momentum=with_momentum,
        steps=steps,
        exchanges=len(offers),
        distance=initiator.policy.rule_state.distance * math.sqrt(blocks * len(offers) * len(trainers) / steps),
    )


def _exchange(
    initiator: Trainer,
    partner: Trainer,
    index: int,
    blocks: float,
    with_momentum: bool,
    bits: int,
    timers: dict[str, float],
) -> tuple[int, int]:
    """Run one exchange, encoding and decoding both messages. Return the wire sizes of the offer and the answer."""
    started_at = phase_start = thread_time()
    request = initiator.replica.offer(index, blocks, with_moments=with_momentum, bits=bits)
    offer_s = thread_time() - phase_start
    assert request is not None, "the parameters are finite and no other exchange is in flight"
    offer = initiator.replica.encode_offer(request).body
    decoded_offer = partner.replica.decode_offer(offer)
    phase_start = thread_time()
    reply, _ = partner.replica.respond(decoded_offer)
    respond_s = thread_time() - phase_start
    answer = partner.replica.encode_answer(reply).body
    decoded_answer = initiator.replica.decode_answer(index, answer)
    phase_start = thread_time()
    initiator.replica.apply(index, decoded_answer)
    timers["trainer"] += offer_s + respond_s + thread_time() - phase_start
    timers["exchange"] += thread_time() - started_at
    return message_bytes((HEADER, offer)), message_bytes((HEADER, answer))


# -- Arithmetic -----------------------------------------------------------------------------------------


def samples_per_s(experiment: Experiment, traffic: dict[str, float]) -> float:
    """Return a node's training throughput, given its estimate from `predict_traffic`."""
    return (1 - EVALUATION_SHARE) * experiment.train.initial_batch / traffic["step_s"]


def estimate_duration(experiment: Experiment, rate: float, nodes: int) -> dict[str, Any]:
    """Estimate how long the run takes and which limit ends it. `rate` is a node's mean samples per second."""
    sample_limit_s = experiment.train.samples / (nodes * rate)
    limits_s = {"train.samples": sample_limit_s, "train.time": experiment.train.time_s}
    return {
        "samples_per_s": rate,
        "batch": experiment.train.initial_batch,
        "samples": experiment.train.samples,
        "seconds": min(limits_s.values()),
        "ended_by": min(limits_s, key=lambda name: limits_s[name]),
    }


# -- Formatting -----------------------------------------------------------------------------------------


def lines(estimate: dict[str, Any]) -> list[str]:
    """Format the result of `plan`, with its formulas, as lines of at most 80 columns."""
    traffic, timing, measured = (estimate[n] for n in ("traffic", "time", "measured"))
    pace = estimate["pace"]
    nodes = estimate["nodes"]
    step_ms = 1e3 * traffic["step_s"]
    every_steps = pace["every_steps"]
    batch = timing["batch"]
    speedup = estimate["speedup"]
    return [
        f"{estimate['name']}: {estimate['parameters']:,} parameters; "
        f"{nodes} node{'s' if nodes > 1 else ''} like this machine",
        f"measured in {measured['steps']:,} steps and {measured['exchanges']:,} exchanges; load {estimate['load']:g} "
        f"on {estimate['cores']} cores",
        "",
        *feature_lines(estimate),
        f"time     {duration(timing['seconds'])}, ended by {timing['ended_by']}",
        f"         {timing['samples']:,} samples / ({nodes} x {timing['samples_per_s']:,.0f} samples/s);",
        f"         batch {batch} in {1e3 * measured['step_s']:.2f} ms + "
        f"{1e3 * measured['on_trainer_s']:.2f} ms exchange / {every_steps} steps",
        f"traffic  {format_bytes(traffic['up_per_hour'])}/h up and as much down, each node "
        f"({8e-3 * traffic['up_per_s']:,.0f} kbit/s)",
        f"         {traffic['exchange_bytes']:,.0f} B (offer + answer) x "
        f"{traffic['exchanges_per_s']:.1f}/s + {traffic['membership']:,.0f} B/s membership",
        f"         + {traffic['heartbeat']:,.0f} B/s heartbeats on {traffic['links']} links; "
        f"an exchange every {every_steps} steps",
        f"         of {step_ms:.2f} ms offers {pace['blocks']:.0%} of the model"
        + ("; late in the run less" if pace["slows_down"] else ""),
        *(speedup_lines(speedup, format_bytes(speedup["bytes_sent"])) if speedup and nodes > 1 else []),
        *memory_and_disk_lines(estimate),
        *_busy_warning(measured),
        *(["", *estimate["advice"]] if estimate["advice"] else []),
    ]


def memory_and_disk_lines(estimate: dict[str, Any]) -> list[str]:
    """Format the estimates of memory and disk space, which are the same on every machine."""
    memory = estimate["memory"]
    disk = estimate["disk"]
    return [
        f"memory   {format_bytes(memory['total'])} a node",
        f"         {format_bytes(memory['bare'])} Python and kernels + {format_bytes(memory['data'])} data + "
        f"{memory['per_parameter']:g} B x {estimate['parameters']:,}",
        f"         (x, gradient, optimizer, ref: {format_bytes(memory['working'])}; checkpoint copy: "
        f"{format_bytes(memory['checkpoint'])})",
        f"         + {format_bytes(memory['exchanges'])} exchanges under way",
        f"disk     {format_bytes(disk['total'])} a node at most",
        f"         {format_bytes(disk['data'])} data + "
        f"{format_bytes(disk['checkpoints'])} checkpoints (2, and one being written)",
        f"         + {format_bytes(disk['model'])} model + events: {format_bytes(disk['events_per_day'])} a day, "
        f"at most {format_bytes(disk['events_max'])}",
    ]


def _busy_warning(measured: dict[str, Any]) -> list[str]:
    """Return a warning if other programs slowed the measured steps down."""
    if measured["slowdown"] < BUSY_SLOWDOWN:
        return []
    times = f"{measured['slowdown']:.1f} times"
    return [
        "",
        "Times are for a machine with nothing else to do.",
        f"This machine is busy: steps take {times} as long now.",
    ]
