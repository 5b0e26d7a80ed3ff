"""Simulates members that train as in bytes_to_accuracy.py, while some of them attack: `run.py attacks`."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

from gossip.builtin.spec.members_data import serialise_shared_samples
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.errors import GossipError, SpecError
from gossip.sim.bad_members import DATA_POISONING, BadMembers
from gossip.sim.tuning import DEFAULT_TUNING, Tuning
from gossip.sim.workloads import Training
from gossip.swarm.mixing.defence import Defence
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.mixing.trust import Trust
from harness.cli import log_progress
from harness.simulation import mean_bytes_sent, open_simulation
from harness.tasks.bytes_to_accuracy import STEP_S, Setting, build_experiment

RATES = {"mnist-mlp": 0.1, "mnist-lenet": 0.05, "cifar": 0.03}
NO_ATTACK = "none"
DEFENCE_METHODS = (
    (Defence, "review"),
    (Trainer, "_update_common_gradient"),
    (Trust, "on_own_loss"),
    (ExchangePolicy, "accepts_low_rank"),
)  # together, these methods do all of the defence's work


@dataclass(frozen=True, slots=True)
class Scenario:
    """The settings of a swarm in which `bad` of `nodes` members attack.

    `steps` is per member, and `churn` is the fraction of the members that crash per minute.
    """

    split: str
    attack: str = NO_ATTACK
    bad: int = 0
    nodes: int = 10
    steps: int = 400
    churn: float = 0.0
    step_s: float = STEP_S
    new_keys: int = 0  # how often each attacker rejoins under a new key
    tuning: Tuning = DEFAULT_TUNING
    own: float | None = None  # fraction of its private data that each member shares; None: all use one data set
    model: str = "mnist-mlp"  # a key of MODELS


class Stopwatch:
    """Adds up the wall time of wrapped functions. Reading the CPU clock would take as long as the functions do."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any) -> Any:
            start_time = time.perf_counter()
            try:
                return function(*args)
            finally:
                self.seconds += time.perf_counter() - start_time

        return timed


def own_data_trainer_factory(scenario: Scenario) -> Callable[..., Trainer]:
    """Return a replacement for `Training._build_trainer` that gives members only their shard and what peers share."""
    original = Training._build_trainer

    def make_trainer(workload: Training, shard: int, order_seed: int, dataset: Dataset, *args: Any) -> Trainer:
        trainer = original(workload, shard, order_seed, replace(dataset, is_own=True), *args)
        for peer in set(range(scenario.nodes)) - {shard}:
            rows = workload._experiment.indices_of(peer, workload.dataset.train_labels)
            images = workload.dataset.train_images[rows]
            labels = workload.dataset.train_labels[rows]
            peer_data = replace(workload.dataset, train_images=images, train_labels=labels)
            if peer >= scenario.nodes - scenario.bad and scenario.attack in DATA_POISONING:
                peer_data = DATA_POISONING[scenario.attack](peer_data)
            trainer.add_shared_samples(serialise_shared_samples(peer_data, scenario.own or 0.0)[0])
        return trainer

    return make_trainer


def figures(seed: int, attack: str, bad: int, nodes: int, split: str, own: float | None = None) -> dict[str, float]:
    """Measure one run for analysis/run.py. Both metrics are percentages."""
    metrics = simulate_attack(Scenario(split, attack, 0 if attack == NO_ATTACK else bad, nodes, own=own), seed)
    return {"accuracy": 100 * metrics["accuracy_mean"], "backdoor": 100 * metrics.get("backdoor_share", 0.0)}


def simulate_attack(scenario: Scenario, seed: int) -> dict[str, float]:
    """Simulate one run, and return its metrics.

    Returns:
        accuracy_mean: The honest members' accuracy. It is 0, and the only metric, if the run failed.
        mb: The megabytes sent per node.
        seconds: The virtual time that the run took.
        cpu_s: The CPU time of the simulation.
        one_sided_share: The fraction of exchanges in which the defence reverted only one side's update.
        defence_cpu_share: The time spent in the defence, relative to all other time.
        backdoor_share: The fraction of samples with the trigger that are misclassified; only for "backdoor".
    """
    setting = Setting(
        method="gossip", split=scenario.split, nodes=scenario.nodes, steps=scenario.steps, model=scenario.model
    )
    experiment = build_experiment(setting, seed, RATES[scenario.model])
    conditions = replace(setting.conditions(), churn_per_min=scenario.churn)
    bad = BadMembers(scenario.bad, scenario.attack, scenario.new_keys) if scenario.bad else None
    plan = {
        "nodes": scenario.nodes,
        "conditions": conditions,
        "step_s": scenario.step_s,
        "bad": bad,
        "tuning": scenario.tuning,
    }
    with ExitStack() as patches:
        if scenario.own is not None:
            patches.enter_context(patch.object(Training, "_build_trainer", own_data_trainer_factory(scenario)))
        defence = Stopwatch()
        for owner, name in DEFENCE_METHODS:
            patches.enter_context(patch.object(owner, name, defence.wrap(getattr(owner, name))))
        start_time = time.perf_counter()
        start_cpu_s = time.process_time()
        try:
            with open_simulation(experiment, seed=seed, together=True, **plan) as simulation:
                result = simulation.run()
        except SpecError:  # such as more bad members than nodes
            raise
        except GossipError as error:
            log_progress(f"{scenario.attack}, {scenario.bad} of {scenario.nodes}, {scenario.split}: {error}")
            return {"accuracy_mean": 0.0}
    elapsed_s = time.perf_counter() - start_time
    cpu_s = time.process_time() - start_cpu_s
    metrics = {
        "accuracy_mean": result["accuracy_mean"] or 0.0,
        "mb": mean_bytes_sent(result) / 1e6,
        "seconds": result["seconds"],
        "cpu_s": cpu_s,
        "one_sided_share": simulation.workload.one_sided / max(1, simulation.workload.exchanges),
        "defence_cpu_share": defence.seconds / (elapsed_s - defence.seconds),
    }
    return metrics | ({"backdoor_share": result["backdoor_share"]} if scenario.attack == "backdoor" else {})
