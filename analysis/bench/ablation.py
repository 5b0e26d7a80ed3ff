"""Measures each heuristic of the defence against bad peers, by switching it off and comparing with the defaults.

Each simulation of attacks.py runs twice with the same seed: once with the heuristic, and once without. Every heuristic
is tried with IID data, with non-IID data, and in the scenarios that it is meant for. The output is the change in the
honest members' mean accuracy (in points) and in their traffic when the heuristic is off. Lower accuracy or more traffic
means that the heuristic helps. "=" means that every seed gave an identical run, so the heuristic never acted.

    python analysis/bench/ablation.py [--heuristics loss-jump persistence] [--scenarios iid labels] [--seeds 1 2]
        [--steps 400] [--model mnist-mlp] [--keep runs.jsonl] [--json]

With --set NAME=VALUE, the script changes a threshold instead of switching a heuristic off. The names are defined in
gossip/sim/tuning.py. With --keep, finished runs are added to that file and are not run again; delete it after changing
the code. `analysis/run.py rule-ablation` does the same for the update rule.
"""

import json
import statistics
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import as_completed
from pathlib import Path
from typing import Any

from gossip.errors import GossipError
from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, process_pool, run_script
from harness.tasks.bytes_to_accuracy import MODELS
from harness.tasks.defence_ablation import (
    ATTACKED,
    HEALTHY,
    HEURISTICS,
    SCENARIOS,
    Heuristic,
    Run,
    simulate_run,
)


def run_all(runs: Sequence[Run], cache_file: Path | None) -> dict[Run, dict[str, float]]:
    """Simulate the runs on all cores, and return their metrics. Runs in `cache_file` are not repeated."""
    lines = cache_file.read_text().splitlines() if cache_file and cache_file.exists() else []
    results = {Run(*run): metrics for run, metrics in map(json.loads, lines)}
    with process_pool() as workers:
        futures = {workers.submit(simulate_run, run): run for run in dict.fromkeys(runs) if run not in results}
        for done, future in enumerate(as_completed(futures), 1):
            run = futures[future]
            results[run] = future.result()
            print(f"{done} of {len(futures)}: {run.scenario}, seed {run.seed}, {run.overrides}", file=sys.stderr)
            if cache_file:
                with cache_file.open("a") as file:
                    print(json.dumps([run, results[run]]), file=file)
    return results


def summarise_pairs(pairs: Sequence[tuple[dict[str, float], dict[str, float]]]) -> dict[str, Any]:
    """Summarise the effect of an override, from one pair of (default, overridden) metrics per seed.

    "shipped_accuracy" is the accuracy with the defaults, and "points" is the override's change to it in percentage
    points. "is_same" is true if the override changed neither accuracy nor traffic.
    """
    points = [100 * (overridden["accuracy_mean"] - default["accuracy_mean"]) for default, overridden in pairs]
    ratios = [overridden.get("mb", 0.0) / default["mb"] for default, overridden in pairs]
    return {
        "shipped_accuracy": statistics.fmean(default["accuracy_mean"] for default, _ in pairs),
        "points": statistics.fmean(points),
        "points_by_seed": points,
        "bytes_ratio": statistics.fmean(ratios),
        "is_same": not any(points) and set(ratios) == {1.0},
    }


def format_comparison(row: Mapping[str, Any]) -> str:
    seeds = " ".join(f"{points:+.2f}" for points in row["points_by_seed"])
    change = "=" if row["is_same"] else f"{row['points']:+6.2f} points, {row['bytes_ratio'] - 1:+4.0%} bytes ({seeds})"
    return f"{row['heuristic']:18} {row['scenario']:11} {row['shipped_accuracy']:.2%}  {change}"


def main() -> None:
    switches = "\n".join(f"  {name:18} {dict(heuristic.off)}" for name, heuristic in HEURISTICS.items())
    parser = ArgumentParser(
        f"{__doc__}\nheuristics, and what switches each off:\n{switches}\n\nscenarios: {', '.join(SCENARIOS)}",
        heuristics=Option(list(HEURISTICS), choices=HEURISTICS, metavar="NAME"),
        set=Option(None, "such as policy.trust.length_ratio_max=2", nargs="+", metavar="NAME=VALUE"),
        scenarios=Option(
            None,
            "[default: the scenarios that each heuristic is meant for]",
            nargs="+",
            choices=SCENARIOS,
            metavar="NAME",
        ),
        seeds=[1, 2],
        steps=Option(400, "steps per member"),
        model=Option("mnist-mlp", choices=MODELS),
        keep=Option(None, "cache finished runs in this file", type=Path, metavar="FILE"),
        json=False,
    )
    options = parser.parse_args()
    selected = {name: HEURISTICS[name] for name in options.heuristics}
    if options.set:
        try:
            selected = {"--set": Heuristic(parse_overrides(options.set), ATTACKED)}
            with_overrides(DEFAULT_TUNING, selected["--set"].off)
        except GossipError as error:
            parser.error(str(error))

    def pair(name: str, scenario: str, seed: int) -> list[Run]:
        return [
            Run(json.dumps(overrides), scenario, seed, options.steps, options.model)
            for overrides in ({}, selected[name].off)
        ]

    cells = [
        (name, scenario_name)
        for name in selected
        for scenario_name in options.scenarios or (*HEALTHY, *selected[name].scenarios)
    ]
    results = run_all([run for seed in options.seeds for cell in cells for run in pair(*cell, seed)], options.keep)
    rows = []
    for name, scenario in cells:
        pairs = [[results[run] for run in pair(name, scenario, seed)] for seed in options.seeds]
        rows.append({"heuristic": name, "scenario": scenario, **summarise_pairs(pairs)})
    print(json.dumps({"rows": rows}, indent=2) if options.json else "\n".join(map(format_comparison, rows)))


if __name__ == "__main__":
    run_script(main)
