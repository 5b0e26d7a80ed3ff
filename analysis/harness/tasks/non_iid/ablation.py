"""Switches off the update rule's features one at a time on non-IID data: `python analysis/run.py rule-ablation`.

The update rule (`gossip.rule.Rule`) decides which blocks of 256 parameters a node offers to a peer for averaging, and
how far the models move. Its documentation explains each field that is changed here.
"""

import numpy as np

from gossip.rule import Rule, State
from harness.tasks.non_iid.built_in import train_swarm
from harness.tasks.non_iid.setting import Setting, Vector


class OldestFirst(Rule):
    """Gives all blocks the same score, so that they are offered by age instead of by how far they have moved."""

    def offer(self, state: State, drift: Vector) -> Vector:
        return np.zeros_like(drift)


# For each feature, a rule whose settings disable it. "nothing" is the default rule.
RULE_WITHOUT = {
    "nothing": Rule(),
    "heterogeneity": Rule(persistence_iid=1, persistence_full=2),
    "low-rank": Rule(rank=0),
    "momentum": Rule(momentum_decay=0),
    "second-moments": Rule(second_moments=0),
    "adam-rate": Rule(adam_rate=1),
    "renormalisation": Rule(renormalisation=False),
    "annealing": Rule(annealing=0),
    "largest-drift": OldestFirst(),
    "spread": Rule(share_per_spread=10_000),
}


def figures(seed: int, off: str, optimizer: str, split: str, delay: float) -> dict[str, float]:
    """Measure one run without the feature named `off`. `delay` is the added one-way latency, in training steps."""
    # The model uses batch normalisation, and each member makes 400 steps.
    accuracy, sent = train_swarm(
        Setting("built-in", "cifar10-jpg", split, "batch", 400, seed), RULE_WITHOUT[off], optimizer, delay
    )
    return {"accuracy": 100 * accuracy, "MB": sent / 1e6}
