"""Switches off the update rule's slow-link features one at a time: `python analysis/run.py slow-link-ablation`.

The update rule (`Rule`) decides which blocks of 256 parameters a node offers to a peer for averaging. Its method
`offer` scores each block by its drift (how far it has changed since it was last averaged) times several weights. Each
subclass here removes one of these weights, or another feature.
"""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest import mock

import numpy as np

from gossip.rule import Rule, State
from gossip.rule.layout import Floats
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from harness.tasks.bandwidth import text


class WithoutTurnWeight(Rule):
    """Scores all blocks alike, instead of favouring those that a rotating schedule assigns to this partner."""

    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(out_of_turn_weight=1.0).weights()


class WithoutMomentumSchedule(Rule):
    """Uses the full outer momentum whenever the default rule uses any."""

    def momentum(self, state: State, progress: float) -> float:
        return self.outer_momentum if super().momentum(state, progress) else 0.0


class WithoutGradientWeight(Rule):
    """Scores blocks regardless of the size of their gradients."""

    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(squares=np.zeros_like(drift)).weights()


class WithoutBudget(Rule):
    """Acts as if the link's bandwidth were unlimited."""

    def offer(self, state: State, drift: Floats) -> Floats:
        state.budget = math.inf  # the caller resets the budget before each offer
        return super().offer(state, drift)


# For each feature, a rule that lacks it. "nothing" is the default rule, and "its-schedule" is the schedule of the outer
# momentum.
RULE_WITHOUT = {
    "nothing": Rule(),
    "budget": WithoutBudget(),
    "outer-momentum": Rule(outer_momentum=0),
    "its-schedule": WithoutMomentumSchedule(),
    "second-moments": Rule(second_moments=0),
    "compact-offers": Rule(),  # this feature is outside of the rule, so it is patched out below
    "turns": WithoutTurnWeight(),
    "gradient-size": WithoutGradientWeight(),
}


def without_compact_offers() -> AbstractContextManager[Any]:
    """Return a context in which all nodes send their offers in the plain encoding."""
    begin = Exchanges.begin

    def begin_plain(*args: Any, **options: Any) -> Any:
        return begin(*args, **options | {"is_compact": False})

    return mock.patch.object(Exchanges, "begin", begin_plain)


def figures(seed: int, off: str, split: str) -> dict[str, float]:
    """Train the transformer of text.py at 0.025 bits per parameter and step, without the feature named `off`."""
    setting = text.Setting(split=split, bits=0.025, seed=seed, steps=1200, rate=3e-3)
    with without_compact_offers() if off == "compact-offers" else nullcontext():
        return text.simulate_swarm(setting, RULE_WITHOUT[off])
