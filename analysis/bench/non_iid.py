"""Measures the accuracy lost when members hold different classes, with the built-in trainer and with PyTorch.

The task is a small convnet on CIFAR-10.

    python analysis/bench/non_iid.py [--trainers built-in torch] [--splits apart unusual dirichlet-8 dirichlet-16 iid]
        [--norms batch group none] [--steps 400 1600] [--seeds 11 12 13] [--data cifar10-jpg] [--no-federated] [--json]
        [--no-pooled] [--set NAME=VALUE ...]

    apart        three members; cat and dog, car and truck, deer and horse are on different ones
    unusual      five members, of which one has all cats and trucks, and nothing else
    dirichlet-N  N members, with class shares drawn from Dirichlet(0.1)
    iid          three members, as a control

Each row gives the mean accuracy over the seeds, in %. "all data" is one model that makes as many steps as a member, on
batches as large as those of all members together. "federated" is the better of FedAvg and SCAFFOLD, at 4 bits a value
and as many bytes as gossip sends. The built-in trainer is simulated, and PyTorch members are live.
`--trainers torch-simulated` runs the same PyTorch loops in the simulator, on `lan` with steps of 20 ms.
"""

from __future__ import annotations

import importlib
import itertools
import json
import statistics
import sys
from typing import Any

import _paths  # noqa: F401
import numpy as np

from gossip.rule import Rule
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, main_of, some_of
from harness.rivals import rounds
from harness.rivals.packing import INT4
from harness.tasks.non_iid.setting import BATCH, NORMS, SPLITS, Setting, shards_of

# Each trainer's module. It is imported on demand, so that the built-in trainer works without PyTorch.
TRAINERS = {
    "built-in": "harness.tasks.non_iid.built_in",
    "torch": "harness.tasks.non_iid.pytorch",
    "torch-simulated": "harness.tasks.non_iid.pytorch",
}


def without_gossip(row: Setting, method: str, sent: float = 0.0) -> float:
    """Return the accuracy in percent of "pooled", "fedavg" or "scaffold". Each member may send `budget_bytes`."""
    learner_of = importlib.import_module(TRAINERS[row.trainer]).Learner
    shards = shards_of(row)
    if method == "pooled":
        first = learner_of(row, 0, np.concatenate(shards), BATCH * len(shards))
        for step in range(row.steps):
            first.step(step / row.steps)
    else:
        members = [learner_of(row, number, shard) for number, shard in enumerate(shards)]
        first = members[0]
        is_scaffold = method == "scaffold"
        rounds.train(members, row.steps, sent, INT4, control_variates=is_scaffold, is_statistic=first.is_statistic())
    return 100 * first.accuracy()


def measure(row: Setting, rule: Rule, with_pooled: bool = False, with_federated: bool = False) -> dict[str, float]:
    """Return the accuracy in percent of gossip and the requested baselines, and gossip's megabytes per member."""
    accuracy, sent = importlib.import_module(TRAINERS[row.trainer]).swarm(row, rule)
    found = {"gossip": 100 * accuracy, "MB": sent / 1e6}
    if with_pooled:
        found = {"all data": without_gossip(row, "pooled")} | found
    if with_federated:
        found["federated"] = max(without_gossip(row, method, sent) for method in ("fedavg", "scaffold"))
    return found


def figures(method: str, megabytes: float = 0.0, **row: Any) -> dict[str, float]:
    """Measure one run for analysis/run.py. `megabytes` is a rival's budget per member; `fields` go to `Setting`."""
    if method != "gossip":
        return {"accuracy": without_gossip(Setting(**row), method, 1e6 * megabytes)}
    found = measure(Setting(**row), Rule())
    return {"accuracy": found["gossip"], "MB": found["MB"]}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        trainers=Option(["built-in", "torch"], choices=list(TRAINERS)),
        splits=some_of(SPLITS),
        norms=some_of(NORMS),
        steps=Option([400, 1600], "steps per member"),
        seeds=[11, 12, 13],
        data=Option("cifar10-jpg", choices=["cifar10-jpg", "mnist"]),
        no_federated=Option(False, "leave out FedAvg and SCAFFOLD: half the time"),
        no_pooled=Option(False, "leave out the model that trains on all data"),
        set=Option([], "fields of Rule", action="extend", metavar="NAME=VALUE"),
        json=False,
    )
    given = parser.parse_args()
    runs = []
    rule = with_overrides(Rule(), parse_overrides(given.set))
    for trainer, split, norm, steps in itertools.product(given.trainers, given.splits, given.norms, given.steps):
        rows = [Setting(trainer, given.data, split, norm, steps, seed) for seed in given.seeds]
        found = []
        for row in rows:
            found.append(measure(row, rule, not given.no_pooled, not given.no_federated))
            runs.append(row._asdict() | found[-1])
            print(f"  seed {row.seed}: {found[-1]['gossip']:.1f} %", file=sys.stderr, flush=True)
        means = "  ".join(f"{key} {statistics.fmean(each[key] for each in found):5.1f}" for key in found[0])
        print(f"{trainer:8}  {split:12}  {norm:5}  {steps:5} steps  {means}", flush=True)
    if given.json:
        print(json.dumps(runs))


if __name__ == "__main__":
    main_of(main)
