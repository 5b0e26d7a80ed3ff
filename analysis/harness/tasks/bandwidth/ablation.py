"""The update rule without one of its parts for slow links: `python analysis/run.py slow-link-ablation`."""

from __future__ import annotations

import math
from contextlib import nullcontext
from unittest import mock

import numpy as np

from gossip.protocol.exchanging.pacing import Pacing
from gossip.rule import Rule, State
from gossip.rule.layout import Floats
from harness.tasks.bandwidth import comparison
from harness.tasks.bandwidth.setting import Setting


class AnyPeer(Rule):
    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(is_same_peer=np.zeros(drift.size, np.bool_)).weights()


class AnyTurn(Rule):
    def offer(self, state: State, drift: Floats) -> Floats:
        assert state.candidates is not None
        return drift * state.candidates._replace(out_of_turn=1.0).weights()


class FullMomentum(Rule):
    def momentum(self, state: State, progress: float) -> float:
        return self.outer_momentum if super().momentum(state, progress) else 0.0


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
    "its-schedule": FullMomentum(),
    "second-moments": Rule(second_moments=0),
    "compact-offers": Rule(),
    "turns": AnyTurn(),
    "gradient-size": AnyGradient(),
    "same-peer": AnyPeer(),
}


def figures(seed: int, off: str, split: str) -> dict[str, float]:
    """One run of the benchmark: the transformer of bandwidth.py, at 0.025 bits."""
    setting = Setting(task="text", split=split, method="gossip", bits=0.025, seed=seed, steps=1200, rate=3e-3)
    with mock.patch.object(Pacing, "saves_bytes", False) if off == "compact-offers" else nullcontext():
        return comparison.measure(setting, WITHOUT[off], {})
