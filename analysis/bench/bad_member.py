"""Does a live run with a bad member end as its simulation does? Four honest processes and a bad one, on loopback.

They train an MLP on MNIST. The swarm is paused until all five are there. The simulation has the same experiment, steps
of 2 ms and messages of 1 ms. A figure is the mean accuracy of the honest members' own models.

    python analysis/bench/bad_member.py [--json] [--attacks none random flip labels] [--samples 320000]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
from pathlib import Path

from lending import GOSSIP, SPEC, Person, wait_until

import gossip
from gossip.observe import read_events
from gossip.sim.bad_members import ATTACKS

BAD = (sys.executable, str(Path(__file__).parents[2] / "tests/system/bad_node.py"))
HOLD = (sys.executable, str(Path(__file__).with_name("hold.py")))
NOT_LIVE = ("flood", "projections", "donor")  # the first two are the simulator's own; the last needs newcomers
HONEST, NOBODY = 4, "none"
STEP_S, DELAY_S = 0.002, 0.001  # of five processes on two cores
PATIENCE_S = 600.0
JOIN = "gossip node --join "


def told(person: Person, number: int, name: str) -> list[dict[str, float]]:
    """Events of this name, of one node."""
    path = person.home / f"n{number}/events.jsonl"
    return list(read_events(path, names=(name,))) if path.exists() else []


def live(spec: Path, attack: str, folder: Path) -> float:
    with contextlib.ExitStack() as stack:
        person = Person(stack, folder)

        def own(number: int) -> tuple[str, ...]:
            return "--run-dir", f"n{number}", "--shard", str(number), "--listen", "tcp://127.0.0.1:0"

        person.start("hold", *HOLD, str(folder / "n0"))
        honest = [person.start("n0", *GOSSIP, "node", str(spec), *own(0))]
        wait_until(lambda: JOIN in person.output("n0") and bool(told(person, 0, "paused")), "the first node")
        join = (*GOSSIP, "node", "--join", person.output("n0").partition(JOIN)[2].split()[0])
        honest += [person.start(f"n{number}", *join, *own(number)) for number in range(1, HONEST)]
        person.start("last", *(() if attack == NOBODY else (*BAD, attack)), *join, *own(HONEST))
        wait_until(lambda: all(told(person, number, "paused") for number in range(HONEST + 1)), "the others")
        person.gossip("resume", "--run", "n0")
        for number, process in enumerate(honest):
            if process.wait(PATIENCE_S):
                raise SystemExit(f"{attack}: an honest node has failed\n{person.output(f'n{number}')}")
        return statistics.fmean(told(person, number, "finished")[-1]["accuracy"] for number in range(HONEST))


def simulated(spec: Path, attack: str, folder: Path) -> float:
    conditions, bad = gossip.Conditions(delay_s=DELAY_S, jitter_s=DELAY_S / 2), f"1:{attack}" * (attack != NOBODY)
    run = gossip.simulate(
        spec, nodes=HONEST + 1, preset=conditions, step_s=STEP_S, together=True, bad=bad, folder=folder
    )
    return float(run.result["accuracy_mean"] or 0.0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    known = [NOBODY, *(name for name in ATTACKS if name not in NOT_LIVE)]
    parser.add_argument("--attacks", nargs="+", choices=known, default=[NOBODY, "random", "flip", "labels"])
    parser.add_argument("--samples", type=int, default=320_000, help="of all members together")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rows = []
    for attack in options.attacks:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            spec = folder / "spec.toml"
            spec.write_text(SPEC.format(seed=1, shards=HONEST + 1, samples=options.samples), encoding="utf-8")
            found = live(spec, attack, folder / "live"), simulated(spec, attack, folder / "simulated")
        rows.append({"attack": attack, "live": found[0], "simulated": found[1]})
        print(f"{attack:9} live {found[0]:.2%}, simulated {found[1]:.2%}", file=sys.stderr, flush=True)
    if options.json:
        print(json.dumps({"rows": rows}))


if __name__ == "__main__":
    main()
