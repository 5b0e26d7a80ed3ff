"""Tests of the factor that scales the learning rate with the number of members, as long as models stay close.

The trainer reports the distance to its peers' models.
"""

from __future__ import annotations

import itertools

import pytest

from gossip.protocol.exchanging.data_weight import Claim
from gossip.protocol.exchanging.rate_scale import RateScale, ceiling
from gossip.protocol.interface.events import SetRateScale

STEP_S = 0.02
UNSTATED = Claim(0, 50.0)
CLOSE, FAR = 0.01, 1.0  # distances between two models, relative to their norm


class Member:
    """A simulated node that feeds steps and measured distances to a RateScale."""

    def __init__(self, members: int, warmup: float = 0.0) -> None:
        self.members = members
        self.steps = 0
        self.factor = 1.0
        self.progress = 0.5
        self.distance = 0.0
        self.scale = RateScale(lambda: [UNSTATED] * self.members, is_applied=True, warmup=warmup)

    def train(self, steps: int, distance: float | None, every: int = 2, share: float = 0.5) -> list[float]:
        """Train, and return the factors sent to the trainer.

        After every `every` steps, an offer arrives from a peer at `distance`. If `distance` is None, no offers arrive.
        """
        factors = []
        for _ in range(steps // every):
            self.steps += every
            self.distance = self.distance if distance is None else distance
            for effect in self.scale.on_steps(self.steps, self.distance, self.progress, self.steps * STEP_S):
                assert isinstance(effect, SetRateScale)
                self.factor = effect.factor
            factors.append(self.factor)
            if distance is not None:
                self.scale.on_answered(share)
        return factors


def largest_change(factors: list[float]) -> float:
    return max(max(a / b, b / a) for a, b in itertools.pairwise(factors))


def test_factor_grows_with_members_with_diminishing_returns() -> None:
    factors = [Member(members).train(steps=400, distance=CLOSE)[-1] for members in (1, 2, 3, 4, 5)]
    gains = [b - a for a, b in itertools.pairwise(factors)]
    assert factors[0] == 1.0 and gains == sorted(gains, reverse=True) and 0 < gains[-1] < gains[0] < 1
    assert Member(4_096).train(400, CLOSE)[-1] < 13, "the factor is bounded, even if an attacker invents members"


def test_factor_falls_to_one_as_distance_grows() -> None:
    factors = [Member(8).train(steps=400, distance=distance)[-1] for distance in (CLOSE, 0.1, 0.3, FAR)]
    assert factors == sorted(factors, reverse=True) and factors[0] > 3.5 and 1 <= factors[-1] < 1.25


def test_factor_stays_one_without_exchanges() -> None:
    assert set(Member(16).train(steps=400, distance=None)) == {1.0}


def test_factor_changes_gradually_when_members_join_or_die() -> None:
    member = Member(2)
    factors = member.train(steps=200, distance=CLOSE)
    member.members = 16
    factors += member.train(steps=200, distance=CLOSE)
    assert factors[-1] == pytest.approx(ceiling(16), rel=0.02)
    member.members = 2
    factors += member.train(steps=60, distance=CLOSE)
    assert factors[-1] == pytest.approx(ceiling(2), rel=0.02)
    assert largest_change(factors) < 1.6


def test_factor_falls_quickly_when_exchanges_stop() -> None:
    member = Member(8)
    factors = member.train(steps=200, distance=CLOSE) + member.train(steps=90, distance=None)
    assert factors[-1] < 1.02 and largest_change(factors) < 1.6
    assert member.train(steps=200, distance=CLOSE)[-1] > 3.5


def test_factor_is_kept_while_own_offers_are_answered() -> None:
    member = Member(8)
    before = member.train(steps=200, distance=CLOSE)[-1]
    for _ in range(10):
        member.scale.on_mixed()
        assert member.train(steps=20, distance=None)[-1] == pytest.approx(before)


def test_factor_is_kept_with_rare_but_regular_exchanges() -> None:
    """This is typical of long runs on slow connections, where models drift apart slowly."""
    assert min(Member(8).train(steps=20_000, distance=CLOSE, every=200)[-20:]) > 3.5


def test_factor_recovers_from_one_distant_peer() -> None:
    member = Member(8)
    before = member.train(steps=200, distance=CLOSE)[-1]
    member.train(steps=2, distance=FAR)
    factors = member.train(steps=100, distance=CLOSE)
    assert min(factors) >= 1 and factors[-1] == pytest.approx(before, rel=0.02)


def test_factor_does_not_steepen_warm_up() -> None:
    """During the warm-up, models are close only because the learning rate is still low."""
    early = Member(8, warmup=0.2)
    at_peak = Member(8, warmup=0.2)
    early.progress = 0.05
    at_peak.progress = 0.2
    assert early.train(steps=400, distance=0.025)[-1] == pytest.approx(at_peak.train(steps=400, distance=0.1)[-1])


def test_factor_is_not_sent_to_trainer_without_scaling() -> None:
    assert RateScale(lambda: [UNSTATED] * 8, is_applied=False).on_steps(2, CLOSE, 0.5, 0.0) == []
