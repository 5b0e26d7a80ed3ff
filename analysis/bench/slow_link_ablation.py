"""The update rule without one of its parts for slow links: `python analysis/run.py slow-link-ablation`."""

from __future__ import annotations

import math

import bandwidth
import numpy as np
from bandwidth_setting import Setting

from gossip.rule import Rule, State
from gossip.rule.layout import Floats


class AnyPeer(Rule):
    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(is_same_peer=np.zeros(drift.size, np.bool_)).weights()


class AnyGradient(Rule):
    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(squares=np.zeros_like(drift)).weights()


class WithoutBudget(Rule):
    def offer(self, state: State, drift: Floats) -> Floats:
        state.budget = math.inf  # each offer sets it anew, before it asks for scores
        return super().offer(state, drift)


WITHOUT = {
    "nothing": Rule(),
    "budget": WithoutBudget(),
    "outer-momentum": Rule(outer_momentum=0),
    "gradient-size": AnyGradient(),
    "same-peer": AnyPeer(),
}


def figures(seed: int, off: str, split: str) -> dict[str, float]:
    """One run of the benchmark: the transformer of bandwidth.py, at 0.025 bits."""
    setting = Setting(task="text", split=split, method="gossip", bits=0.025, seed=seed, steps=1200, rate=3e-3)
    return bandwidth.measure(setting, WITHOUT[off], {})
