"""Measures the accuracy that honest members reach while malicious members try to corrupt their models.

Simulates members that train MNIST as in the table `bytes`, while some of the members attack (`gossip simulate
--bad`). The result is the mean accuracy of the honest members' own models on all held-out samples. For backdoors there
is also the fraction of samples with the backdoor's trigger that these models put into the wrong class.

    python analysis/bench/attacks.py --json [--attacks none pull fail] [--splits iid "dirichlet(0.3)"] [--bad 1 3]
        [--nodes 10] [--steps 400] [--seeds 1] [--new-keys 0] [--own SHARE] [--undefended]
        [--model mnist-mlp] [--set policy.trust.length_ratio_max=2 ...]

With --own SHARE, each member has only its own data, plus the fraction SHARE of every other member's data (`gossip node
--share`). Members with wrong labels share wrong labels.

With --undefended, members apply every update of every peer. With `--attacks none` that shows what the defence costs in
accuracy and bytes. The defence's CPU time is measured inside each run, because it is smaller than the timing noise
between two identical runs.

--set changes thresholds, by their names in gossip/sim/tuning.py.

The attack "donor" corrupts only newcomers that download the model in mid-run. To test it, let members die and others
join, in a run of some minutes:

    python analysis/bench/attacks.py --json --attacks none donor --churn 0.3 --step-s 0.5
"""

import statistics
from collections.abc import Iterator, Sequence

from gossip.errors import GossipError
from gossip.sim.bad_members import ATTACKS
from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, process_pool, report, run_script
from harness.tasks.attacks import (
    NO_ATTACK,
    Scenario,
    simulate_attack,
)
from harness.tasks.bytes_to_accuracy import MODELS, STEP_S

# This attack affects only members that join in mid-run, so it needs --churn.
DONOR_ATTACK = "donor"


def rows(scenarios: Sequence[Scenario], seeds: Sequence[int]) -> Iterator[dict[str, object]]:
    """Simulate the scenarios on all cores, and yield one row for each, averaged over the seeds."""
    with process_pool() as workers:
        runs = [[workers.submit(simulate_attack, scenario, seed) for seed in seeds] for scenario in scenarios]
        for scenario, futures in zip(scenarios, runs, strict=True):
            results = [future.result() for future in futures]
            means = {
                name: statistics.fmean(result[name] for result in results if name in result)
                for name in max(results, key=len)
            }
            yield {"attack": scenario.attack, "bad": scenario.bad, "split": scenario.split, **means}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        attacks=Option(nargs="+", choices=[NO_ATTACK, *ATTACKS]),
        splits=["iid", "dirichlet(0.3)"],
        bad=Option([1, 3], "number of attackers"),
        nodes=Option(10, "number of members, including the attackers"),
        steps=Option(400, "steps per member"),
        churn=Option(0.0, "share of the members that die in a minute"),
        step_s=Option(STEP_S, "duration of a step in seconds"),
        seeds=[1],
        new_keys=Option(0, "how often each bad member rejoins under a new key"),
        own=Option(None, "members have their own data, and share this part", type=float, metavar="SHARE"),
        undefended=Option(False, "accept all updates from peers"),
        model=Option("mnist-mlp", choices=MODELS),
        set=Option([], "override thresholds", metavar="NAME=VALUE"),
        json=False,
    )
    options = parser.parse_args()
    attacks = options.attacks or [name for name in (NO_ATTACK, *ATTACKS) if options.churn or name != DONOR_ATTACK]
    if DONOR_ATTACK in attacks and not options.churn:
        parser.error(f"{DONOR_ATTACK} affects only members that join in mid-run: add --churn 0.3 --step-s 0.5")
    try:
        overrides = {"policy.trust.enabled": not options.undefended} | parse_overrides(options.set)
        tuning = with_overrides(DEFAULT_TUNING, overrides)
    except GossipError as error:
        parser.error(str(error))
    common = {key: getattr(options, key) for key in ("nodes", "steps", "churn", "step_s", "new_keys", "own", "model")}
    attackers = [(attack, bad) for attack in attacks for bad in ([0] if attack == NO_ATTACK else options.bad)]
    scenarios = [
        Scenario(split, *attacker, tuning=tuning, **common) for split in options.splits for attacker in attackers
    ]
    report(rows(scenarios, options.seeds), options.json)


if __name__ == "__main__":
    run_script(main)
