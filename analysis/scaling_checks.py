"""Does `train.scaling = "members"` ever do harm? The same simulated runs with and without it, under hard conditions.

    python analysis/scaling_checks.py SPEC [--samples 240000] [--seeds 1 2] [--cases fast-steps non-iid ...] [--json]

Both runs of a pair have the experiment's learning rate, which should be that of one node, and the same samples. Unless
a case says otherwise, eight nodes with steps of 20 ms join within a second, on the preset lan.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from lab import main_of, table

import gossip
from gossip.observe import strict_json
from gossip.sim.bad_members import BadMembers
from gossip.sim.conditions import PRESETS
from gossip.sim.simulation import Plan, Simulation
from gossip.ui.listener import SimulationListener


@dataclass(frozen=True, slots=True)
class Case:
    """bad: the attack of three of the nodes, if any."""

    nodes: int = 8
    step_s: float = 0.02
    partition: str = "iid"
    churn_per_min: float = 0.0
    speed_spread: float = PRESETS["lan"].speed_spread
    bad: str = ""


CASES = {
    "fast-steps": Case(step_s=0.001),
    "non-iid": Case(partition="dirichlet(0.3)"),
    "churn": Case(churn_per_min=1.0),
    "speeds": Case(speed_spread=10.0),
    "labels": Case(nodes=16, bad="labels"),
    "pull": Case(nodes=16, bad="pull"),
    "dissensus": Case(nodes=16, bad="dissensus"),
}


def play(spec: Path, case: Case, scaling: str, samples: int, seed: int) -> tuple[float, float, float]:
    """(accuracy of the honest nodes' mean model, seconds, MB that a node sends)."""
    changes = {"seed": seed, "data.partition": case.partition, "data.shards": case.nodes}
    experiment = gossip.experiment(spec, changes | {"train.samples": samples, "train.scaling": scaling})
    plan = Plan(
        nodes=case.nodes,
        seed=seed,
        conditions=replace(PRESETS["lan"], churn_per_min=case.churn_per_min, speed_spread=case.speed_spread),
        step_s=case.step_s,
        together=case.step_s < 0.01,  # such a run is over before all have joined
        bad=BadMembers(3, case.bad) if case.bad else None,
        evaluates_nodes=False,
    )
    with TemporaryDirectory() as folder:
        result = Simulation(experiment, plan, run_dir=Path(folder), console=SimulationListener("", None)).run()
    sent = sum(node.get("bytes_sent", 0) for node in result["nodes"]) / case.nodes / 1e6
    print(f"{case}, scaling {scaling}, seed {seed}: {result['accuracy_of_mean_model']:.2%}", file=sys.stderr)
    return result["accuracy_of_mean_model"], result["seconds"], sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", type=Path, help="an experiment file")
    parser.add_argument("--samples", type=int, default=240_000, help="of the whole swarm")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    rows = []
    for name in options.cases:
        for scaling in ("none", "members"):
            runs = [play(options.spec, CASES[name], scaling, options.samples, seed) for seed in options.seeds]
            means = map(statistics.fmean, zip(*runs, strict=True))
            rows.append(
                {"case": name, "scaling": scaling, **dict(zip(("accuracy", "seconds", "mb"), means, strict=True))}
            )
    shown = [(r["case"], r["scaling"], f"{r['accuracy']:.2%}", f"{r['seconds']:.1f}", f"{r['mb']:.1f}") for r in rows]
    print(table(("case", "scaling", "accuracy", "seconds", "MB per node"), shown))
    if options.json:
        print(strict_json({"rows": rows}))


if __name__ == "__main__":
    main_of(main)
