"""Measures the accuracy lost when members hold different classes, with the built-in trainer and with PyTorch.

The task is a small convnet on CIFAR-10.

    python analysis/bench/non_iid.py [--trainers built-in torch] [--splits apart unusual dirichlet-8 dirichlet-16 iid]
        [--norms batch group none] [--steps 400 1600] [--seeds 11 12 13] [--data cifar10-jpg] [--no-federated] [--json]
        [--no-pooled] [--set NAME=VALUE ...]

    apart        three members; similar classes (cat and dog, car and truck, deer and horse) are split between different
                 members
    unusual      five members, of which one has all cats and trucks, and nothing else
    dirichlet-N  N members, with class shares drawn from Dirichlet(0.1)
    iid          three members, as a control

Each row gives the mean accuracy over the seeds, in %. "all data" is one model that makes as many steps as a member, on
batches as large as all members' batches together. "federated" is the better of FedAvg and SCAFFOLD, at 4 bits per value
and as many bytes as gossip sends. The built-in trainer is simulated, and PyTorch members are real processes.
`--trainers torch-simulated` runs the same PyTorch loops in the simulator, on the network preset `lan` with steps of 20
ms.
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
from harness.cli import ArgumentParser, Option, run_script, subset_option
from harness.rivals import rounds
from harness.rivals.packing import INT4
from harness.tasks.non_iid.setting import BATCH, NORMS, SPLITS, Setting, make_shards

# Each trainer's module. It is imported on demand, so that the built-in trainer works without PyTorch.
TRAINERS = {
    "built-in": "harness.tasks.non_iid.built_in",
    "torch": "harness.tasks.non_iid.pytorch",
    "torch-simulated": "harness.tasks.non_iid.pytorch",
}


def baseline_accuracy(setting: Setting, method: str, budget_bytes: float = 0.0) -> float:
    """Return the accuracy in percent of "pooled", "fedavg" or "scaffold". Each member may send `budget_bytes`."""
    learner_class = importlib.import_module(TRAINERS[setting.trainer]).Learner
    shards = make_shards(setting)
    if method == "pooled":
        learner = learner_class(setting, 0, np.concatenate(shards), BATCH * len(shards))
        for step in range(setting.steps):
            learner.step(step / setting.steps)
    else:
        members = [learner_class(setting, number, shard) for number, shard in enumerate(shards)]
        learner = members[0]
        is_scaffold = method == "scaffold"
        rounds.train(
            members,
            setting.steps,
            budget_bytes,
            INT4,
            control_variates=is_scaffold,
            is_statistic=learner.is_statistic(),
        )
    return 100 * learner.accuracy()


def measure(setting: Setting, rule: Rule, with_pooled: bool = False, with_federated: bool = False) -> dict[str, float]:
    """Return the accuracy in percent of gossip and the requested baselines, and gossip's megabytes per member."""
    accuracy, sent = importlib.import_module(TRAINERS[setting.trainer]).train_swarm(setting, rule)
    metrics = {"gossip": 100 * accuracy, "MB": sent / 1e6}
    if with_pooled:
        metrics = {"all data": baseline_accuracy(setting, "pooled")} | metrics
    if with_federated:
        metrics["federated"] = max(baseline_accuracy(setting, method, sent) for method in ("fedavg", "scaffold"))
    return metrics


def figures(method: str, megabytes: float = 0.0, **fields: Any) -> dict[str, float]:
    """Measure one run for analysis/run.py. `megabytes` is a baseline's budget per member; `fields` go to `Setting`."""
    if method != "gossip":
        return {"accuracy": baseline_accuracy(Setting(**fields), method, 1e6 * megabytes)}
    metrics = measure(Setting(**fields), Rule())
    return {"accuracy": metrics["gossip"], "MB": metrics["MB"]}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        trainers=Option(["built-in", "torch"], choices=list(TRAINERS)),
        splits=subset_option(SPLITS),
        norms=subset_option(NORMS),
        steps=Option([400, 1600], "steps per member"),
        seeds=[11, 12, 13],
        data=Option("cifar10-jpg", choices=["cifar10-jpg", "mnist"]),
        no_federated=Option(False, "leave out FedAvg and SCAFFOLD, which halves the time"),
        no_pooled=Option(False, "leave out the model that trains on all data"),
        set=Option([], "fields of Rule", action="extend", metavar="NAME=VALUE"),
        json=False,
    )
    args = parser.parse_args()
    runs = []
    rule = with_overrides(Rule(), parse_overrides(args.set))
    for trainer, split, norm, steps in itertools.product(args.trainers, args.splits, args.norms, args.steps):
        settings = [Setting(trainer, args.data, split, norm, steps, seed) for seed in args.seeds]
        results = []
        for setting in settings:
            results.append(measure(setting, rule, not args.no_pooled, not args.no_federated))
            runs.append(setting._asdict() | results[-1])
            print(f"  seed {setting.seed}: {results[-1]['gossip']:.1f} %", file=sys.stderr, flush=True)
        means = "  ".join(f"{key} {statistics.fmean(result[key] for result in results):5.1f}" for key in results[0])
        print(f"{trainer:8}  {split:12}  {norm:5}  {steps:5} steps  {means}", flush=True)
    if args.json:
        print(json.dumps(runs))


if __name__ == "__main__":
    run_script(main)
