"""Should a node prefer partners of its own region? Accuracy, and bytes between regions, of three rules.

Sixteen nodes in 2 or 4 regions train a small network on MNIST in the simulator (`gossip simulate --regions`). A message
takes 40 ms more between two regions than within one, and a step 20 ms. Every 8 steps a node offers two fifths of its
model to a partner, by one of these rules:

    any     each partner is as likely as another: what nodes do
    near    partners of other regions are chosen a quarter as often as by "any" (--how-often)
    half    as "any", but an exchange holds half as much

"near" is told every node's region. A node that has to find out by itself who is near cannot do better.

    iid       every node holds samples of all classes
    non-iid   each region holds different classes, and all its nodes the same samples; also called "unlike regions"

The rules take turns, seed by seed. Accuracy is the mean over the nodes' own models on all held-out samples.

    python analysis/regions.py [--regions 2 4] [--splits iid non-iid] [--rules any near half]
        [--how-often 0.25] [--seeds 1 2 3] [--nodes 16] [--steps 300] [--data-dir FOLDER]
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import msgspec
from lab import main_of

import gossip
from gossip.protocol import node, progress
from gossip.protocol.exchanging.exchange import Exchanges
from gossip.protocol.exchanging.pacing import Pacing
from gossip.protocol.exchanging.rate_scale import RateScale
from gossip.protocol.settings import NodeSettings
from gossip.sim.swarm import SimSwarm

STEP_S, BATCH, RATE, STD = 0.02, 32, 0.05, (0.30811,)
EVERY_STEPS, BLOCKS = 8, 0.4
EVALUATIONS = (
    4  # evaluations per run. Nodes tell each other of each: with 40 in 8 s that would be most of what they send
)
SPLITS, RULES = ("iid", "unlike regions"), ("any", "near", "half")


@dataclass(frozen=True, slots=True)
class Played:
    """One run."""

    accuracy: float
    accuracy_min: float
    mb_between: float  # regions
    mb_sent: float


class NearPacing(Pacing):
    """Chooses partners of other regions less often."""

    regions: Mapping[bytes, int]  # of all nodes, by key; set by `rule`, as is the next one
    how_often: float

    def __init__(self, exchanges: Exchanges, settings: NodeSettings, scale: RateScale) -> None:
        super().__init__(exchanges, settings, scale)
        self._own = self.regions[settings.key]
        near = sum(region == self._own for region in self.regions.values()) - 1
        self._far_weight = far_weight(self.how_often, near, len(self.regions) - 1 - near)

    def weight_of(self, peer: bytes) -> float:
        return super().weight_of(peer) * (1.0 if self.regions[peer] == self._own else self._far_weight)


def far_weight(how_often: float, near: int, far: int) -> float:
    """The weight of a partner in another region, so that such are chosen `how_often` as often as with equal weights.

    near, far: how many partners there are in our own region and in others.
    """
    return how_often * near / (near + (1 - how_often) * far) if near else 1.0


@contextmanager
def rule(name: str, regions: Mapping[bytes, int], how_often: float) -> Iterator[None]:
    """Nodes that are made within this context choose their partners by the rule of that name."""
    shipped = node.Pacing
    if name == "near":
        NearPacing.regions, NearPacing.how_often = regions, how_often
        node.Pacing = NearPacing  # type: ignore[misc]
    try:
        yield
    finally:
        node.Pacing = shipped  # type: ignore[misc]


def experiment_of(name: str, split: str, regions: int, nodes: int, steps: int, seed: int) -> gossip.Experiment:
    by_region = f"classes({math.ceil(10 / regions)})", regions  # node n holds shard n modulo `shards`
    partition, shards = ("iid", nodes) if split == "iid" else by_region
    experiment = gossip.experiment(
        {
            "name": "regions",
            "seed": seed,
            "data": {"recipe": "mnist", "sample": 16_000, "partition": partition, "shards": shards},
            "model": {"layers": ["dense 32", "relu", "dense classes"]},
            "train": {"samples": nodes * steps * BATCH, "batch": BATCH, "learning_rate": RATE},
            "exchange": {"every_steps": EVERY_STEPS, "blocks": BLOCKS / 2 if name == "half" else BLOCKS},
        }
    )
    return msgspec.structs.replace(experiment, recipe=msgspec.structs.replace(experiment.recipe, std=STD))


def play(name: str, split: str, regions: int, seed: int, options: argparse.Namespace) -> Played:
    """Train once with the rule of that name."""
    places = {SimSwarm(seed).key_of(f"n{number}"): number % regions for number in range(options.nodes)}
    with tempfile.TemporaryDirectory() as folder, rule(name, places, options.how_often):
        result = gossip.simulate(
            experiment_of(name, split, regions, options.nodes, options.steps, seed),
            nodes=options.nodes,
            preset=gossip.Conditions(speed_spread=2.0, regions=regions),
            seed=seed,
            step_s=STEP_S,
            together=True,
            folder=folder,
            data_dir=options.data_dir,
        ).result
    between, sent = sum(result["bytes_between_regions"].values()), sum(node["bytes_sent"] for node in result["nodes"])
    return Played(result["accuracy_mean"], result["accuracy_min"], between / 1e6, sent / 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--regions", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--splits", nargs="+", choices=(*SPLITS, "non-iid"), default=SPLITS)
    parser.add_argument("--rules", nargs="+", choices=RULES, default=RULES, help="the first is what others are held to")
    parser.add_argument("--how-often", type=float, default=0.25, help='"near" chooses other regions so often')
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--steps", type=int, default=300, help="of each node")
    parser.add_argument("--data-dir", default="", help="a folder that holds the data files")
    options = parser.parse_args()
    progress.EVALUATIONS = EVALUATIONS
    print("| regions | data | partners | accuracy | worst node | MB between regions | saved | MB in all |")
    print("|---|---|---|---|---|---|---|---|", flush=True)
    for regions, split in itertools.product(options.regions, options.splits):
        runs: dict[str, list[Played]] = {name: [] for name in options.rules}
        for seed, name in itertools.product(options.seeds, options.rules):
            runs[name].append(play(name, split, regions, seed, options))
            print(f"{regions} regions, {split}, seed {seed}, {name}: {runs[name][-1]}", file=sys.stderr, flush=True)
        first = _mean(runs[options.rules[0]], "mb_between")
        for name, played in runs.items():
            between = _mean(played, "mb_between")
            print(
                f"| {regions} | {split} | {name} | {_mean(played, 'accuracy'):.2%} "
                f"| {min(run.accuracy_min for run in played):.2%} | {between:.2f} | {1 - between / first:.0%} "
                f"| {_mean(played, 'mb_sent'):.2f} |",
                flush=True,
            )


def _mean(runs: Sequence[Played], figure: str) -> float:
    return statistics.fmean(getattr(run, figure) for run in runs)


if __name__ == "__main__":
    main_of(main)
