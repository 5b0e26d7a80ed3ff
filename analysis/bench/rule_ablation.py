"""What does each part of the update rule buy? Switches them off one at a time, in simulated runs paired by seed.

    python analysis/bench/rule_ablation.py [--parts low-rank annealing] [--optimizers sgd adamw]
        [--splits apart dirichlet-8] [--delays 0 4] [--seeds 21] [--steps 400] [--data cifar10-jpg]

The task is that of non_iid.py, with batch normalisation and the built-in trainer. A delay is one way, in steps, beside
the wait for the partner's step. A cell is the change of the mean model's accuracy in points, and of the bytes if that
is a tenth or more. analysis/ablation.py does the same for the defence.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import msgspec
import numpy as np
from non_iid_built_in import STEP_S, experiment_of
from non_iid_tasks import SPLITS, Row, Vector, shards_of

from gossip.mixing.config import PolicyConfig
from gossip.platforms.limits import available_cores
from gossip.rule import Rule, State
from gossip.sim.conditions import PRESETS
from gossip.sim.simulation import Plan, Simulation
from gossip.sim.tuning import Tuning
from gossip.spec import Experiment
from gossip.ui.listener import SimulationListener

sys.path.append(str(Path(__file__).parents[1]))
from rows import record


class OldestFirst(Rule):
    def offer(self, state: State, drift: Vector) -> Vector:
        return np.zeros_like(drift)


NOTHING, ADAM_RATE = "nothing", 0.001
WITHOUT = {
    NOTHING: Rule(),
    "heterogeneity": Rule(persistence_iid=1, persistence_full=2),
    "low-rank": Rule(rank=0),
    "momentum": Rule(momentum_decay=0),
    "second-moments": Rule(second_moments=0),
    "adam-rate": Rule(adam_rate=1),
    "renormalisation": Rule(renormalisation=False),
    "annealing": Rule(annealing=0),
    "largest-drift": OldestFirst(),
    "spread": Rule(share_per_spread=10_000),
}
ONLY_FOR = {"momentum": "sgd", "second-moments": "adamw", "adam-rate": "adamw"}


class Run(NamedTuple):
    part: str
    optimizer: str
    split: str
    delay: float
    seed: int
    steps: int
    data: str


def measure(run: Run) -> tuple[float, float]:
    """The accuracy in %, and the megabytes that a member has sent."""
    row = Row("built-in", run.data, run.split, "batch", run.steps, run.seed)
    experiment, shards = experiment_of(row), shards_of(row)
    if run.optimizer == "adamw":
        train = msgspec.structs.replace(experiment.train, optimizer="adamw", learning_rate=ADAM_RATE)
        experiment = msgspec.structs.replace(experiment, train=train)
    plan = Plan(
        nodes=len(shards),
        seed=run.seed,
        conditions=replace(PRESETS["lan"], delay_s=PRESETS["lan"].delay_s + run.delay * STEP_S),
        step_s=STEP_S,
        together=True,
        tuning=Tuning(policy=PolicyConfig(rule=WITHOUT[run.part])),
        evaluates_nodes=False,
    )
    with (
        mock.patch.object(Experiment, "indices_of", lambda _, shard, labels: shards[shard]),
        tempfile.TemporaryDirectory() as folder,
    ):
        result = Simulation(experiment, plan, run_dir=Path(folder), console=SimulationListener("", None)).run()
    accuracy = 100 * result["accuracy_of_mean_model"]
    sent = sum(node["bytes_sent"] for node in result["nodes"]) / len(shards) / 1e6
    record("rule_ablation", "simulated", run._asdict() | {"accuracy": accuracy, "MB": sent})
    print(*run[:5], f"{accuracy:.1f} %, {sent:.2f} MB", file=sys.stderr, flush=True)
    return accuracy, sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=list(WITHOUT)[1:], default=list(WITHOUT)[1:])
    parser.add_argument("--optimizers", nargs="+", choices=["sgd", "adamw"], default=["sgd", "adamw"])
    parser.add_argument("--splits", nargs="+", choices=list(SPLITS), default=["apart", "dirichlet-8"])
    parser.add_argument("--delays", nargs="+", type=float, default=[0.0, 4.0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[21])
    parser.add_argument("--steps", type=int, default=400, help="of each member")
    parser.add_argument("--data", choices=["cifar10-jpg", "mnist"], default="cifar10-jpg")
    given = parser.parse_args()
    parts, columns = [NOTHING, *given.parts], list(itertools.product(given.optimizers, given.splits, given.delays))
    with ProcessPoolExecutor(available_cores(), get_context("spawn")) as pool:
        futures = {
            (part, column): [pool.submit(measure, Run(part, *column, s, given.steps, given.data)) for s in given.seeds]
            for part, column in itertools.product(parts, columns)
            if ONLY_FOR.get(part, column[0]) == column[0]
        }
        means = {key: np.mean([each.result() for each in runs], axis=0) for key, runs in futures.items()}

    def cell(part: str, column: tuple[str, str, float]) -> str:
        if (part, column) not in means:
            return ""
        (accuracy, sent), (usual, usually_sent) = means[part, column], means[NOTHING, column]
        if part == NOTHING:
            return f"{accuracy:.1f} %, {sent:.1f} MB"
        more = sent / usually_sent - 1
        return f"{accuracy - usual:+.1f}" + (f" ({100 * more:+.0f} %)" if abs(more) >= 0.1 else "")

    print("| switched off |", " | ".join("{}, {}, delay {:g}".format(*each) for each in columns), "|")
    print("|---" * (1 + len(columns)) + "|")
    for part in parts:
        print(f"| {part} |", " | ".join(cell(part, column) for column in columns), "|")


if __name__ == "__main__":
    main()
