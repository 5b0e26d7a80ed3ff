"""Outer momentum in exchanges, on every parameter store."""

from __future__ import annotations

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.mixing.array_store import ArrayStore
from gossip.mixing.config import PolicyConfig
from gossip.rule import Controls, Rule, State
from gossip.rule.outer_momentum import OuterMomentum
from tests.mixing.members import BLOCKS, DIM, Member, NewStore, array_store, total

MU = 0.6
START = np.random.default_rng(0).normal(size=DIM)


class Steady(Rule):
    def controls(self, state: State, progress: float) -> Controls:
        return Controls(share=0.05, outer_momentum=self.outer_momentum)


def members(new_store: NewStore, count: int, momentum: float = MU) -> list[Member]:
    config = PolicyConfig(rule=Steady(outer_momentum=momentum))
    return [Member(new_store, START, seed, config=config) for seed in range(count)]


def steps(both: list[Member], common: float) -> None:
    for member in both:
        member.x += np.float32(common)
        member.sign_step(0.002)


def test_the_mean_of_a_pair_repeats_a_share_of_its_movement(new_store: NewStore) -> None:
    i, j = both = members(new_store, 2)
    anchor = None
    for _ in range(6):
        steps(both, 0.002)
        mean = total(i, j) / 2
        assert i.exchange_with(j).offerer.failed == 0
        anchor = mean if anchor is None else anchor
        assert np.abs(total(i, j) / 2 - (mean + MU * (mean - anchor))).max() < 2e-4, "anchors have 16 bits"
        anchor = mean


@pytest.mark.parametrize("count", [4, 16])
def test_it_speeds_up_what_members_have_in_common_and_not_their_differences(count: int) -> None:
    def moved_and_apart(momentum: float) -> tuple[float, float]:
        swarm, draw = members(array_store, count, momentum), np.random.default_rng(1)
        for _ in range(50):
            steps(swarm, 0.001)
            for first, second in draw.permutation(count).reshape(-1, 2):
                swarm[first].exchange_with(swarm[second])
        models = np.array([member.x for member in swarm])
        return float((models - START).mean()), float(models.std(0).mean())

    (moved, apart), (plain_moved, plain_apart) = moved_and_apart(MU), moved_and_apart(0.0)
    assert moved / plain_moved == pytest.approx(1 / (1 - MU), rel=0.1)
    assert apart / plain_apart < 0.85 / (1 - MU), "a higher learning rate would raise both alike"


def test_movements_below_the_anchors_resolution_add_up() -> None:
    outer, blocks, values = OuterMomentum(1), np.zeros(1, np.int32), np.float32([[1.0] + [0.0] * (BLOCK - 1)])
    added = np.zeros((1, BLOCK))
    for step in range(201):
        values[0, 1:] = step * 2e-6
        added += outer.step(blocks, values, 0.5)
    assert added[0, 1:] == pytest.approx(0.5 * 200 * 2e-6, rel=0.05)


def test_the_exchange_averages_what_it_has_added(new_store: NewStore) -> None:
    i, j = members(new_store, 2)
    for _ in range(4):
        steps([i, j], 0.0)
        apart = np.linalg.norm(i.x - j.x)
        i.exchange_with(j)
    assert np.linalg.norm(i.x - j.x) < 0.7 * apart, "only the rounding is left"


def test_a_block_that_is_not_finite_gets_no_anchor() -> None:
    i, j = both = members(array_store, 2)
    for value in (np.nan, START[0], START[0]):
        steps(both, 0.002)
        j.x[0] = value
        i.exchange_with(j)
    assert np.isfinite(total(i, j)).all()


def test_a_download_is_not_repeated(new_store: NewStore) -> None:
    i, j = both = members(new_store, 2)
    steps(both, 0.0)
    i.exchange_with(j)
    for member in both:
        member.replica.load(np.arange(BLOCKS, dtype=np.int32), np.ones((BLOCKS, BLOCK), "f"), np.zeros(BLOCKS, "u1"))
    steps(both, 0.0)
    before = total(i, j)
    assert i.exchange_with(j).offerer.failed < BLOCKS
    assert np.abs(total(i, j) - before).max() < 1e-5


def test_the_final_averaging_has_none(new_store: NewStore) -> None:
    i, j = both = members(new_store, 2)
    steps(both, 0.002)
    i.exchange_with(j)
    steps(both, 0.002)
    before = total(i, j)
    for member in both:
        member.replica.policy.on_pause()
    i.exchange_with(j)
    assert np.abs(total(i, j) - before).max() < 1e-5


def test_values_that_no_optimizer_trains_are_only_averaged() -> None:
    buffers = slice(100, 700)
    i, j = both = members(lambda x, seed, adam: ArrayStore(x, buffers=[buffers]), 2)
    for _ in range(2):
        steps(both, 0.004)
        before = total(i, j)
        i.exchange_with(j)
    added = np.abs(total(i, j) - before)
    assert added[buffers].max() < 1e-5 < np.delete(added, buffers).min()
