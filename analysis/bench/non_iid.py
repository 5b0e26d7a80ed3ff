"""What does it cost that members have different classes? A small convnet on CIFAR-10, with both trainers.

    python analysis/bench/non_iid.py [--trainers built-in torch] [--splits apart unusual dirichlet-8 dirichlet-16 iid]
        [--norms batch group none] [--steps 400 1600] [--seeds 11 12 13] [--data cifar10-jpg] [--no-federated] [--json]
        [--no-pooled] [--set NAME=VALUE ...]

    apart        three members; cat and dog, car and truck, deer and horse are on different ones
    unusual      five members, of which one has all cats and trucks, and nothing else
    dirichlet-N  N members, with class shares drawn from Dirichlet(0.1)
    iid          three members, as a control

Each row gives the mean accuracy over the seeds, in %. "all data" is one model that makes as many steps as a member, on
batches as large as those of all members together. "federated" is the better of FedAvg and SCAFFOLD, where a member
uploads as many bytes as with gossip. The built-in trainer is simulated, and PyTorch members are live.
`--trainers torch-simulated` runs the same PyTorch loops in the simulator, on `lan` with steps of 20 ms.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import json
import statistics
import sys
from pathlib import Path

import numpy as np
from non_iid_tasks import BATCH, NORMS, SPLITS, Row, federated, shards_of

from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.util.overrides import parse_overrides, with_overrides

sys.path.append(str(Path(__file__).parents[1]))
from rows import record

# Modules; the first one needs no PyTorch.
TRAINERS = {"built-in": "non_iid_built_in", "torch": "non_iid_torch", "torch-simulated": "non_iid_torch"}


def measure(row: Row, rule: Rule, with_pooled: bool, with_federated: bool) -> dict[str, float]:
    """Accuracies in %, and megabytes that a member has sent."""
    trainer, shards = importlib.import_module(TRAINERS[row.trainer]), shards_of(row)
    accuracy, sent = trainer.swarm(row, rule)
    found = {"gossip": 100 * accuracy, "MB": sent / 1e6}
    if with_pooled:
        together = trainer.Learner(row, 0, np.concatenate(shards), BATCH * len(shards))
        for _ in range(row.steps):
            together.step()
        found = {"all data": 100 * together.accuracy()} | found
    if with_federated:
        found["federated"] = 100 * max(
            federated([trainer.Learner(row, *each) for each in enumerate(shards)], row.steps, sent, has_variates)
            for has_variates in (False, True)
        )
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trainers", nargs="+", choices=list(TRAINERS), default=["built-in", "torch"])
    parser.add_argument("--splits", nargs="+", choices=list(SPLITS), default=list(SPLITS))
    parser.add_argument("--norms", nargs="+", choices=NORMS, default=list(NORMS))
    parser.add_argument("--steps", nargs="+", type=int, default=[400, 1600], help="of each member")
    parser.add_argument("--seeds", nargs="+", type=int, default=[11, 12, 13])
    parser.add_argument("--data", choices=["cifar10-jpg", "mnist"], default="cifar10-jpg")
    parser.add_argument("--no-federated", action="store_true", help="leave out FedAvg and SCAFFOLD: half the time")
    parser.add_argument("--json", action="store_true", help="all runs as JSON, in the last line")
    parser.add_argument("--no-pooled", action="store_true", help="leave out the model that trains on all data")
    parser.add_argument("--set", nargs="+", action="extend", default=[], metavar="NAME=VALUE", help="fields of Rule")
    given, runs = parser.parse_args(), []
    try:
        rule = with_overrides(Rule(), changes := parse_overrides(given.set))
    except SpecError as error:
        parser.error(str(error))
    for trainer, split, norm, steps in itertools.product(given.trainers, given.splits, given.norms, given.steps):
        rows, found = [Row(trainer, given.data, split, norm, steps, seed) for seed in given.seeds], []
        for row in rows:
            found.append(measure(row, rule, not given.no_pooled, not given.no_federated))
            runs.append(row._asdict() | found[-1])
            record("non_iid", "live" if trainer == "torch" else "simulated", runs[-1] | {"set": changes})
            print(f"  seed {row.seed}: {found[-1]['gossip']:.1f} %", file=sys.stderr, flush=True)
        means = "  ".join(f"{key} {statistics.fmean(each[key] for each in found):5.1f}" for key in found[0])
        print(f"{trainer:8}  {split:12}  {norm:5}  {steps:5} steps  {means}", flush=True)
    if given.json:
        print(json.dumps(runs))


if __name__ == "__main__":
    main()
