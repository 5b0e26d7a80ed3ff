"""Tests the factor on a member's learning rate, on a model whose steps and exchanges the test makes up."""

import itertools
import json
import math

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.rule import Layout
from gossip.swarm.mixing.config import DEFAULT_POLICY
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.protocol.interface.events import SetRateScale

BLOCKS = 8
ALL_BLOCKS = np.arange(BLOCKS, dtype=np.int32)
SLOW = 1e-5  # a step, relative to the weights, that is far from the movement limit


class Member:
    """Weights of size 1 that move steadily in one direction, by `speed` times the factor in each step."""

    def __init__(
        self, members: int, is_adam: bool = False, is_scaled: bool = True, run_steps: float = 1e6, signal: float = 0.0
    ) -> None:
        self._rng = np.random.default_rng(1)
        self.x, self._direction = self._rng.choice(np.float32([-1, 1]), (2, BLOCKS * BLOCK))
        self._run_steps = run_steps
        self.policy = ExchangePolicy(Layout(BLOCKS, is_adam=is_adam), DEFAULT_POLICY)
        self.policy.set_rate_scale(SetRateScale(members, is_scaled, counts_worth=is_scaled))
        self.policy.rate.signal.share = signal

    def train(self, steps: int, speed: float = SLOW, period: float = 1) -> list[float]:
        """Return the factor after each step. The whole model is averaged every `period` steps."""
        policy = self.policy
        factors = []
        for _ in range(steps):
            self.x += np.float32(speed * policy.rate_factor()) * self._direction
            if (policy.steps + 1) % period == 0:
                noise = SLOW * self._rng.standard_normal((BLOCKS, BLOCK), np.float32)
                policy.config.rule.exchange(policy.rule_state, ALL_BLOCKS, noise)
            policy.on_steps(self.x, 1, (policy.steps + 1) / self._run_steps)
            factors.append(policy.rate_factor())
        return factors


def largest_change(factors: list[float]) -> float:
    return max(max(a / b, b / a) for a, b in itertools.pairwise(factors))


@pytest.mark.parametrize(("members", "is_adam", "gain"), [(2, False, 2), (8, False, 8), (8, True, 8**1.5)])
def test_factor_rises_gradually_from_one_to_the_ceiling(members: int, is_adam: bool, gain: float) -> None:
    factors = Member(members, is_adam).train(700)
    assert factors[0] < 1.01 and factors[-1] == pytest.approx(gain, rel=0.01)
    assert largest_change(factors) < 1.01


def test_factor_is_bounded_even_if_an_attacker_invents_members() -> None:
    assert max(Member(4096).train(700)) < 13


@pytest.mark.parametrize(("members", "is_scaled", "period"), [(1, True, 1), (8, False, 1), (8, True, math.inf)])
def test_factor_is_one_alone_without_scaling_or_without_exchanges(members: int, is_scaled: bool, period: float) -> None:
    assert set(Member(members, is_adam=True, is_scaled=is_scaled).train(200, 0.1, period)) == {1.0}


def test_short_run_reaches_the_ceiling_within_its_first_half() -> None:
    assert Member(8, run_steps=30).train(15)[-1] == pytest.approx(8)


@pytest.mark.parametrize(("period", "gain"), [(10, 4), (40, 2)])
def test_rare_exchanges_lower_the_gain(period: int, gain: float) -> None:
    member = Member(8)
    member.train(600, period=period)
    assert member.policy.rule_state.gain == pytest.approx(gain, rel=0.05)


def test_signal_bounds_the_gain_only_in_a_swarm_that_measures_it() -> None:
    scaled, unscaled = Member(4, signal=1.0), Member(4, is_scaled=False, signal=1.0)
    assert set(scaled.train(400)) == set(unscaled.train(400)) == {1.0}
    assert (scaled.policy.rate.decided.bound, scaled.policy.rate.worth()) == ("signal", 0.25)
    assert (unscaled.policy.rule_state.gain, unscaled.policy.rate.worth()) == (4, 1)


@pytest.mark.parametrize(("steps", "is_measured"), [(70, False), (240, True)])
def test_no_step_is_held_in_a_run_that_is_too_short_to_gain(steps: int, is_measured: bool) -> None:
    member = Member(4)
    member.policy.set_rate_scale(SetRateScale(4, is_applied=True, counts_worth=True, recipe_steps=steps))
    assert member.policy.rate.needs_signal == is_measured


@pytest.mark.parametrize(("is_adam", "factor"), [(False, 1 / 16), (True, 1 / 4)])
def test_smaller_batch_makes_shorter_steps_that_count_less(is_adam: bool, factor: float) -> None:
    member = Member(1, is_adam)
    member.policy.set_rate_scale(SetRateScale(1, is_applied=True, counts_worth=True, batch_share=1 / 16))
    assert member.train(1) == [factor] and member.policy.rate.worth() == 1 / 16


def test_factor_is_one_soon_after_exchanges_stop_and_returns_gradually() -> None:
    member = Member(8)
    member.train(520)
    assert set(member.train(400, period=math.inf)[15:]) == {1.0}
    factors = member.train(500)
    assert factors[-1] == pytest.approx(8) and max(factors[:50]) < 3


def test_factor_rises_gradually_when_members_join_and_falls_when_they_leave() -> None:
    member = Member(2)
    factors = member.train(520)[-1:]
    member.policy.set_rate_scale(SetRateScale(8, is_applied=True))
    factors += member.train(300)
    assert factors[-1] == pytest.approx(8) and max(factors[:10]) < 4.5 and largest_change(factors[1:]) < 1.01
    member.policy.set_rate_scale(SetRateScale(3, is_applied=True))
    assert member.train(1) == [3]


@pytest.mark.parametrize(("speed", "gain"), [(0.05 / 8 / 3, 3), (0.05 / 8 / 6, 6), (0.1, 1)])
def test_factor_keeps_fast_weights_at_the_movement_limit(speed: float, gain: float) -> None:
    """Eight steps may move the weights by a twentieth of their size."""
    member = Member(8)
    member.train(520)
    member._direction[:] = 0
    member._direction[::32] = math.sqrt(32)  # so few weights move that the size stays 1
    assert member.train(60, speed)[-1] == pytest.approx(gain, rel=0.05)
    member.x = -member.x  # as after a download, which is no movement
    member.policy.on_new_state()
    assert member.train(20, speed) == pytest.approx([gain] * 20, rel=0.05)


def test_rate_that_is_too_high_already_stays_as_it_is_and_counts_as_one_machines() -> None:
    member = Member(4)
    assert max(member.train(20, speed=1.0)) < 1.02 and member.policy.rate.worth() == 0.25


@pytest.mark.parametrize("zero_share", [0.75, 1.0], ids=["LoRA", "all"])
def test_factor_reaches_the_ceiling_if_weights_begin_at_zero(zero_share: float) -> None:
    member = Member(4, is_adam=True)
    member.x[: int(zero_share * member.x.size)] = 0
    assert member.train(600, speed=1e-4)[-1] == pytest.approx(4**1.5, rel=0.01)


def test_restarted_member_does_not_ramp_again() -> None:
    before, after = Member(8), Member(8)
    before.train(520)
    after.policy.restore(json.loads(json.dumps(before.policy.state())))
    assert after.train(3)[-1] == pytest.approx(8)


def test_invalid_weights_leave_the_factor_finite() -> None:
    member = Member(8)
    member.train(200)
    member.x[:] = np.nan
    assert all(map(math.isfinite, member.train(30)))
