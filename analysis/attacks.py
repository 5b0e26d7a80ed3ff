"""Measures the accuracy that honest members reach while malicious members try to corrupt their models.

Simulates members that train MNIST as in bytes_to_accuracy.py, a number of them bad (`gossip simulate --bad`). The
result is the mean accuracy of the honest members' own models on all held-out samples. For backdoors there is also the
share of marked samples that these models put into the wrong class.

    python analysis/attacks.py --json [--attacks none pull fail] [--splits iid "dirichlet(0.3)"] [--bad 1 3]
        [--nodes 10] [--steps 400] [--seeds 1] [--new-keys 0] [--own SHARE] [--undefended]
        [--model mnist-mlp] [--set policy.trust.length_ratio_max=2 ...]

With --own each member knows only its own data, and what the others share of theirs (`gossip node --share`): 0.01 is
1 %. Members with wrong labels share wrong labels.

With --undefended, members follow every update of every peer. With `--attacks none` that shows what the defence costs in
accuracy and bytes. Its CPU time is measured within each run, since two equal runs differ by more than that.

--set changes thresholds, by their names in gossip/sim/tuning.py.

The attack "donor" corrupts only newcomers that download the model in mid-run. To test it, let members die and others
join, in a run of some minutes:

    python analysis/attacks.py --json --attacks none donor --churn 0.3 --step-s 0.5
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

from bytes_to_accuracy import MODELS, STEP_S, Setting, experiment_of

from gossip.data.store import Dataset
from gossip.errors import GossipError, SpecError
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.replica import Replica
from gossip.mixing.trust import Trust
from gossip.sim.bad_members import ATTACKS, SPOILED_DATA, BadMembers
from gossip.sim.tuning import SHIPPED, Tuning
from gossip.sim.workloads import Training
from gossip.spec.members_data import parcel
from gossip.training.trainer import Trainer
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, main_of, pool, progress, report
from harness.simulation import mean_sent, simulation_of

RATES = {"mnist-mlp": 0.1, "mnist-lenet": 0.05, "cifar": 0.03}
NOBODY = "none"
NEEDS_CHURN = "donor"
DEFENCE = (
    (Replica, "_follow"),
    (Trainer, "_find_common_gradient"),
    (Trust, "on_own_loss"),
    (ExchangePolicy, "accepts_low_rank"),
)  # together, these methods do all of the defence's work


@dataclass(frozen=True, slots=True)
class Swarm:
    """The settings of a swarm in which `bad` of `nodes` members attack.

    `steps` is per member, and `churn` is the fraction of the members that crash per minute.
    """

    split: str
    attack: str = NOBODY
    bad: int = 0
    nodes: int = 10
    steps: int = 400
    churn: float = 0.0
    step_s: float = STEP_S
    new_keys: int = 0  # how often each attacker rejoins under a new key
    tuning: Tuning = SHIPPED
    own: float | None = None  # the part of its own data that each member shares; None: all have one data set
    model: str = "mnist-mlp"  # a key of MODELS


class Stopwatch:
    """Adds up the wall time of wrapped functions. Reading the CPU clock would take as long as the functions do."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*given: Any) -> Any:
            began = time.perf_counter()
            try:
                return function(*given)
            finally:
                self.seconds += time.perf_counter() - began

        return timed


def with_own_data(swarm: Swarm) -> Callable[..., Trainer]:
    """Return a replacement for `Training._trainer` in which members have only their shard and what peers share."""
    usual = Training._trainer

    def trainer(workload: Training, shard: int, order_seed: int, dataset: Dataset, *others: Any) -> Trainer:
        made = usual(workload, shard, order_seed, replace(dataset, is_own=True), *others)
        for other in set(range(swarm.nodes)) - {shard}:
            rows = workload._experiment.indices_of(other, workload.dataset.train_labels)
            images = workload.dataset.train_images[rows]
            labels = workload.dataset.train_labels[rows]
            theirs = replace(workload.dataset, train_images=images, train_labels=labels)
            if other >= swarm.nodes - swarm.bad and swarm.attack in SPOILED_DATA:
                theirs = SPOILED_DATA[swarm.attack](theirs)
            made.take_shared(parcel(theirs, swarm.own or 0.0)[0])
        return made

    return trainer


def figures(seed: int, attack: str, bad: int, nodes: int, split: str, own: float | None = None) -> dict[str, float]:
    """Measure one run for analysis/run.py. Both metrics are percentages."""
    found = play(Swarm(split, attack, 0 if attack == NOBODY else bad, nodes, own=own), seed)
    return {"accuracy": 100 * found["accuracy_mean"], "backdoor": 100 * found.get("backdoor_share", 0.0)}


