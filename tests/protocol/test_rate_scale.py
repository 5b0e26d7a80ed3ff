"""Tests what a node tells its trainer about the other members."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from gossip.protocol.exchanging.data_weight import Claim
from gossip.protocol.exchanging.rate_scale import RateScale
from gossip.protocol.interface.events import SetRateScale, StepsDone

UNSTATED = Claim(0, 50.0)


def rate_scale(claims: list[Claim], **changes: Any) -> RateScale:
    settings = {"scales_rate": False} | changes
    return RateScale(lambda: claims, SimpleNamespace(**settings))


def report(**fields: Any) -> StepsDone:
    return StepsDone(10, 10, 1.0, 0.02, 0.02, **fields)


def test_trainer_hears_of_each_change_of_members_once() -> None:
    claims = [UNSTATED]
    scale = rate_scale(claims, scales_rate=True)
    assert scale.on_steps(report(), 0.0) == []
    claims += [UNSTATED] * 3
    assert [scale.on_steps(report(), now) for now in (1.0, 2.0)] == [[SetRateScale(4, is_applied=True)], []]
    del claims[1:]
    assert scale.on_steps(report(), 3.0) == [SetRateScale(1, is_applied=True)]


def test_trainer_gets_the_weights_without_scaling_too() -> None:
    effects = rate_scale([Claim(100, 50.0), Claim(300, 50.0)]).on_steps(report(), 0.0)
    assert effects == [SetRateScale(2, is_applied=False, weight=0.5, top_weight=1.5)]


def test_trainer_gets_its_speed_relative_to_the_members_that_state_one() -> None:
    effects = rate_scale([Claim(0, 80.0), Claim(0, 20.0), Claim(0, 0.0)], scales_rate=True).on_steps(report(), 0.0)
    assert effects == [SetRateScale(3, is_applied=True, speed=1.6)]
