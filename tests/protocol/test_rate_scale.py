"""Tests of the factor that scales the learning rate with the number of members, as long as models stay close.

In each exchange, the answering node measures the distance between the two models.
"""

from __future__ import annotations

import itertools
import math

import pytest

from gossip.protocol.exchanging.config import DEFAULTS
from gossip.protocol.exchanging.frequency import Measurements, decide
from gossip.protocol.exchanging.rate_scale import RateScale, ceiling
from gossip.protocol.interface.events import SetRateScale

STEP_S = 0.02
CLOSE, FAR = 0.01, 1.0  # distances between two models, relative to their norm


class Member:
    """A simulated node that feeds steps and measured distances to a RateScale."""

    def __init__(self, members: int, warmup: float = 0.0) -> None:
        self.members = members
        self.steps = 0
        self.progress = 0.5
        self.scale = RateScale(lambda: self.members, is_applied=True, warmup=warmup)

    def train(self, steps: int, distance: float | None, every: int = 2, share: float = 0.5) -> list[float]:
        """Train, and return the factors sent to the trainer.

        After every `every` steps, an offer arrives from a peer at `distance`. If `distance` is None, no offers arrive.
        """
        factors = []
        for _ in range(steps // every):
            self.steps += every
            (effect,) = self.scale.on_steps(self.steps, self.progress, self.steps * STEP_S)
            assert isinstance(effect, SetRateScale)
            factors.append(effect.factor)
            if distance is not None:
                self.scale.on_answered(share, distance)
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


def test_factor_recovers_from_one_infinite_distance() -> None:
    member = Member(8)
    before = member.train(steps=200, distance=CLOSE)[-1]
    member.scale.on_answered(0.5, math.inf)
    factors = member.train(steps=100, distance=CLOSE)
    assert min(factors) >= 1 and factors[-1] == pytest.approx(before, rel=0.02)


def test_requested_share_grows_with_squared_distance_and_anticipates_warm_up() -> None:
    """The share is the fraction of the model to exchange per step. During warm-up, the distance is scaled up.

    Halfway through the warm-up, the learning rate will still double, so the distance counts twice.
    """

    def requested_share(distance: float, progress: float) -> float:
        member = Member(8, warmup=0.2)
        member.progress = progress
        member.train(steps=400, distance=distance)
        return member.scale.share_per_step()

    assert requested_share(2 * CLOSE, progress=0.5) == pytest.approx(4 * requested_share(CLOSE, progress=0.5), rel=0.05)
    assert requested_share(CLOSE, progress=0.1) == pytest.approx(requested_share(2 * CLOSE, progress=0.5))


def test_factor_does_not_steepen_warm_up() -> None:
    """During the warm-up, models are close only because the learning rate is still low."""
    early = Member(8, warmup=0.2)
    at_peak = Member(8, warmup=0.2)
    early.progress = 0.05
    at_peak.progress = 0.2
    assert early.train(steps=400, distance=0.025)[-1] == pytest.approx(at_peak.train(steps=400, distance=0.1)[-1])


def test_with_rate_scaling_exchanges_are_frequent_only_if_cpu_time_allows() -> None:
    def interval(step_s: float) -> int:
        measurements = Measurements(
            step_s=step_s,
            step_cpu_s=step_s,
            exchange_cpu_s=0.001,
            share=0.04,
            share_wanted=1.0,
            cpu_share=DEFAULTS.scaling.pace(DEFAULTS.pace).cpu_share,
        )
        return decide(measurements, config=DEFAULTS.scaling.pace(DEFAULTS.pace)).every_steps

    assert interval(0.05) == 2 and interval(0.0002) > 50


def test_factor_is_not_sent_to_trainer_without_scaling() -> None:
    assert RateScale(lambda: 8, is_applied=False).on_steps(2, 0.5, 0.0) == []
