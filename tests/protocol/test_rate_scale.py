"""Tests what a node tells its trainer about the other members, and when it suggests scaling the learning rate."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from gossip.protocol.exchanging.data_weight import Claim
from gossip.protocol.exchanging.rate_scale import RateScale
from gossip.protocol.interface.events import Emit, SetRateScale, StepsDone

UNSTATED = Claim(0, 50.0)


def rate_scale(claims: list[Claim], **changes: Any) -> RateScale:
    settings = {"scales_rate": False, "is_interval_auto": True, "has_own_optimizer": False, "seeds": ()} | changes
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


@pytest.mark.parametrize(
    ("settings", "fields", "suggestions"),
    [
        ({}, {"gain": 1.9}, 1),
        ({}, {"gain": 1.0}, 0),
        ({}, {"gain": 1.9, "heterogeneity": 1.0}, 0),
        ({"scales_rate": True}, {"gain": 1.9}, 0),
        ({"seeds": ((b"founder", "tcp://127.0.0.1:1"),)}, {"gain": 1.9}, 0),
    ],
    ids=["would gain", "slow link", "non-IID", "scaled", "joiner"],
)
def test_loop_that_started_an_unscaled_swarm_is_told_once(settings: Any, fields: Any, suggestions: int) -> None:
    scale = rate_scale([UNSTATED] * 2, has_own_optimizer=True, **settings)
    effects = [effect for now in range(5) for effect in scale.on_steps(report(**fields), now)]
    assert effects.count(Emit("scaling_suggested", {"members": 2})) == suggestions
