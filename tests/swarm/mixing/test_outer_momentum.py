"""Tests outer momentum, the momentum step that a node applies to parameters just before it averages them with a peer.

The step is MU times the block's movement since its *anchor*, its value at its last exchange.
"""

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.rule import Controls, Rule, State
from gossip.rule.outer_momentum import OuterMomentum
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import PolicyConfig
from tests.swarm.mixing.members import BLOCKS, DIM, Member, NewStore, array_store, total

MU = 0.6  # the outer momentum coefficient
START = np.random.default_rng(0).normal(size=DIM)


class ConstantMomentumRule(Rule):
    def controls(self, state: State, progress: float) -> Controls:
        return Controls(share=0.05, outer_momentum=self.outer_momentum)


def members(new_store: NewStore, count: int, momentum: float = MU) -> list[Member]:
    config = PolicyConfig(rule=ConstantMomentumRule(outer_momentum=momentum))
    return [Member(new_store, START, seed, config=config) for seed in range(count)]


def step_all(group: list[Member], common_movement: float) -> None:
    for member in group:
        member.x += np.float32(common_movement)
        member.sign_step(0.002)


def test_pair_mean_takes_a_momentum_step(new_store: NewStore) -> None:
    i, j = group = members(new_store, 2)
    anchor = None
    for _ in range(6):
        step_all(group, 0.002)
        mean = total(i, j) / 2
        assert i.exchange_with(j).offerer.failed == 0
        anchor = mean if anchor is None else anchor
        assert np.abs(total(i, j) / 2 - (mean + MU * (mean - anchor))).max() < 2e-4, "beyond 16-bit rounding error"
        anchor = mean


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 16])
def test_outer_momentum_amplifies_common_movement_more_than_differences(count: int) -> None:
    def movement_and_spread(momentum: float) -> tuple[float, float]:
        swarm = members(array_store, count, momentum)
        rng = np.random.default_rng(1)
        for _ in range(50):
            step_all(swarm, 0.001)
            for first, second in rng.permutation(count).reshape(-1, 2):
                swarm[first].exchange_with(swarm[second])
        models = np.array([member.x for member in swarm])
        return float((models - START).mean()), float(models.std(0).mean())

    (movement, spread), (plain_movement, plain_spread) = movement_and_spread(MU), movement_and_spread(0.0)
    assert movement / plain_movement == pytest.approx(1 / (1 - MU), rel=0.1)
    assert spread / plain_spread < 0.85 / (1 - MU), "the spread must grow less than the common movement"


def test_movements_below_the_anchors_resolution_add_up() -> None:
    outer = OuterMomentum(1)
    blocks = np.zeros(1, np.int32)
    values = np.float32([[1.0] + [0.0] * (BLOCK - 1)])
    total_change = np.zeros((1, BLOCK))
    for step in range(201):
        values[0, 1:] = step * 2e-6
        total_change += outer.step(blocks, values, 0.5)
    assert total_change[0, 1:] == pytest.approx(0.5 * 200 * 2e-6, rel=0.05)


def test_reinitialisation_of_a_block_is_not_repeated() -> None:
    outer = OuterMomentum(2)
    blocks = np.arange(2, dtype=np.int32)
    trained, fresh = np.random.default_rng(1).standard_normal((2, BLOCK), np.float32)
    outer.step(blocks, np.stack([trained, trained]), 0.5)
    change = outer.step(blocks, np.stack([2 * trained, fresh / 3]), 0.5)
    assert change[0] == pytest.approx(0.5 * trained, abs=1e-3) and not change[1].any()


def test_exchange_averages_the_outer_step(new_store: NewStore) -> None:
    i, j = members(new_store, 2)
    for _ in range(4):
        step_all([i, j], 0.0)
        spread = np.linalg.norm(i.x - j.x)
        i.exchange_with(j)
    assert np.linalg.norm(i.x - j.x) < 0.7 * spread, "only the quantisation error should remain"


def test_a_block_that_is_not_finite_gets_no_anchor() -> None:
    i, j = group = members(array_store, 2)
    for value in (np.nan, START[0], START[0]):
        step_all(group, 0.002)
        j.x[0] = value
        i.exchange_with(j)
    assert np.isfinite(total(i, j)).all()


def test_download_does_not_count_as_movement(new_store: NewStore) -> None:
    i, j = group = members(new_store, 2)
    step_all(group, 0.0)
    i.exchange_with(j)
    for member in group:
        member.replica.downloads.load(
            np.arange(BLOCKS, dtype=np.int32), np.ones((BLOCKS, BLOCK), "f"), np.zeros(BLOCKS, "u1")
        )
    step_all(group, 0.0)
    before = total(i, j)
    assert i.exchange_with(j).offerer.failed < BLOCKS
    assert np.abs(total(i, j) - before).max() < 1e-5


def test_final_averaging_has_no_outer_momentum(new_store: NewStore) -> None:
    i, j = group = members(new_store, 2)
    step_all(group, 0.002)
    i.exchange_with(j)
    step_all(group, 0.002)
    before = total(i, j)
    for member in group:
        member.replica.policy.on_pause()
    i.exchange_with(j)
    assert np.abs(total(i, j) - before).max() < 1e-5


def test_values_that_no_optimizer_trains_are_only_averaged() -> None:
    buffers = slice(100, 700)
    i, j = group = members(lambda x, seed, adam: ArrayStore(x, buffers=[buffers]), 2)
    for _ in range(2):
        step_all(group, 0.004)
        before = total(i, j)
        i.exchange_with(j)
    total_change = np.abs(total(i, j) - before)
    assert total_change[buffers].max() < 1e-5 < np.delete(total_change, buffers).min()
