"""Checks whether scaling the learning rate with the number of nodes (`train.scaling = "members"`) ever does harm.

Each hard case is simulated with and without the scaling.

Both runs use the same number of samples and the experiment's learning rate, which should be tuned for a single node.
Unless a case says otherwise, eight nodes with steps of 20 ms join within a second, on a simulated LAN.
"""

from argparse import Namespace
from dataclasses import replace
from functools import partial

import gossip
from gossip.sim.bad_members import BadMembers
from gossip.sim.conditions import PRESETS
from harness.cli import Argument, ArgumentParser, Option, report, run_script, subset_option
from harness.grid import Row, grid
from harness.simulation import simulate

LAN = PRESETS["lan"]
DEFAULT_SIMULATION_OPTIONS = {
    "nodes": 8,
    "step_s": 0.02,
    "conditions": LAN,
    "together": False,
    "evaluates_nodes": False,
}
CASES = {  # each case's overrides of DEFAULT_SIMULATION_OPTIONS
    # Start the nodes together, or the run would end before all of them have joined.
    "fast-steps": {"step_s": 0.001, "together": True},
    "non-iid": {},
    "churn": {"conditions": replace(LAN, churn_per_min=1.0)},
    "speeds": {"conditions": replace(LAN, speed_spread=10.0)},
    # Three of 16 nodes attack. The attack names are the same as for `gossip simulate --bad`.
    **{attack: {"nodes": 16, "bad": BadMembers(3, attack)} for attack in ("labels", "pull", "dissensus")},
}


def measure(args: Namespace, case: str, scaling: str, seed: int) -> Row:
    """Return the accuracy of the honest nodes' mean model, the seconds, and the MB that a node sends."""
    options = DEFAULT_SIMULATION_OPTIONS | CASES[case]
    changes = {"data.partition": "dirichlet(0.3)" if case == "non-iid" else "iid", "data.shards": options["nodes"]}
    changes |= {"seed": seed, "train.samples": args.samples, "train.scaling": scaling}
    result = simulate(gossip.experiment(args.spec, changes), seed=seed, **options)
    mb = sum(node.get("bytes_sent", 0) for node in result["nodes"]) / options["nodes"] / 1e6
    return {"accuracy": result["accuracy_of_mean_model"], "seconds": result["seconds"], "mb": mb}


def main() -> None:
    args = ArgumentParser(
        __doc__,
        spec=Argument(text="an experiment file"),
        samples=Option(240_000, "training samples of the whole swarm"),
        seeds=[1, 2],
        cases=subset_option(CASES),
        json=False,
    ).parse_args()
    report(grid(partial(measure, args), args.seeds, case=args.cases, scaling=["none", "members"]), args.json)


if __name__ == "__main__":
    run_script(main)
