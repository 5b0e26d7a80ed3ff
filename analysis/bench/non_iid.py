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

import itertools
import json
import statistics
import sys

from gossip.rule import Rule
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, run_script, subset_option
from harness.tasks.non_iid.comparison import TRAINERS, measure
from harness.tasks.non_iid.setting import NORMS, SPLITS, Setting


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
