"""Compares a live run that has a malicious member with its simulation. Four honest processes and one attacker run on
loopback.

They train an MLP on MNIST. The swarm is paused until all five have joined. The simulation has the same experiment,
steps of 2 ms and messages of 1 ms. The result is the mean accuracy of the honest members' own models.

    python analysis/bench/bad_member.py [--json] [--attacks none random flip labels] [--samples 320000]
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

import _paths  # noqa: F401

import gossip
from gossip.sim.bad_members import ATTACKS
from harness.cli import ArgumentParser, Option, main_of, report
from harness.live.lab import DIGITS, HERE, PATIENCE_S, SYSTEM_TESTS, Lab, Loopback

NOT_LIVE = ("flood", "projections", "donor")  # the first two are only simulated; the last needs newcomers
HONEST = 4
SIMULATED = {"step_s": 0.002, "preset": gossip.Conditions(delay_s=0.001, jitter_s=0.0005), "together": True}


def row_of(attack: str, samples: int) -> dict[str, Any]:
    """Return the honest members' accuracy under an attack, both live and simulated."""
    last = HERE if attack == "none" else Loopback((sys.executable, str(SYSTEM_TESTS / "bad_node.py"), attack))
    with Lab() as lab:
        *honest, _ = lab.swarm(DIGITS | {"train.samples": samples}, [HERE] * HONEST + [last], together=True)
        for node in honest:
            if node.wait(PATIENCE_S):
                raise SystemExit(f"{attack}: an honest node has failed\n{node.story()}")
        live = statistics.fmean(node.all("finished")[-1]["accuracy"] for node in honest)
        spec = lab.folder / "spec.toml"
        bad = "" if attack == "none" else f"1:{attack}"
        run = gossip.simulate(spec, nodes=HONEST + 1, bad=bad, folder=lab.folder / "simulated", **SIMULATED)
    return {"attack": attack, "live": live, "simulated": run.result["accuracy_mean"] or 0.0}


def main() -> None:
    known = ["none", *(name for name in ATTACKS if name not in NOT_LIVE)]
    attacks = Option(["none", "random", "flip", "labels"], choices=known)
    given = ArgumentParser(
        __doc__, attacks=attacks, samples=Option(320_000, "training samples of all members"), json=False
    ).parse_args()
    report((row_of(attack, given.samples) for attack in given.attacks), given.json)


if __name__ == "__main__":
    main_of(main)
