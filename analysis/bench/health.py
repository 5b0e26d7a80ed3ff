"""Does gossip detect a run that goes wrong, without false alarms? Injected faults, and more than fifty healthy runs.

Some cases train a single node on MNIST or CIFAR-10 (GOSSIP_DATA) for --steps steps. A fault is either present from the
start or injected at step 500; *after* is the number of steps until the first warning ("finding"). The *long*, *very
short* and *slow* cases have their own schedules, and are evaluated as a live node would be.

The other cases are complete runs of swarms (harness/tasks/health_scenarios.py). Healthy swarms must have no finding. If
one node has a fault, only that node may report it.

*cost* is the CPU time of the checks, relative to a step of the smallest model. The exit status is 1 after a false alarm
or a missed fault.

--set changes a field of `HealthConfig`. It leaves out the runs that start other processes, where it has no effect.
"""

import json
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import _paths  # noqa: F401
import numpy as np

from gossip.data.store import Dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.models.presets import PRESETS
from gossip.observe import read_events
from gossip.spec.sections import TrainSpec
from gossip.training.config import HealthConfig
from gossip.training.health import Health
from gossip.training.trainer import Trainer
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, main_of, print_rows
from harness.grid import Row, scratch
from harness.tasks import health_scenarios
from harness.timing import seconds_of
from harness.workloads import TABLE_LAYERS, dataset_of, experiment_of, trainer_of

INJECTED_AT = 500
TWO_HOURS = 30_000_000  # steps of a small model
RATES = {"cifar": 0.02, "cifar10-quick": 0.01, "autograd-convnet": 0.01}  # where the usual 0.05 diverges
BLOCKS = [text for width in (32, 64, 64) for text in (f"conv {width} 3x3 same", "batchnorm", "relu", "maxpool 2")]
PICTURE_LAYERS = [*BLOCKS[:-1], "dense 128", "relu", "dense classes"]  # as suggested for small pictures


class Case(NamedTuple):
    """One node that trains alone."""

    make: Callable[[], Trainer]
    inject: Callable[[Trainer], None] | None = None
    steps: int = 0  # 0 for --steps
    evaluate_every: int = 0  # 0 for never
    run_steps: int = 0  # length of the learning-rate schedule, if only its beginning is run


def node(model: str | list[str] = "mlp", **train: Any) -> Callable[[], Trainer]:
    return lambda: trainer_of(experiment_of(model, samples=10_000_000, **train))


def table_trainer(seed: int, gap: float) -> Trainer:
    """Build a trainer of the default tabular model, on two classes whose means are `gap` standard deviations apart."""
    draw = np.random.default_rng(seed)
    labels = draw.integers(0, 2, 3_000).astype(np.uint16)
    values = draw.normal(gap * (labels[:, None] - 0.5), 1.0, (len(labels), 2))
    rows = np.clip(128 + 20 * values, 0, 255).astype(np.uint8).reshape(-1, 1, 2, 1)
    layers = resolve_layers(TABLE_LAYERS, (1, 2, 1), 2)
    model = build_model(layers, (0.5,), (float(rows.std()) / 255,), batch=32)
    data = Dataset(rows[:2_000], labels[:2_000], rows[2_000:], labels[2_000:])
    spec = TrainSpec(learning_rate=0.02, weight_decay=0.003)
    return Trainer(spec, seed, model, data, np.arange(2_000), order_seed=seed)


def kill_units(made: Trainer) -> None:
    """Make the first layer's ReLUs dead by very negative biases, as one huge step would."""
    slot = made.model.layout["0.dense.bias"]
    made.x[slot.start : slot.end] = -100.0


def cut_off(made: Trainer) -> None:
    """Zero the last layer's weights and stop the optimizer, so that no gradient reaches the earlier layers."""
    slot = made.model.layout["4.dense.weight"]
    made.x[slot.start : slot.end] = 0.0
    made.optimizer.step = lambda x, *_: None


