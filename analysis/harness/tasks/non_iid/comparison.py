"""Compares gossip with pooled data, FedAvg and SCAFFOLD when members hold different classes: `run.py non-iid`."""

import importlib
from typing import Any

import numpy as np

from gossip.rule import Rule
from harness.rivals import rounds
from harness.rivals.packing import INT4
from harness.tasks.non_iid.setting import BATCH, Setting, make_shards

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
