"""What do class weights and weight decay do for a rare class, on one node and in swarms whose members bring their own?

    python analysis/bench/skewed.py [--seeds 3] [--only tables members]

tables: the suggested experiment on made-up tables, without weights, with weights alone, and as suggested.
members: a simulated swarm of three, each with rows of its own, with `class_weights` "none" and "auto".
Each figure is a balanced accuracy on 2,000 fresh rows of each class, the mean over the seeds.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

import gossip
from gossip.data.store import Dataset, load_dataset
from gossip.sim.workloads import Training
from gossip.spec import Experiment
from gossip.spec.own_data import WEIGHT_DECAY, experiment_for
from gossip.training.building import lone_trainer
from gossip.training.trainer import Trainer

FRESH = 2_000
# Rows of each class, columns, and how many of the columns tell the classes apart.
TABLES = {
    "5 %, 2 columns": ((2_850, 150), 2, 2),
    "5 %, 20 columns": ((2_850, 150), 20, 4),
    "1 %, 10 columns": ((19_800, 200), 10, 4),
}
# Rows of each class, by member.
MEMBERS = {
    "disjoint classes": ((900, 0, 0), (0, 300, 0), (0, 0, 100)),
    "a few strays": ((900, 8, 0), (0, 900, 8), (8, 0, 900)),
    "opposite skews": ((900, 50, 50), (50, 900, 50), (50, 50, 900)),
    "the same skew": ((900, 50, 50), (900, 50, 50), (900, 50, 50)),
    "one has the rare class": ((500, 500, 0), (500, 500, 0), (500, 500, 50)),
}
MEMBERS_SAMPLES = 30_000


def labels_of(rows: Sequence[int]) -> np.ndarray:
    return np.repeat(np.arange(len(rows)), rows)


def suggested_for(
    rows: Sequence[int], columns: int, telling: int, seed: int, changes: dict[str, Any], nodes: int = 1
) -> Experiment:
    """Of a table with overlapping normal classes, whose column `split` holds out the fresh rows."""
    trained_on, rng = labels_of(rows), np.random.default_rng(seed)
    labels = np.concatenate([trained_on, labels_of([FRESH] * len(rows))])
    values = rng.normal(size=(len(labels), columns))
    values[:, :telling] += 0.9 * (labels[:, None] == np.arange(telling) % len(rows))
    lines = [",".join([*(f"c{column}" for column in range(columns)), "split", "label"])]
    for number, (row, label) in enumerate(zip(values, labels, strict=True)):
        part = "train" if number < len(trained_on) else "test"
        lines.append(",".join([*(f"{value:.3f}" for value in row), part, f"class {label}"]))
    path = Path(os.environ["GOSSIP_CACHE"]) / f"{sum(rows)}-{columns}-{seed}.csv"
    path.write_text("\n".join(lines))
    return experiment_for(path, nodes=nodes, changes=changes)


def on_one_node(table: tuple[Sequence[int], int, int], seed: int, changes: dict[str, Any]) -> float:
    experiment = suggested_for(*table, seed, changes)
    dataset = load_dataset(experiment.recipe)
    trainer = lone_trainer(experiment, dataset, np.arange(len(dataset.train_labels)))
    while trainer.samples < experiment.train.samples:
        trainer.progress = trainer.samples / experiment.train.samples
        trainer.step()
    return trainer.evaluate(full=True).accuracy


def in_a_swarm(members: Sequence[Sequence[int]], seed: int, choice: str) -> float:
    changes = {"train.class_weights": choice, "train.weight_decay": WEIGHT_DECAY, "train.samples": MEMBERS_SAMPLES}
    experiment = suggested_for([3_000] * 3, 6, 6, seed, changes, len(members))

    def trainer(workload: Training, shard: int, order_seed: int, dataset: Dataset) -> Trainer:
        by_class = [np.flatnonzero(dataset.train_labels == label) for label in range(3)]
        rows = np.concatenate([each[1_000 * shard :][:n] for each, n in zip(by_class, members[shard], strict=True)])
        own = replace(dataset, train_images=dataset.train_images[rows], train_labels=dataset.train_labels[rows])
        own = replace(own, is_own=True)
        made = Trainer(experiment.train, seed, workload.model, own, np.arange(len(rows)), order_seed=order_seed)
        made.batches.on_swarm_classes(dict(enumerate(np.sum(members, axis=0).tolist())))  # as a live node does
        return made

    with patch.object(Training, "_trainer", trainer), tempfile.TemporaryDirectory() as folder:
        run = gossip.simulate(experiment, nodes=len(members), seed=seed, together=True, step_s=0.002, folder=folder)
    return run.balanced_accuracy or 0.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=["tables", "members"], default=["tables", "members"])
    options = parser.parse_args()
    seeds = range(1, options.seeds + 1)
    settings: dict[str, dict[str, Any]] = {
        "no weights": {"train.class_weights": "none", "train.weight_decay": WEIGHT_DECAY},
        "weights alone": {"train.weight_decay": WEIGHT_DECAY},
        "suggested": {},
    }
    with tempfile.TemporaryDirectory() as cache:
        os.environ["GOSSIP_CACHE"] = cache
        for name, table in TABLES.items() if "tables" in options.only else ():
            found = {key: [on_one_node(table, seed, each) for seed in seeds] for key, each in settings.items()}
            show(name, found)
        for name, members in MEMBERS.items() if "members" in options.only else ():
            show(name, {choice: [in_a_swarm(members, seed, choice) for seed in seeds] for choice in ("none", "auto")})


def show(name: str, found: dict[str, list[float]]) -> None:
    print(f"{name:<24}", *(f"{key} {statistics.fmean(each):.1%} " for key, each in found.items()), flush=True)


if __name__ == "__main__":
    main()
