"""Compares a live run of four honest processes and one attacker, on loopback, with its simulation.

The five processes (members) train an MLP on MNIST together. Training is paused until all five have joined. The
simulation has the same experiment, steps of 2 ms and a network latency of 1 ms. The result is the mean accuracy of the
honest members' own models.

    python analysis/bench/bad_member.py [--json] [--attacks none random flip labels] [--samples 320000]
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

import _paths  # noqa: F401

import gossip
from gossip.sim.bad_members import ATTACKS
from harness.cli import ArgumentParser, Option, report, run_script
from harness.live.lab import LIVE_FOLDER, LOCALHOST, MNIST_SPEC, TIMEOUT_S, Lab, Loopback

# Attacks that this script cannot run. "flood" and "projections" exist only in the simulator, and "donor" affects only
# members that join in mid-run.
UNSUPPORTED_ATTACKS = ("flood", "projections", "donor")
HONEST_NODES = 4
SIMULATION_OPTIONS = {"step_s": 0.002, "preset": gossip.Conditions(delay_s=0.001, jitter_s=0.0005), "together": True}


def measure(attack: str, samples: int) -> dict[str, Any]:
    """Return the honest members' accuracy under an attack, both live and simulated."""
    attacker_host = (
        LOCALHOST if attack == "none" else Loopback((sys.executable, str(LIVE_FOLDER / "bad_node.py"), attack))
    )
    with Lab() as lab:
        *honest_nodes, _ = lab.swarm(
            MNIST_SPEC | {"train.samples": samples}, [LOCALHOST] * HONEST_NODES + [attacker_host], together=True
        )
        for node in honest_nodes:
            if node.wait(TIMEOUT_S):
                raise SystemExit(f"{attack}: an honest node has failed\n{node.diagnostics()}")
        live_accuracy = statistics.fmean(node.all("finished")[-1]["accuracy"] for node in honest_nodes)
        spec = lab.folder / "spec.toml"
        bad = "" if attack == "none" else f"1:{attack}"
        run = gossip.simulate(
            spec, nodes=HONEST_NODES + 1, bad=bad, folder=lab.folder / "simulated", **SIMULATION_OPTIONS
        )
    return {"attack": attack, "live": live_accuracy, "simulated": run.result["accuracy_mean"] or 0.0}


def main() -> None:
    live_attacks = ["none", *(name for name in ATTACKS if name not in UNSUPPORTED_ATTACKS)]
    attacks = Option(["none", "random", "flip", "labels"], choices=live_attacks)
    args = ArgumentParser(
        __doc__, attacks=attacks, samples=Option(320_000, "training samples of all members"), json=False
    ).parse_args()
    report((measure(attack, args.samples) for attack in args.attacks), args.json)


if __name__ == "__main__":
    run_script(main)
