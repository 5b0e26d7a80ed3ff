"""Tests low-rank averaging, in which two members average their weight matrices along a few directions.

Offers and answers also carry the matrices' *projections* on these directions, and may carry the row and column means of
Adam's second moments.
"""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.optimizer import Optimizer
from gossip.codec import Float32
from gossip.codec.projections import PARAMETERS_MAX, Group, Tensor, attach, detach
from gossip.kernels import low_rank as kernels
from gossip.kernels.segments import SEGMENT, TRAINED
from gossip.node.trainer import WorkerThread
from gossip.rule import Rule, factored_moments
from gossip.rule.low_rank import LowRank
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.frozen import Frozen
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.interface import events as ev
from tests.rule.exchanges import apply, exchange, offer, respond

ROWS = 64
COLUMNS = 99
SIZE = ROWS * (COLUMNS + 1)
ONE_BLOCK = 0.01  # a fraction of the model so small that an offer holds a single block
TENSORS = [Tensor(0, ROWS, COLUMNS), Tensor(ROWS * COLUMNS, ROWS, 1)]
norm = np.linalg.norm


def member(seed: int, optimizer: str = "sgd", trained: int = SIZE) -> Any:
    """Return a member with one dense layer, after one optimizer step.

    Each gradient is outer(errors, inputs) with the same inputs, so two members' weights differ by a rank-1 matrix.
    """
    x = np.ones(SIZE, np.float32)
    segments = np.array([(0, trained, TRAINED)], SEGMENT)
    state = Optimizer(TrainSpec(optimizer=optimizer, weight_decay=0.0), segments, SIZE)
    store = ArrayStore(x, state, Frozen(segments, SIZE), shares_momentum=optimizer == "sgd", tensors=TENSORS)
    replica = Replica(store, seed, PolicyConfig(rule=Rule(codec=Float32())))
    errors = np.random.default_rng(seed).standard_normal(ROWS)
    state.step(x, np.append(np.outer(errors, np.linspace(1, 2, COLUMNS)), errors).astype(np.float32), 0.01)
    return SimpleNamespace(replica=replica, store_thread=WorkerThread.TRAINER, steps=1, x=x, **state.arrays)


def test_the_kernels_are_matrix_products() -> None:
    rng = np.random.default_rng(1)
    shapes = Group([Tensor(0, 5, 7)], 0, 1, 3).shapes
    x, q, p = (rng.standard_normal(shape, np.float32) for shape in ((5, 7), (3, 7), (3, 5)))
    for origin, a in (kernels.NO_ORIGIN, x), (np.ones(x.size, np.float32), x - 1):
        result = kernels.power_step(shapes, x.ravel(), q.ravel(), origin)
        np.testing.assert_allclose(result, (q @ a.T @ a).ravel(), atol=1e-4)  # float32 sums of up to 70
    q[2] = q[0] - q[1]
    kernels.orthonormalise(shapes, q.ravel())
    np.testing.assert_allclose(q @ q.T, np.diag([1, 1, 0]), atol=1e-5)
    kernels.project(shapes, x.ravel(), q.ravel(), p.ravel())
    expected = x + x @ q.T @ q
    kernels.add_product(shapes, x.ravel(), q.ravel(), p.ravel())
    np.testing.assert_allclose(x, expected, atol=1e-5)


@pytest.mark.parametrize("name", ["x", "momentum"])
def test_rank_1_averaging_removes_most_of_the_difference_and_keeps_the_sum(name: str) -> None:
    i, j = member(1), member(2)
    i_values, j_values = getattr(i, name), getattr(j, name)
    total = i_values + j_values
    distance = norm(i_values - j_values)
    exchange(i, j, ONE_BLOCK)
    assert norm(i_values - j_values) < 0.4 * distance
    np.testing.assert_allclose(i_values + j_values, total, atol=1e-5)


def test_a_stale_answer_is_brought_up_to_date_for_the_momentum_too() -> None:
    i, j = member(1), member(2)
    i.replica.policy.rule_state.round_trip = 2
    momentum, peer = i.replica.store.momentum, j.replica.store.momentum.copy()
    distance = norm(momentum - peer)
    answer = respond(j, offer(i, ONE_BLOCK)).body
    momentum[:] = peer
    apply(i, answer)
    assert norm(momentum - peer) < 0.05 * distance


@pytest.mark.parametrize("round_trip", [1, 2, 32])
def test_a_delayed_answer_does_not_repeat_a_correction_that_was_made_meanwhile(round_trip: int) -> None:
    i, j = member(1), member(2)
    i.replica.policy.rule_state.round_trip = round_trip
    peer = j.x.copy()
    distance = norm(i.x - j.x)
    answer = respond(j, offer(i, ONE_BLOCK)).body
    i.x[:] = peer  # as if other exchanges had already moved this member to the peer's values
    apply(i, answer)
    assert (norm(i.x - peer) < 0.2 * distance) == (round_trip > 1)


