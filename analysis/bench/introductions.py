"""Does a swarm behind home routers do as well as one in which all can be dialed? In virtual time.

    python analysis/bench/introductions.py [seven] [large] [--seeds 1 2 3] [--nodes 200] [--data mnist] [--longer 4]

seven   One reachable node and six homes, with three classes each. The largest share of all bytes that one node sends or
        receives, and the accuracy, also where the reachable node is killed after 20 s.
large   One reachable node; of the others every fifth has a router with random ports. The accuracy, and how often a node
        took a member for dead, although none dies.

Both train an MLP, with the connections of the preset `home`, equally fast and without churn. The accuracy is that of
the mean model.
"""

from __future__ import annotations

import argparse
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

import gossip
from gossip.observe import read_events
from gossip.sim.conditions import PRESETS
from gossip.sim.routers import Router
from gossip.sim.simulation import Plan, Simulation
from gossip.ui.listener import SimulationListener

CONDITIONS = replace(PRESETS["home"], unreachable=0.0, churn_per_min=0.0, speed_spread=1.0)
KILLED_AT_S = 20.0
PRIVATE = "192.168.1.10:7700"  # the address of every node at home


@dataclass(frozen=True, slots=True)
class Case:
    nodes: int
    step_s: float
    samples: int
    partition: str
    random_every: int = 0  # every nth router chooses random ports; 0 for none
    recipe: str = "glyphs"


SEVEN = Case(7, 0.05, 300_000, "classes(3)")
LARGE = Case(200, 0.5, 800_000, "iid", random_every=5)


@dataclass(frozen=True, slots=True)
class Outcome:
    accuracy: float
    largest_share: float
    false_deaths: int
    virtual_s: float


def play(case: Case, seed: int, *, has_routers: bool, kills: bool = False) -> Outcome:
    data = {"recipe": case.recipe, "partition": case.partition, "shards": case.nodes}
    experiment = gossip.experiment({"data": data, "model": {"preset": "mlp"}, "train": {"samples": case.samples}})
    plan = Plan(nodes=case.nodes, seed=seed, conditions=CONDITIONS, step_s=case.step_s, evaluates_nodes=False)
    with tempfile.TemporaryDirectory() as folder:
        simulation = Simulation(experiment, plan, run_dir=Path(folder) / "run", console=SimulationListener("", None))
        swarm = simulation.swarm
        swarm.is_checked = False
        for number in range(1, case.nodes) if has_routers else ():
            is_random = case.random_every and number % case.random_every == 0
            simulation.put_behind(f"n{number}", Router.RANDOM_PORTS if is_random else Router.KEEPS_PORTS)
            swarm.addresses[f"n{number}"] = PRIVATE
        if kills:
            swarm.world.after(KILLED_AT_S, simulation.kill, "n0")
        result = simulation.run()
        events = list(read_events(simulation.run_folder.events, names=("member_dead", "finished")))
    ended_at = {swarm.key_of(e["node"]).hex()[:8]: e["t"] for e in events if e["event"] == "finished"}
    deaths = sum(e["event"] == "member_dead" and e["t"] < ended_at.get(e["peer"], 0.0) for e in events)
    ledgers = [node.ledger for node in swarm.nodes.values()]
    largest = max(ledger.total_bytes("sent") + ledger.total_bytes("received") for ledger in ledgers)
    share = largest / sum(ledger.total_bytes("sent") for ledger in ledgers)
    return Outcome(result["accuracy_of_mean_model"], share, deaths, result["virtual_s"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="seven or large; both unless given")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--data", default=SEVEN.recipe, help="the data set")
    parser.add_argument("--longer", type=int, default=1, help="train on so many times the samples")
    parser.add_argument("--nodes", type=int, default=LARGE.nodes, help="of the large swarm")
    given = parser.parse_args()
    large = replace(LARGE, nodes=given.nodes, samples=LARGE.samples * given.nodes // LARGE.nodes)
    runs = {"seven": [(SEVEN, False), (SEVEN, True)], "large": [(large, False)]}
    if unknown := set(given.cases) - runs.keys():
        parser.error(f"{min(unknown)}: expected seven or large")
    print("nodes  reachable  killed  seed  accuracy  largest share  false deaths  seconds")
    for usual, kills in (run for name in given.cases or runs for run in runs[name]):
        case = replace(usual, recipe=given.data, samples=usual.samples * given.longer)
        for seed in given.seeds:
            for has_routers in (True, False):
                found = play(case, seed, has_routers=has_routers, kills=kills)
                print(
                    f"{case.nodes:5}{'one' if has_routers else 'all':>11}{'yes' if kills else 'no':>8}{seed:6}"
                    f"{found.accuracy:10.1%}{found.largest_share:15.1%}{found.false_deaths:14}{found.virtual_s:9.0f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
