"""Plays an experiment with other training methods in the simulator: accuracy, and bytes sent.

Accuracy is that of each node's own model on all held-out samples. Bytes are all that goes over the wire, per node on
average.

    python analysis/compare_methods.py deploy/experiments/mnist-mlp.toml --nodes 4 --steps 200 \\
        --methods none allreduce local-sgd-H8 fp32-pairs-H8 int8-pairs-H8 choco-sign-H1 noloco-H8
"""

from __future__ import annotations

import argparse
import statistics
import sys
from dataclasses import asdict, replace
from pathlib import Path

from baselines.methods import METHODS, PERIODIC, method_of
from baselines.runner import run
from baselines.task import task_of

import gossip
from gossip.errors import GossipError
from gossip.observe import strict_json
from gossip.sim.conditions import PRESETS
from gossip.spec.units import seconds_of


def compare(options: argparse.Namespace) -> None:
    """Play one method after the other, a row each. Raises GossipError."""
    for name in options.methods:
        method_of(name)  # refuses an unknown name before any method runs
    task = task_of(gossip.experiment(options.spec))
    if options.step:
        task = replace(task, step_s=seconds_of(options.step))
    results = []
    print(f"{'method':18} {'accuracy: least':>15} {'mean':>7} {'MB sent':>9} {'virtual s':>10}")
    for name in options.methods:
        result = run(
            name,
            task,
            nodes=options.nodes,
            steps=options.steps,
            seed=options.seed,
            conditions=PRESETS[options.preset],
        )
        results.append(result)
        least, mean = min(result.accuracy), statistics.fmean(result.accuracy)
        sent = statistics.fmean(result.bytes_sent) / 1e6
        print(f"{name:18} {least:15.1%} {mean:7.1%} {sent:9.2f} {result.seconds:10.2f}", flush=True)
    if options.json:
        print(strict_json({"rows": [asdict(result) for result in results]}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", type=Path, help="an experiment file")
    parser.add_argument("--methods", nargs="+", required=True, help=", ".join((*METHODS, *PERIODIC)))
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--steps", type=int, default=400, help="of each node")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--preset", choices=PRESETS, default="lan", help="links, distances and speeds")
    parser.add_argument("--step", metavar="TIME", help='what a step takes the median node, such as "10ms"; [modelled]')
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    try:
        compare(parser.parse_args())
    except GossipError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
