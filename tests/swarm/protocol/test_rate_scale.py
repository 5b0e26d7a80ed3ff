"""Tests what a node tells its trainer about the other members."""

import math
import random
from types import SimpleNamespace
from typing import Any

import pytest

from gossip.swarm.protocol.exchanging.data_weight import size_code
from gossip.swarm.protocol.exchanging.rate_scale import RateScale
from gossip.swarm.protocol.interface.events import Effect, SetRateScale, StepsDone
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership


class Node:
    """A training member. Keyword arguments are fields of its status, as they are those of a peer's in `add`."""

    def __init__(self, is_scaled: bool = False, is_founder: bool = True, **status: Any) -> None:
        self.membership = Membership(bytes(32), "", random.Random(1))
        self.membership.set_status(phase=Phase.TRAINING, **status)
        settings = SimpleNamespace(scales_rate=is_scaled, counts_worth=is_scaled, seeds=() if is_founder else ("a",))
        self._scale = RateScale(self.membership, settings)
        self._now = 0.0

    def add(self, number: int, state: State = State.ALIVE, **status: Any) -> None:
        key = bytes([number]) * 32
        update = Update(key, "", 0, state, Status(sequence=int(self._now) + 1, phase=Phase.TRAINING, **status))
        self.membership.on_updates(key, (update,), self._now)

    def step(self, batch: int = 0) -> list[Effect]:
        self._now += 1
        return self._scale.on_steps(StepsDone(10, 10, 1.0, 0.02, 0.02, loop_batch=batch), math.inf, self._now)


def test_trainer_hears_of_each_change_of_members_once() -> None:
    node = Node(is_scaled=True)
    assert [node.step(), node.step()] == [[SetRateScale(1, is_applied=True, counts_worth=True)], []]
    for number in 1, 2, 3:
        node.add(number)
    assert [node.step(), node.step()] == [[SetRateScale(4, is_applied=True, counts_worth=True)], []]
    node.add(3, State.LEFT)
    assert node.step()[0].members == 3


def test_trainer_gets_the_weights_without_scaling_too() -> None:
    node = Node(data_size=size_code(128), samples_per_s=50.0)
    node.add(1, data_size=size_code(512), samples_per_s=50.0)
    (swarm,) = node.step()
    assert not swarm.is_applied and (swarm.weight, swarm.top_weight) == pytest.approx((0.4, 1.6))


def test_trainer_gets_its_speed_in_the_recipes_steps_relative_to_the_members_that_state_one() -> None:
    node = Node(samples_per_s=80.0)
    node.add(1, samples_per_s=80.0, batch=8, recipe_batch=32)
    node.add(2)
    assert node.step()[0].speed == 1.6


def test_founders_batch_size_is_the_recipes_even_after_it_has_left() -> None:
    founder, joiner = Node(is_scaled=True), Node(is_scaled=True, is_founder=False)
    assert founder.step(batch=32)[0].batch_share == joiner.step(batch=4)[0].batch_share == 1
    joiner.add(1, recipe_batch=founder.membership.status.recipe_batch)
    assert joiner.step(batch=4)[0].batch_share == 1 / 8
    joiner.add(1, State.LEFT)
    assert joiner.step(batch=4)[0].batch_share == 1 / 8 and joiner.step(batch=64)[0].batch_share == 1
