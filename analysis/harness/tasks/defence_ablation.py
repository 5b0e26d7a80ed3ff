"""Lists the defence's heuristics, and simulates attacks with one of them off, for bench/ablation.py."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import with_overrides
from harness.tasks.attacks import Scenario, simulate_attack

NON_IID = "dirichlet(0.3)"
# The positional arguments are the data split, the attack (see `gossip simulate --bad`) and the number of attackers.
# With `own=0.0`, each member has only private data and shares none of it.
SCENARIOS = {
    "iid": Scenario("iid"),
    "non-iid": Scenario(NON_IID),
    "labels": Scenario(NON_IID, "labels", 3),
    "pull": Scenario(NON_IID, "pull", 3),
    "dissensus": Scenario("iid", "dissensus", 3),
    "flood": Scenario(NON_IID, "flood", 3),
    "random": Scenario(NON_IID, "random", 3),
    "flip": Scenario("iid", "flip", 3),
    "fail": Scenario(NON_IID, "fail", 3),
    "alie": Scenario(NON_IID, "alie", 3),
    "ipm": Scenario(NON_IID, "ipm", 3),
    "pull-of-four": Scenario("iid", "pull", 1, nodes=4),
    "random-of-four": Scenario("iid", "random", 1, nodes=4),
    "new-keys": Scenario(NON_IID, "flip", 1, new_keys=10, step_s=0.1),
    "own-data": Scenario(NON_IID, own=0.0),
    "one-class": Scenario("classes(1)"),
    "four-nodes": Scenario("classes(3)", nodes=4),
    "32-nodes": Scenario(NON_IID, nodes=32),
}
HEALTHY = ("iid", "non-iid")  # the scenarios without attackers in which every heuristic is tried
ATTACKED = ("labels", "pull", "dissensus")  # the standard scenarios with attackers


class Heuristic(NamedTuple):
    """The overrides that switch a heuristic off, and the scenarios to test it in besides HEALTHY."""

    off: Mapping[str, Any]
    scenarios: Sequence[str] = ()


def _trust(*scenarios: str, **off: Any) -> Heuristic:
    """Describe a heuristic that is switched off by the `policy.trust` settings in `off`."""
    return Heuristic({f"policy.trust.{name}": value for name, value in off.items()}, scenarios)


# Each name is a label for the settings beside it; `TrustConfig` in gossip/swarm/mixing/config.py explains those of
# `_trust`. Heuristics that share a setting are switched off together.
HEURISTICS: dict[str, Heuristic] = {
    "defence": _trust(*ATTACKED, enabled=False),
    "long-updates": _trust(*ATTACKED, length_ratio_max=inf),
    "loss-jump": _trust(*ATTACKED, loss_jump_sigmas=inf),
    "wide-trials": _trust(*ATTACKED, wide_share=inf),
    "ignoring": _trust(*ATTACKED, probation=0),
    "steady-harm": _trust(*ATTACKED, harm_sigmas=(inf, inf)),
    "persistence": _trust(*ATTACKED, persistence=(inf, inf)),
    "persistence-ratio": _trust(*ATTACKED, "one-class", ordinary_ratio=1.0),
    "helpful-peers": _trust(*ATTACKED, "one-class", helpful_cosine=-1.0),
    "same-loss": _trust(*ATTACKED, same_loss_share=0.0),
    "new-peer-trials": _trust("new-keys", probation=0),
    "oldest-peers": _trust("new-keys", baseline_peers=256),
    "few-peers": _trust("four-nodes", peers_min=1),
    "offer-rate": Heuristic({"exchange.credit.share_max": 1e9}, ["flood"]),
    "offer-size": Heuristic({"exchange.credit.share_max": 1e9}, ["flood"]),
    "backoff": Heuristic({"exchange.deadlines.backoff_max_s": 0.0}, ["flood"]),
    "slow-peers": Heuristic({"exchange.pace.slow_periods": inf}),
    "momentum": Heuristic({"policy.rule.momentum_decay": 0}),
}


class Run(NamedTuple):
    """The arguments of one simulation. `overrides` is a JSON string, so that a run is hashable."""

    overrides: str
    scenario: str
    seed: int
    steps: int
    model: str


def simulate_run(run: Run) -> dict[str, float]:
    """Simulate one run, and return the metrics of `attacks.simulate_attack`."""
    overrides = {name: tuple(v) if isinstance(v, list) else v for name, v in json.loads(run.overrides).items()}
    tuning = with_overrides(DEFAULT_TUNING, overrides)
    return simulate_attack(replace(SCENARIOS[run.scenario], steps=run.steps, model=run.model, tuning=tuning), run.seed)