def play(swarm: Swarm, seed: int) -> dict[str, float]:
    """Simulate one run, and return its metrics.

    Returns:
        accuracy_mean: The honest members' accuracy. It is 0, and the only metric, if the run failed.
        mb: The megabytes sent per node.
        cpu_s: The CPU time of the simulation.
        one_sided_share: The fraction of exchanges in which the defence reverted only one side's update.
        defence_cpu_share: The time spent in the defence, relative to all other time.
        backdoor_share: For that attack only, the fraction of marked samples that are misclassified.
    """
    setting = Setting(method="gossip", split=swarm.split, nodes=swarm.nodes, steps=swarm.steps, model=swarm.model)
    experiment = experiment_of(setting, seed, RATES[swarm.model])
    conditions = replace(setting.conditions(), churn_per_min=swarm.churn)
    bad = BadMembers(swarm.bad, swarm.attack, swarm.new_keys) if swarm.bad else None
    plan = {"nodes": swarm.nodes, "conditions": conditions, "step_s": swarm.step_s, "bad": bad, "tuning": swarm.tuning}
    with ExitStack() as changes:
        if swarm.own is not None:
            changes.enter_context(patch.object(Training, "_trainer", with_own_data(swarm)))
        defence = Stopwatch()
        for owner, name in DEFENCE:
            changes.enter_context(patch.object(owner, name, defence.around(getattr(owner, name))))
        began = time.perf_counter()
        began_cpu = time.process_time()
        try:
            with simulation_of(experiment, seed=seed, together=True, **plan) as simulation:
                result = simulation.run()
        except SpecError:  # such as more bad members than nodes
            raise
        except GossipError as error:
            progress(f"{swarm.attack}, {swarm.bad} of {swarm.nodes}, {swarm.split}: {error}")
            return {"accuracy_mean": 0.0}
    took_s = time.perf_counter() - began
    cpu_s = time.process_time() - began_cpu
    found = {
        "accuracy_mean": result["accuracy_mean"] or 0.0,
        "mb": mean_sent(result) / 1e6,
        "cpu_s": cpu_s,
        "one_sided_share": simulation.workload.one_sided / max(1, simulation.workload.exchanges),
        "defence_cpu_share": defence.seconds / (took_s - defence.seconds),
    }
    return found | ({"backdoor_share": result["backdoor_share"]} if swarm.attack == "backdoor" else {})


def rows(swarms: Sequence[Swarm], seeds: Sequence[int]) -> Iterator[dict[str, object]]:
    """Simulate the scenarios on all cores, and yield one row for each, averaged over the seeds."""
    with pool() as workers:
        runs = [[workers.submit(play, swarm, seed) for seed in seeds] for swarm in swarms]
        for swarm, futures in zip(swarms, runs, strict=True):
            found = [future.result() for future in futures]
            means = {
                name: statistics.fmean(each[name] for each in found if name in each) for name in max(found, key=len)
            }
            yield {"attack": swarm.attack, "bad": swarm.bad, "split": swarm.split, **means}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        attacks=Option(nargs="+", choices=[NOBODY, *ATTACKS]),
        splits=["iid", "dirichlet(0.3)"],
        bad=Option([1, 3], "number of attackers"),
        nodes=Option(10, "members, with the bad ones"),
        steps=Option(400, "steps per member"),
        churn=Option(0.0, "share of the members that die in a minute"),
        step_s=Option(STEP_S, "duration of a step in seconds"),
        seeds=[1],
        new_keys=Option(0, "how often each bad member rejoins under a new key"),
        own=Option(None, "members have their own data, and share this part", type=float, metavar="SHARE"),
        undefended=Option(False, "accept all updates from peers"),
        model=Option("mnist-mlp", choices=MODELS),
        set=Option([], "other thresholds", metavar="NAME=VALUE"),
        json=False,
    )
    options = parser.parse_args()
    attacks = options.attacks or [name for name in (NOBODY, *ATTACKS) if options.churn or name != NEEDS_CHURN]
    if NEEDS_CHURN in attacks and not options.churn:
        parser.error(f"{NEEDS_CHURN} affects only members that join in mid-run: add --churn 0.3 --step-s 0.5")
    try:
        overrides = {"policy.trust.enabled": not options.undefended} | parse_overrides(options.set)
        tuning = with_overrides(SHIPPED, overrides)
    except GossipError as error:
        parser.error(str(error))
    common = {key: getattr(options, key) for key in ("nodes", "steps", "churn", "step_s", "new_keys", "own", "model")}
    attackers = [(attack, bad) for attack in attacks for bad in ([0] if attack == NOBODY else options.bad)]
    swarms = [Swarm(split, *each, tuning=tuning, **common) for split in options.splits for each in attackers]
    report(rows(swarms, options.seeds), options.json)


if __name__ == "__main__":
    main_of(main)
