"""How far do forecasts of a final accuracy miss? Measured on finished runs, whose evaluations are in their events.

    python analysis/bench/forecast.py FOLDER [--json] [--make]

FOLDER holds runs with several nodes each. --make first trains some small ones there, with different data, rates and
models. For each point of progress, the script prints the factors of gossip/runs/forecast.py as these runs give them:
the final error rate divided by the error rate at that point (smallest, median and largest). It also prints how many
runs ended in the range that the shipped factors predict.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
from pathlib import Path

import gossip
from gossip.runs import RunFolder
from gossip.runs.forecast import FACTORS, factors_at

NEAR = 0.05  # of the run: evaluations this close to a progress count for it


def make(folder: Path) -> None:
    """Twelve runs of half a minute."""
    partitions = ("iid", "dirichlet(0.3)", "classes(4)")
    for partition, rate, preset in itertools.product(partitions, (0.02, 0.05), ("mlp", "lenet")):
        name = f"{partition.partition('(')[0]}-{rate}-{preset}"
        if not (folder / name).exists():
            changes = {
                "data.recipe": "mnist", "data.partition": partition, "model.preset": preset, "data.shards": 3,
                "train.learning_rate": rate, "train.samples": 1_000_000 if preset == "mlp" else 300_000, "name": name,
            }  # fmt: skip
            table: dict = {}
            for key, value in changes.items():
                section, _, word = key.rpartition(".")
                (table.setdefault(section, {}) if section else table)[word] = value
            gossip.train(table, nodes=3, folder=folder / name)


def factors(run: Path, progress: float) -> list[float]:
    """Final share of wrong answers over the one at this progress, means over the nodes; [] where nobody evaluated."""
    nodes = RunFolder(run).history().nodes.values()
    ended = [node for node in nodes if node.result and node.figures.get("accuracy", 0.0) < 1]
    then = [
        1 - event["accuracy"]
        for node in ended
        for event in node.points
        if abs(event["swarm_samples"] / node.figures["swarm_samples"] - progress) < NEAR
    ]
    if not then or not sum(then):
        return []
    return [statistics.mean(1 - node.figures["accuracy"] for node in ended) / statistics.mean(then)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--make", action="store_true")
    given = parser.parse_args()
    if given.make:
        make(given.folder)
    runs = sorted(path.parent for path in given.folder.glob("*/events.jsonl"))
    rows = []
    for is_alike in (True, False):
        own = [run for run in runs if (RunFolder(run).experiment().data.partition == "iid") == is_alike]
        for progress, *_ in FACTORS[is_alike][:-1]:
            near = sorted(factor for run in own for factor in factors(run, progress))
            if near:
                low, _, high = factors_at(progress, is_alike)
                rows.append(
                    {
                        "is_alike": is_alike,
                        "progress": progress,
                        "factors": [round(each, 2) for each in (near[0], statistics.median(near), near[-1])],
                        "in_range": round(sum(low <= factor <= high for factor in near) / len(near), 2),
                        "runs": len(near),
                    }
                )
    if given.json:
        print(json.dumps({"runs": len(runs), "rows": rows}))
    else:
        print(f"{len(runs)} runs", *rows, sep="\n")


if __name__ == "__main__":
    main()
