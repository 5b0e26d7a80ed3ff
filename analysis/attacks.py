"""How accurate do honest members become while others try to spoil their models?

Simulates members that train MNIST as in bytes_to_accuracy.py, a number of them bad (`gossip simulate --bad`). A
figure is the mean accuracy of the honest members' own models on all held-out samples. For backdoors there is also the
share of marked samples that these models put into the wrong class.

    python analysis/attacks.py --json [--attacks none pull fail] [--splits iid "dirichlet(0.3)"] [--bad 1 3]
        [--nodes 10] [--steps 400] [--seeds 1] [--new-keys 0] [--own SHARE] [--undefended]
        [--model mnist-mlp] [--set policy.trust.length_ratio_max=2 ...]

With --own each member knows only its own data, and what the others share of theirs (`gossip node --share`): 0.01 is
1 %. Members with wrong labels share wrong labels.

With --undefended, members follow every update of every peer. With `--attacks none` that shows what the defence costs in
accuracy and bytes. Its CPU time is measured within each run, since two equal runs differ by more than that.

--set changes thresholds, by their names in gossip/sim/tuning.py.

A bad donor spoils only who joins in mid-run. For that, let members die and others join, in a run of some minutes:

    python analysis/attacks.py --json --attacks none donor --churn 0.3 --step-s 0.5
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, fields, is_dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest.mock import patch

from bytes_to_accuracy import MODELS, STEP_S, Setting, experiment_of
from rows import record

from gossip.data.store import Dataset
from gossip.errors import GossipError
from gossip.mixing.mixer import Mixer
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.trust import Trust
from gossip.platforms.limits import available_cores
from gossip.sim.bad_members import ATTACKS, SPOILED_DATA, BadMembers
from gossip.sim.simulation import Plan, Simulation
from gossip.sim.tuning import SHIPPED, Tuning
from gossip.sim.workloads import Training
from gossip.spec.members_data import parcel
from gossip.training.trainer import Trainer
from gossip.training.warmup import warm_up
from gossip.ui.listener import SimulationListener
from gossip.util.overrides import parse_overrides, with_overrides

RATES = {"mnist-mlp": 0.1, "mnist-lenet": 0.05, "cifar": 0.03}
NOBODY, NEEDS_CHURN = "none", "donor"
DEFENCE = (
    (Mixer, "_follow"),
    (Trainer, "_find_common_gradient"),
    (Trust, "on_own_loss"),
    (ExchangePolicy, "accepts_low_rank"),
)  # all of its work


@dataclass(frozen=True, slots=True)
class Swarm:
    """What all runs have in common. steps: of each member. churn: share of the members that die in a minute."""

    nodes: int
    steps: int
    churn: float
    step_s: float
    new_keys: int = 0  # under which each bad member comes back
    tuning: Tuning = SHIPPED
    own: float | None = None  # the part of its own data that each member shares; None: all have one data set
    model: str = "mnist-mlp"  # of MODELS


class Stopwatch:
    """Adds up the time that some functions take, by the wall clock: to ask for CPU time takes as long as they do."""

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


def with_own_data(swarm: Swarm, attack: str, bad: int) -> Callable[..., Trainer]:
    """What makes the simulator's trainers, as if each member had brought its shard, and had got the others' parcels."""
    usual = Training._trainer

    def trainer(workload: Training, shard: int, order_seed: int, dataset: Dataset) -> Trainer:
        made = usual(workload, shard, order_seed, replace(dataset, is_own=True))
        for other in set(range(swarm.nodes)) - {shard}:
            rows = workload._experiment.indices_of(other, workload.dataset.train_labels)
            images, labels = workload.dataset.train_images[rows], workload.dataset.train_labels[rows]
            theirs = replace(workload.dataset, train_images=images, train_labels=labels)
            if other >= swarm.nodes - bad and attack in SPOILED_DATA:
                theirs = SPOILED_DATA[attack](theirs)
            made.take_shared(parcel(theirs, swarm.own or 0.0)[0])
        return made

    return trainer


def changed(config: Any, shipped: Any, prefix: str = "") -> Iterator[str]:
    """The thresholds that differ from the shipped ones, as NAME=VALUE."""
    for field in fields(config):
        value, usual = getattr(config, field.name), getattr(shipped, field.name)
        if is_dataclass(value):
            yield from changed(value, usual, f"{prefix}{field.name}.")
        elif value != usual:
            yield f"{prefix}{field.name}={value}"


def play(attack: str, bad: int, split: str, seed: int, swarm: Swarm, benchmark: str = "attacks") -> dict[str, float]:
    """The figures of `simulate`, which are also recorded as a row of `benchmark`."""
    figures = simulate(attack, bad, split, seed, swarm)
    settings = {field.name: getattr(swarm, field.name) for field in fields(swarm)}
    settings["tuning"] = list(changed(swarm.tuning, SHIPPED))
    record(benchmark, "simulated", {"attack": attack, "bad": bad, "split": split, "seed": seed, **settings, **figures})
    return figures


def simulate(attack: str, bad: int, split: str, seed: int, swarm: Swarm) -> dict[str, float]:
    """Simulate one run. Returns the honest members' accuracy, 0 where none of them has a model left.

    Beside it: what a node has sent, the CPU time of the simulation, how much more that is for the defence, the
    share of exchanges in which the defence has undone one side only, and the share of marked samples in the wrong
    class.
    """
    setting = Setting(method="gossip", split=split, nodes=swarm.nodes, steps=swarm.steps, model=swarm.model)
    experiment = experiment_of(setting, seed, RATES[swarm.model])
    plan = Plan(
        nodes=swarm.nodes,
        seed=seed,
        conditions=replace(setting.conditions(), churn_per_min=swarm.churn),
        step_s=swarm.step_s,
        together=True,
        bad=BadMembers(bad, attack, swarm.new_keys) if bad else None,
        tuning=swarm.tuning,
    )
    with tempfile.TemporaryDirectory() as folder, ExitStack() as changes:
        if swarm.own is not None:
            changes.enter_context(patch.object(Training, "_trainer", with_own_data(swarm, attack, bad)))
        defence = Stopwatch()
        for owner, name in DEFENCE:
            changes.enter_context(patch.object(owner, name, defence.around(getattr(owner, name))))
        began, began_cpu = time.perf_counter(), time.process_time()
        try:
            simulation = Simulation(experiment, plan, run_dir=Path(folder), console=SimulationListener("", None))
            result = simulation.run()
        except GossipError as error:
            print(f"{attack}, {bad} of {swarm.nodes}, {split}: {error}", file=sys.stderr)
            return {"accuracy_mean": 0.0}
    took_s, cpu_s = time.perf_counter() - began, time.process_time() - began_cpu
    found = {
        "accuracy_mean": result["accuracy_mean"] or 0.0,
        "mb": statistics.fmean(node["bytes_sent"] for node in result["nodes"]) / 1e6,
        "cpu_s": cpu_s,
        "one_sided_share": simulation.workload.one_sided / max(1, simulation.workload.exchanges),
        "defence_cpu_share": defence.seconds / (took_s - defence.seconds),
    }
    return found | ({"backdoor_share": result["backdoor_share"]} if attack == "backdoor" else {})


def rows(
    attacks: Sequence[str], counts: Sequence[int], splits: Sequence[str], seeds: Sequence[int], swarm: Swarm
) -> Iterator[dict[str, object]]:
    """A row for each attack, split and number of bad members. Uses all cores."""
    asked = [
        (attack, bad, split) for split in splits for attack in attacks for bad in ([0] if attack == NOBODY else counts)
    ]
    warm_up()  # else each worker would compile
    with ProcessPoolExecutor(available_cores(), get_context("spawn"), warm_up) as pool:
        runs = [[pool.submit(play, *one, seed, swarm) for seed in seeds] for one in asked]
        for (attack, bad, split), futures in zip(asked, runs, strict=True):
            found = [future.result() for future in futures]
            means = {
                name: statistics.fmean(each[name] for each in found if name in each) for name in max(found, key=len)
            }
            yield {"attack": attack, "bad": bad, "split": split, **means}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--attacks", nargs="+", choices=[NOBODY, *ATTACKS])
    parser.add_argument("--splits", nargs="+", default=["iid", "dirichlet(0.3)"])
    parser.add_argument("--bad", type=int, nargs="+", default=[1, 3], help="how many of the members")
    parser.add_argument("--nodes", type=int, default=10, help="members, with the bad ones")
    parser.add_argument("--steps", type=int, default=400, help="of each member")
    parser.add_argument("--churn", type=float, default=0.0, help="share of the members that die in a minute")
    parser.add_argument("--step-s", type=float, default=STEP_S, help="what a step takes")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--new-keys", type=int, default=0, help="how often each bad member comes back under a new one")
    parser.add_argument("--own", type=float, metavar="SHARE", help="members have their own data, and share this part")
    parser.add_argument("--undefended", action="store_true", help="nobody judges the updates of peers")
    parser.add_argument("--model", choices=MODELS, default="mnist-mlp")
    parser.add_argument("--set", nargs="+", default=[], metavar="NAME=VALUE", help="other thresholds")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    attacks = options.attacks or [name for name in (NOBODY, *ATTACKS) if options.churn or name != NEEDS_CHURN]
    if NEEDS_CHURN in attacks and not options.churn:
        parser.error(f"{NEEDS_CHURN} spoils only who joins in mid-run: add --churn 0.3 --step-s 0.5")
    found = []
    common = options.nodes, options.steps, options.churn, options.step_s
    try:
        overrides = {"policy.trust.enabled": not options.undefended} | parse_overrides(options.set)
        swarm = Swarm(*common, options.new_keys, with_overrides(SHIPPED, overrides), options.own, options.model)
    except GossipError as error:
        parser.error(str(error))
    for row in rows(attacks, options.bad, options.splits, options.seeds, swarm):
        found.append(row)
        line = f"{row['split']:15} {row['attack']:9} {row['bad']} of {swarm.nodes}: {row['accuracy_mean']:.2%}"
        if "mb" in row:
            line += f", {row['mb']:.2f} MB a node, {row['cpu_s']:.1f} s of CPU"
            line += f" ({row['defence_cpu_share']:.1%} more for the defence)"
            line += f", {row['one_sided_share']:.2%} of exchanges undone on one side"
        if "backdoor_share" in row:
            line += f", {row['backdoor_share']:.1%} of marked samples in the wrong class"
        print(line, file=sys.stderr, flush=True)
    if options.json:
        print(json.dumps({"rows": found}, indent=2))


if __name__ == "__main__":
    main()
