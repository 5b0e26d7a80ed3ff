"""Does gossip detect a run that goes wrong, without false alarms? Injected faults, and more than fifty healthy runs.

    python analysis/bench/health.py [--json] [--steps 3000] [--only WORDS] [--set NAME=VALUE ...]

Some train one node by itself on MNIST or CIFAR-10 (GOSSIP_DATA), for so many steps. A fault is injected at step 500,
where it does not begin with the run; *after* is how many steps later the first finding came. *Long*, *very short* and
*slow* runs have schedules of their own, and are evaluated as a live node would be. The others are whole runs
of swarms (whole_runs.py): none of the healthy ones may have a finding, and where one node has a fault, only that one.
*cost* is the share of the CPU time of the smallest preset's steps that the checks take. Exit status 1: a false alarm
or a missed fault.

--set changes a field of `HealthConfig`. It leaves out the runs that start other processes, which it cannot reach.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import whole_runs

from gossip.data.store import Dataset, load_dataset
from gossip.models.layers import resolve_layers
from gossip.models.model import build_model
from gossip.models.presets import PRESETS
from gossip.spec.experiment import from_table
from gossip.spec.sections import TrainSpec
from gossip.training import trainer as trainer_module
from gossip.training.building import lone_trainer
from gossip.training.config import HealthConfig
from gossip.training.health import Health
from gossip.training.trainer import Trainer
from gossip.util.overrides import parse_overrides, with_overrides

PLANTED_AT = 500


@cache
def data_of(recipe: str) -> Dataset:
    found = from_table({"data": {"recipe": recipe}, "model": {"preset": "mlp"}})
    return load_dataset(found.recipe, os.environ.get("GOSSIP_DATA", ""))


def trainer(changes: dict[str, Any], recipe: str = "mnist", labels: Callable[[Any], Any] | None = None) -> Trainer:
    values = {"data.recipe": recipe, "model.preset": "mlp", "train.samples": 10_000_000, **changes}
    table: dict[str, dict[str, Any]] = {}
    for key, value in values.items():
        section, _, name = key.partition(".")
        table.setdefault(section, {})[name] = value
    if "layers" in table["model"]:
        table["model"].pop("preset")
    experiment, dataset = from_table(table), data_of(recipe)
    if labels is not None:
        dataset = Dataset(dataset.train_images, labels(dataset.train_labels), dataset.test_images, dataset.test_labels)
    return lone_trainer(experiment, dataset, np.arange(len(dataset.train_labels)))


def play(made: Trainer, steps: int, plant: Callable[[Trainer], None] | None = None) -> dict[str, Any]:
    """Train for so many steps. Returns the findings, each with its step."""
    found, began = [], time.perf_counter()
    made.set_progress(0.0, 1 / steps)
    for step in range(steps):
        if plant is not None and step == PLANTED_AT:
            plant(made)
        loss = made.step()
        while not made.health.findings.empty():
            found.append((step, made.health.findings.get().kind))
        if not np.isfinite(loss):
            break
    return {"findings": found, "ms_per_step": round(1000 * (time.perf_counter() - began) / (step + 1), 3)}


def play_part(made: Trainer, steps: int, run_steps: int, evaluate_every: int) -> dict[str, Any]:
    """Train for the first `steps` of a run of `run_steps`, with evaluations. Returns the findings, as `play` does."""
    found = []
    made.set_progress(0.0, 1 / run_steps)
    for step in range(steps):
        made.step()
        if (step + 1) % evaluate_every == 0:
            seen = made.look()
            fields = {"held_out_loss": seen.loss, "accuracy": seen.accuracy, "looked_at": len(seen.predictions)}
            made.health.on_event("evaluated", fields)
        while not made.health.findings.empty():
            found.append((step, made.health.findings.get().kind))
    return {"findings": found}


def table_trainer(seed: int, gap: float) -> Trainer:
    """The model that is suggested for tables, on two classes whose means are `gap` standard deviations apart."""
    draw = np.random.default_rng(seed)
    labels = draw.integers(0, 2, 3_000).astype(np.uint16)
    values = draw.normal(gap * (labels[:, None] - 0.5), 1.0, (len(labels), 2))
    rows = np.clip(128 + 20 * values, 0, 255).astype(np.uint8).reshape(-1, 1, 2, 1)
    layers = resolve_layers(["dense 64", "relu", "dense 64", "relu", "dense classes"], (1, 2, 1), 2)
    model = build_model(layers, (0.5,), (float(rows.std()) / 255,), batch=32)
    data = Dataset(rows[:2_000], labels[:2_000], rows[2_000:], labels[2_000:])
    spec = TrainSpec(learning_rate=0.02, weight_decay=0.003)
    return Trainer(spec, seed, model, data, np.arange(2_000), order_seed=seed)


FOR_PICTURES = {  # as suggested for small pictures
    "model.layers": [
        "conv 32 3x3 same", "batchnorm", "relu", "maxpool 2", "conv 64 3x3 same", "batchnorm", "relu", "maxpool 2",
        "conv 64 3x3 same", "batchnorm", "relu", "dense 128", "relu", "dense classes",
    ],
    "train.learning_rate": 0.02,
}  # fmt: skip
TWO_HOURS = 30_000_000  # steps of a small model
# By name: the trainer, and the arguments of `play_part`. A slow node is evaluated after every few steps.
SCHEDULES: dict[str, tuple[Callable[[], Trainer], int, int, int]] = {
    **{
        f"long: the start of two hours, table {seed}": (partial(table_trainer, seed, 5.0), 5_000, TWO_HOURS, 5_000)
        for seed in (1, 2, 3)
    },
    "long: the start of two hours, mlp": (partial(trainer, {}), 5_000, TWO_HOURS, 5_000),
    "long: an easy table to the end": (partial(table_trainer, 1, 5.0), 100_000, 100_000, 2_500),
    "long: a noisy table to the end": (partial(table_trainer, 1, 0.7), 100_000, 100_000, 2_500),
    "very short: 20 steps": (partial(trainer, {}), 20, 20, 1),
    "very short: 100 steps of a table": (partial(table_trainer, 1, 5.0), 100, 100, 2),
    "slow: mlp, 73 steps": (partial(trainer, {}), 73, 73, 2),
    "slow: mlp, 300 steps": (partial(trainer, {}), 300, 300, 7),
    "slow: lenet, 73 steps": (partial(trainer, {"model.preset": "lenet"}), 73, 73, 2),
    "slow: batchnorm, 73 steps": (partial(trainer, FOR_PICTURES), 73, 73, 2),
}


def cost(steps: int = 20_000) -> float:
    """The checks' share of a step of the smallest preset, timed separately: it is below a busy machine's noise."""
    made = trainer({})
    taken = []
    for _ in range(10):
        began = time.process_time()
        for _ in range(500):
            made.step()
        taken.append((time.process_time() - began) / 500)
    began = time.process_time()
    for step in range(steps):
        made.health.on_loss(step, 0.1)
        if (before := made.health.before(step, made.x)) is not None:
            made.health.on_step(before, made.x, made.gradient)
            made.health.on_dead(made.model.dead_shares())  # type: ignore[attr-defined]
    return round((time.process_time() - began) / steps / statistics.median(taken), 4)


def shuffled(labels: Any) -> Any:
    return np.random.default_rng(1).permutation(labels)


def set_rate(rate: float) -> Callable[[Trainer], None]:
    return lambda made: setattr(made, "learning_rate", rate)


def broken_images(made: Trainer) -> None:
    """From now on the samples are noise with the old labels."""
    images = made._dataset.train_images
    made.batches._dataset = Dataset(  # type: ignore[attr-defined]
        np.random.default_rng(1).integers(0, 255, images.shape, np.uint8), made._dataset.train_labels,
        made._dataset.test_images, made._dataset.test_labels,
    )  # fmt: skip


def kill_units(made: Trainer) -> None:
    """As one huge step leaves them: biases so low that no sample gets through."""
    slot = made.model.layout["0.dense.bias"]  # type: ignore[attr-defined]
    made.x[slot.start : slot.end] = -100.0


def cut_off(made: Trainer) -> None:
    """Nothing depends on the second layer any more, and so on the first."""
    slot = made.model.layout["4.dense.weight"]  # type: ignore[attr-defined]
    made.x[slot.start : slot.end] = 0.0
    made.optimizer.step = lambda x, *_: None  # type: ignore[method-assign]


THREE = ["dense 64", "relu", "dense 32", "relu", "dense 10"]
DEEP = [word for _ in range(12) for word in ("dense 64", "relu")]
FAULTS: dict[str, Callable[[], tuple[Trainer, Callable[[Trainer], None] | None]]] = {
    "rate 30 times too high": lambda: (trainer({"train.learning_rate": 1.5}), None),
    "rate raised 30 times": lambda: (trainer({}), set_rate(1.5)),
    "rate 100,000 times too low": lambda: (trainer({"train.learning_rate": 5e-7}), None),
    "labels shuffled": lambda: (trainer({}, labels=shuffled), None),
    "samples become noise": lambda: (trainer({}), broken_images),
    "ReLUs dead": lambda: (trainer({}), kill_units),
    "a layer gets no gradient": lambda: (trainer({"model.layers": THREE}), cut_off),
    "adamw rate 100 times too high": lambda: (trainer({"train.optimizer": "adamw", "train.learning_rate": 0.1}), None),
    "24 layers without norms": lambda: (trainer({"model.layers": [*DEEP, *DEEP, "dense 10"]}), None),
    "a number that is not finite": lambda: (trainer({}), lambda made: made.x.__setitem__(3, np.nan)),
}  # fmt: skip


RATES = {"cifar": 0.02, "cifar10-quick": 0.01, "autograd-convnet": 0.01}  # where the usual 0.05 diverges


def healthy() -> dict[str, Callable[[], Trainer]]:
    """All presets, and the small one with other optimizers, rates and batches."""
    found: dict[str, Callable[[], Trainer]] = {}
    for name in PRESETS:
        rate = RATES.get(name, 0.05)
        recipe = "cifar10-jpg" if "cifar" in name or "resnet" in name else "mnist"
        found[name] = lambda name=name, recipe=recipe, rate=rate: trainer(
            {"model.preset": name, "train.learning_rate": rate}, recipe
        )
    for optimizer, rate in (("sgd", 0.1), ("sgd", 0.01), ("nesterov", 0.05), ("adamw", 0.001), ("adamw", 0.003)):
        for batch in (16, 128):
            own = {"train.optimizer": optimizer, "train.learning_rate": rate, "train.batch": batch}
            found[f"mlp {optimizer} {rate} batch {batch}"] = lambda own=own: trainer(own)
    found["mlp noisy labels"] = lambda: trainer({"train.label_smoothing": 0.1})
    found["mlp two layers"] = lambda: trainer({"model.layers": ["dense 64", "relu", "dense 64", "relu", "dense 10"]})
    found["mlp large batch"] = lambda: trainer({"train.batch": 512, "train.learning_rate": 0.1})
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--steps", type=int, default=3_000)
    parser.add_argument("--only", default="", help="runs whose name has these words in it")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a field of HealthConfig")
    given = parser.parse_args()
    config = with_overrides(HealthConfig(), parse_overrides(given.set))
    trainer_module.Health = partial(Health, config=config)  # type: ignore[assignment, misc]
    rows: list[dict[str, Any]] = []

    def tell(row: dict[str, Any]) -> None:
        rows.append(row)
        if not given.json:
            print(row, flush=True)

    for name, fault in FAULTS.items():
        if given.only in name:
            made, plant = fault()
            row = {"run": name, "is_sick": True, **play(made, given.steps, plant)}
            after = next((step - PLANTED_AT * bool(plant) for step, _ in row["findings"]), None)
            tell(row | {"after": after, "is_right": after is not None})
    for name, make in healthy().items():
        if given.only in name:
            row = {"run": name, "is_sick": False, **play(make(), given.steps // (10 if "resnet" in name else 1))}
            tell(row | {"is_right": not row["findings"]})
    for name, (make, *schedule) in SCHEDULES.items():
        if given.only in name:
            row = {"run": name, "is_sick": False, **play_part(make(), *schedule)}
            tell(row | {"is_right": not row["findings"]})
    for runs, is_sick in ((whole_runs.FAULTY_NODES, True), (whole_runs.HEALTHY, False)):
        for name, whole in runs.items():
            if given.only in name and not (given.set and whole in whole_runs.IN_OTHER_PROCESSES):
                with tempfile.TemporaryDirectory() as folder:
                    found = whole_runs.findings(whole(Path(folder)))
                named = [whole_runs.FAULTY] if is_sick else []
                is_right = sorted({node for node, _ in found}) == named
                tell({"run": name, "is_sick": is_sick, "findings": found, "is_right": is_right})
    if not given.only:
        tell({"cost": cost()})
    if given.json:
        print(json.dumps(rows))
    sys.exit(not all(row.get("is_right", True) for row in rows))


if __name__ == "__main__":
    main()