FAULTS = {
    "rate 30 times too high": Case(node(learning_rate=1.5)),
    "rate raised 30 times": Case(node(), lambda made: setattr(made, "learning_rate", 1.5)),
    "rate 100,000 times too low": Case(node(learning_rate=5e-7)),
    "labels shuffled": Case(lambda: trainer_of(experiment_of(), health_scenarios.shuffled_labels(dataset_of("mnist")))),
    "samples become noise": Case(node(), lambda t: setattr(t.batches, "_dataset", health_scenarios.noise(t._dataset))),
    "ReLUs dead": Case(node(), kill_units),
    "a layer gets no gradient": Case(node(["dense 64", "relu", "dense 32", "relu", "dense 10"]), cut_off),
    "adamw rate 100 times too high": Case(node(optimizer="adamw", learning_rate=0.1)),
    "24 layers without norms": Case(node(["dense 64", "relu"] * 24 + ["dense 10"])),
    "a number that is not finite": Case(node(), lambda made: made.x.put(3, np.nan)),
}
START = {"steps": 5_000, "evaluate_every": 5_000, "run_steps": TWO_HOURS}
HEALTHY = {
    **{name: Case(node(name, learning_rate=RATES.get(name, 0.05))) for name in PRESETS},
    **{
        f"mlp {optimizer} {rate} batch {batch}": Case(node(optimizer=optimizer, learning_rate=rate, batch=batch))
        for optimizer, rate in (("sgd", 0.1), ("sgd", 0.01), ("nesterov", 0.05), ("adamw", 0.001), ("adamw", 0.003))
        for batch in (16, 128)
    },
    "mlp noisy labels": Case(node(label_smoothing=0.1)),
    "mlp two layers": Case(node(TABLE_LAYERS)),
    "mlp large batch": Case(node(batch=512, learning_rate=0.1)),
    **{f"long: the start of two hours, table {n}": Case(partial(table_trainer, n, 5.0), **START) for n in (1, 2, 3)},
    "long: the start of two hours, mlp": Case(node(), **START),
    "long: an easy table to the end": Case(partial(table_trainer, 1, 5.0), steps=100_000, evaluate_every=2_500),
    "long: a noisy table to the end": Case(partial(table_trainer, 1, 0.7), steps=100_000, evaluate_every=2_500),
    "very short: 20 steps": Case(node(), steps=20, evaluate_every=1),
    "very short: 100 steps of a table": Case(partial(table_trainer, 1, 5.0), steps=100, evaluate_every=2),
    "slow: mlp, 73 steps": Case(node(), steps=73, evaluate_every=2),
    "slow: mlp, 300 steps": Case(node(), steps=300, evaluate_every=7),
    "slow: lenet, 73 steps": Case(node("lenet"), steps=73, evaluate_every=2),
    "slow: batchnorm, 73 steps": Case(node(PICTURE_LAYERS, learning_rate=0.02), steps=73, evaluate_every=2),
}


def play(case: Case, steps: int) -> Row:
    """Train one case, and return its findings, each with the step at which it appeared."""
    made = case.make()
    found = []
    began = time.perf_counter()
    made.set_progress(0.0, 1 / (case.run_steps or steps))
    for step in range(steps):
        if case.inject and step == INJECTED_AT:
            case.inject(made)
        loss = made.step()
        if case.evaluate_every and (step + 1) % case.evaluate_every == 0:
            seen = made.look()
            fields = {"held_out_loss": seen.loss, "accuracy": seen.accuracy, "looked_at": len(seen.predictions)}
            made.health.on_event("evaluated", fields)
        while not made.health.findings.empty():
            found.append((step, made.health.findings.get().kind))
        if not np.isfinite(loss):
            break
    fault_step = INJECTED_AT if case.inject else 0
    after = found[0][0] - fault_step if found else None
    return {"findings": found, "after": after, "ms_per_step": 1000 * (time.perf_counter() - began) / made.steps}


def cost(steps: int = 20_000) -> float:
    """Return the checks' CPU time relative to a step of the smallest model.

    The checks are timed separately, because their cost is below the timing noise of a busy machine.
    """
    made = trainer_of(experiment_of())
    step_s = np.median([seconds_of(made.step, 500, 1) for _ in range(10)])
    began = time.process_time()
    for step in range(steps):
        made.health.on_loss(step, 0.1)
        before = made.health.before(step, made.x)
        if before is not None:
            made.health.on_step(before, made.x, made.gradient)
            made.health.on_dead(made.model.dead_shares())
    return round((time.process_time() - began) / steps / step_s, 4)


def rows_of(given: Namespace) -> Iterator[Row]:
    for name, case in (FAULTS | HEALTHY).items():
        if given.only in name:
            row = play(case, case.steps or given.steps // (10 if "resnet" in name else 1))
            is_sick = name in FAULTS
            yield {"run": name, "is_sick": is_sick, **row, "is_right": bool(row["findings"]) == is_sick}
    for name, whole in (health_scenarios.FAULTY_NODES | health_scenarios.HEALTHY).items():
        if given.only in name and not (given.set and whole in health_scenarios.IN_OTHER_PROCESSES):
            with scratch() as folder:
                events = read_events(whole(folder) / "events.jsonl", names=("finding",))
                found = [(event["node"], event["kind"]) for event in events]
            sick = {health_scenarios.FAULTY} if name in health_scenarios.FAULTY_NODES else set()
            yield {"run": name, "is_sick": bool(sick), "findings": found, "is_right": {n for n, _ in found} == sick}
    if not given.only:
        yield {"cost": cost()}


def main() -> None:
    only = Option("", "runs whose name has these words in it")
    changes = Option([], "NAME=VALUE", action="extend")
    given = ArgumentParser(__doc__, steps=3_000, only=only, set=changes, json=False).parse_args()
    config = with_overrides(HealthConfig(), parse_overrides(given.set))
    with patch("gossip.training.trainer.Health", partial(Health, config=config)):
        rows = print_rows(rows_of(given), given.json)
    if given.json:
        print(json.dumps(rows))
    sys.exit(0 if all(row.get("is_right", True) for row in rows) else 1)


if __name__ == "__main__":
    main_of(main)