def test_projections_do_not_overshoot_after_all_blocks_were_averaged() -> None:
    i, j = member(1), member(2)
    exchange(i, j, 1.0)
    np.testing.assert_allclose(i.x, j.x, atol=1e-5)


def test_frozen_tensor_is_unchanged() -> None:
    i, j = (member(seed, trained=ROWS * COLUMNS) for seed in (1, 2))
    i.x[-ROWS:] = 5.0
    exchange(i, j, ONE_BLOCK)
    assert (i.x[-ROWS:] == 5.0).all() and (j.x[-ROWS:] == 1.0).all()


def test_update_from_forged_projections_is_limited_by_the_distance_between_blocks() -> None:
    liar, j = member(1), member(2)
    liar.x *= 1000
    liar.momentum *= 1000
    before = j.x.copy()
    momentum = norm(j.momentum)
    respond(j, attach(detach(offer(liar, ONE_BLOCK))[0], offer(member(1), ONE_BLOCK, projections=False)))
    assert norm(j.x - before) < 2 * norm(member(1).x - before) and norm(j.momentum) < 1.01 * momentum


def test_second_moments_are_averaged_regardless_of_loss_scale() -> None:
    i, j = member(1, "adamw"), member(2, "adamw")
    j.square *= 1e4  # `square` holds Adam's second moments
    i_values = i.square[:-ROWS]
    j_values = j.square[:-ROWS]
    means = i_values.mean(), j_values.mean()
    exchange(i, j, ONE_BLOCK, moments=True)
    assert (i_values.mean(), j_values.mean()) == pytest.approx(means, rel=1e-3)
    np.testing.assert_allclose(i_values / means[0], j_values / means[1], rtol=0.15)


@pytest.mark.parametrize("optimizers", [("sgd", "adamw"), ("adamw", "sgd")])
def test_members_with_different_optimizers_do_not_average_optimizer_state(optimizers: tuple[str, str]) -> None:
    i, j = (member(seed, name) for seed, name in enumerate(optimizers))
    moments = [partner.square if hasattr(partner, "square") else partner.momentum for partner in (i, j)]
    before = np.array(moments)
    distance = norm(i.x - j.x)
    exchange(i, j, ONE_BLOCK, moments=optimizers[0] == "adamw")
    assert np.array_equal(moments, before) and norm(i.x - j.x) < 0.7 * distance


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
@pytest.mark.parametrize("is_answer", [False, True])
def test_damaged_projections_are_refused_or_harmless(optimizer: str, is_answer: bool) -> None:
    rng = np.random.default_rng(1)
    refused = 0
    for number in range(40):
        i, j = member(1, optimizer), member(2, optimizer)
        body = offer(i, ONE_BLOCK, moments=optimizer == "adamw")
        data, blocks = detach(respond(j, body).body if is_answer else body)
        # The first 14 cases corrupt each of the first bytes, later cases a random position. Cases above 30 truncate.
        offset = number if number < 14 else rng.integers(1, len(data) - 8)
        data = data[:offset] if number > 30 else data[:offset] + rng.bytes(8) + data[offset + 8 :]
        victim, receive = (i, apply) if is_answer else (j, respond)
        before = victim.x.copy()
        is_refused = isinstance(receive(victim, attach(data, blocks)), ev.PayloadUnreadable)
        if is_refused:
            refused += 1
        assert norm(victim.x - before) <= (0.0 if is_refused else 3.0), number
        assert all(np.isfinite(array).all() for array in victim.replica.arrays().values()), number
    assert 0 < refused < 40


def test_projections_that_were_not_asked_for_are_refused() -> None:
    i = member(1)
    offer(i, ONE_BLOCK, projections=False)
    assert "had none" in apply(i, respond(member(2), offer(member(1), ONE_BLOCK)).body).reason


def test_next_group_cycles_through_tensors_and_skips_oversized_tensor() -> None:
    tensors = [*TENSORS, Tensor(SIZE, 4096, 2048), Tensor(SIZE + 2 * PARAMETERS_MAX, 8, 1)]
    low_rank = LowRank(tensors, 1)
    groups = [low_rank.next_group(2, 10**6) for _ in range(4)]
    # A group's key is (index of its first tensor, number of tensors, rank).
    assert [group and group.key for group in groups] == [(0, 2, 2), None, (3, 1, 2), (0, 2, 2)]
    assert not low_rank.every_tensor_fits(2)


def test_second_moments_move_halfway_to_the_peers_pattern() -> None:
    rng = np.random.default_rng(0)
    rows, columns = rng.uniform(1, 9, ROWS), rng.uniform(1, 9, COLUMNS)
    peer = np.outer(rows, columns)
    own = rng.uniform(1, 2, (ROWS, COLUMNS)).astype(np.float32)
    expected = (own + own.mean() * peer / peer.mean()) / 2
    group = Group(TENSORS, 0, 1, 1)
    factored_moments.average(own.ravel(), group, factored_moments.encode(peer.astype(np.float32).ravel(), group))
    np.testing.assert_allclose(own, expected, rtol=0.08)  # each factor is rounded by up to 4 %
