"""Tests that members on a slow link average where their models are heading, and that nothing else changes."""

import math
from pathlib import Path

import numpy as np
import pytest

import gossip.arrays
from gossip.codec import Float32, Lattice
from gossip.codec.projections import Tensor
from gossip.kernels.blocks import BLOCK
from gossip.rule import Rule
from gossip.rule.look_ahead import LookAhead
from gossip.sim.array_model import ArrayModel
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.own_steps import CopiedSteps, StreamedSteps
from gossip.swarm.mixing.replica import Replica, exchange

ROWS = 16
SIZE = ROWS * BLOCK
ALL = np.arange(ROWS, dtype=np.int32)
SLOW = {"budget": 0.1, "with_projections": False}
norm = np.linalg.norm


class Member:
    """Takes random steps with momentum. Its last block is a buffer."""

    def __init__(self, seed: int, momentum: float = 0.9, budget: float = 0.1, **settings: object) -> None:
        self.x = np.ones(SIZE, np.float32)
        store = ArrayStore(self.x, tensors=[Tensor(0, ROWS, BLOCK)], buffers=[slice(SIZE - BLOCK, SIZE)])
        self.replica = Replica(store, seed, PolicyConfig(rule=Rule(**{"codec": Float32()} | settings)))
        self.replica.policy.rule_state.budget = budget
        self.look_ahead = self.replica.policy.look_ahead = LookAhead(ROWS, CopiedSteps(store))
        self.velocity = np.zeros(SIZE, np.float32)
        self._momentum = momentum
        self._rng = np.random.default_rng(seed)
        self.step(60)

    def step(self, times: int = 1, interval: int = 1) -> None:
        for _ in range(times):
            for _ in range(interval):
                self.velocity = self._momentum * self.velocity + 1e-4 * self._rng.standard_normal(SIZE, np.float32)
                self.x += self.velocity
            self.replica.policy.on_steps(self.replica.store.rule_values, interval, 0.0)


def gap(first: Member, second: Member, steps_ahead: float) -> np.ndarray:
    """Return the difference of the trained values, if both members repeated their last step so many times."""
    return (first.x - second.x + steps_ahead * (first.velocity - second.velocity))[:-BLOCK]


@pytest.mark.parametrize(("momentum", "expected"), [(0.0, 0.0), (0.5, 1.0), (0.8, 4.0), (0.95, 7.0), (-0.5, 0.0)])
def test_member_looks_as_far_ahead_as_its_momentum_will_carry_it(momentum: float, expected: float) -> None:
    assert Member(1, momentum).look_ahead.steps == pytest.approx(expected, rel=0.05, abs=0.02)


def test_steps_that_are_reported_together_are_not_taken_for_one() -> None:
    first, second = Member(1, 1.0), Member(2, 1.0)
    for member in first, second:
        member.step(10, interval=3)
    exchange(first.replica, second.replica, 1.0, **SLOW)
    assert norm(gap(first, second, 7)) < 0.2 * norm(gap(first, second, 0))


@pytest.mark.parametrize(("codec", "left"), [(Float32(), 0.01), (Lattice(), 0.5)])
def test_members_meet_where_they_are_heading_and_keep_their_sum(codec: object, left: float) -> None:
    first, second = Member(1, codec=codec), Member(2, codec=codec)
    total = first.x + second.x
    exchange(first.replica, second.replica, 1.0, bits=8, **SLOW)
    assert norm(gap(first, second, 7)) < left * norm(gap(first, second, 0))
    np.testing.assert_allclose(first.x + second.x, total, atol=1e-6)
    np.testing.assert_allclose(second.replica.store.ref, second.x, atol=1e-6)


def test_buffers_are_averaged_where_they_are() -> None:
    first, second = Member(1), Member(2)
    exchange(first.replica, second.replica, 1.0, **SLOW)
    np.testing.assert_allclose(first.x[-BLOCK:], second.x[-BLOCK:], atol=1e-6)


@pytest.mark.parametrize("settings", [{"budget": math.inf}, {"look_ahead": 0}])
def test_fast_link_or_the_setting_leaves_plain_averaging(settings: dict[str, float]) -> None:
    first, second = Member(1, **settings), Member(2, **settings)
    exchange(first.replica, second.replica, 1.0, with_projections=False)
    np.testing.assert_allclose(first.x, second.x, atol=1e-6)


def test_block_that_was_just_averaged_looks_ahead_little() -> None:
    first, second = Member(1), Member(2)
    exchange(first.replica, second.replica, 1.0, **SLOW)
    for member in first, second:
        member.step()
    exchange(first.replica, second.replica, 1.0, **SLOW)
    assert norm(gap(first, second, 0.6)) < 0.01 * norm(gap(first, second, 7))


@pytest.mark.parametrize("with_projections", [False, True])
def test_what_exchanges_change_is_not_taken_for_a_step(with_projections: bool) -> None:
    first, second = Member(1), Member(2)
    for member in first, second:
        member.replica.policy.controls = member.replica.policy.controls._replace(rank=3)
    exchanged = exchange(first.replica, second.replica, 0.5, budget=10.0, with_projections=with_projections)
    assert exchanged.offer.startswith(b"\xff" * 4) == with_projections
    blocks = np.arange(ROWS - 1, dtype=np.int32)
    for member in first, second:
        member.step()
        before = member.x.copy()
        with member.look_ahead.ahead(blocks, blocks, member.x):
            shift = (member.x - before).reshape(ROWS, BLOCK)[blocks]
        velocity = member.velocity.reshape(ROWS, BLOCK)[blocks]
        assert ((shift * velocity).sum(1) > 0.999 * norm(shift, axis=1) * norm(velocity, axis=1)).all()


@pytest.mark.parametrize("value", [-1.0, math.inf, math.nan])
def test_block_that_the_loop_has_replaced_is_not_moved_ahead(value: float) -> None:
    member = Member(1)
    member.x[:BLOCK] = value
    member.look_ahead.on_steps(member.x, 1, 7.0)
    member.look_ahead.steps = 7.0
    before = member.x.copy()
    blocks = np.arange(2, dtype=np.int32)
    with member.look_ahead.ahead(blocks, blocks, member.x):
        np.testing.assert_array_equal(member.x, before)
    np.testing.assert_array_equal(member.x, before)


def test_offer_leaves_the_model_exactly_as_it_was() -> None:
    member = Member(1)
    before = member.x.copy()
    assert member.replica.offer(1, 1.0, **SLOW)
    np.testing.assert_array_equal(member.x, before)


@pytest.mark.parametrize("event", ["on_pause", "on_new_state"])
def test_member_that_pauses_or_gets_another_model_forgets_its_step(event: str) -> None:
    first, second = Member(1), Member(2)
    for member in first, second:
        getattr(member.replica.policy, event)()
    exchange(first.replica, second.replica, 1.0, **SLOW)
    np.testing.assert_allclose(first.x, second.x, atol=1e-6)


class Streamed(Member):
    """The same member, whose model stays on a device."""

    def __init__(self, seed: int, momentum: float = 0.9, is_asynchronous: bool = False) -> None:
        self.x = np.ones(SIZE, np.float32)
        self.model = ArrayModel(self.x, is_asynchronous=is_asynchronous)
        self.model.trained_blocks -= 1
        self.store = DeviceStore(self.model, seed, lambda: None)
        self.replica = Replica(self.store, seed)
        self.replica.policy.rule_state.budget = 0.1
        self.look_ahead = self.replica.policy.look_ahead = LookAhead(ROWS, StreamedSteps(self.store))
        self.velocity = np.zeros(SIZE, np.float32)
        self._momentum = momentum
        self._rng = np.random.default_rng(seed)
        self.step(200)

    def step(self, times: int = 1, interval: int = 1) -> None:
        for _ in range(times):
            super().step(1, interval)
            self.store.pipeline.steps += interval
            self.between_steps()

    def between_steps(self) -> None:
        self.model.check()
        self.store.pipeline.advance()


@pytest.mark.parametrize("is_asynchronous", [False, True])
@pytest.mark.parametrize(("momentum", "expected"), [(0.0, 0.0), (0.8, 4.0), (0.95, 7.0)])
def test_streamed_member_finds_its_momentum_despite_exchanges(
    momentum: float, expected: float, is_asynchronous: bool
) -> None:
    member = Streamed(1, momentum, is_asynchronous)
    for _ in range(60):
        member.store.submit(ALL, np.full((ROWS, BLOCK), 0.01, np.float32))
        member.step()
    assert member.look_ahead.steps == pytest.approx(expected, rel=0.05, abs=0.02)


@pytest.mark.parametrize("interval", [1, 3])
def test_streamed_members_meet_where_they_are_heading_and_keep_their_sum(interval: int) -> None:
    first, second = members = Streamed(1, 1.0), Streamed(2, 1.0)
    choice = first.replica.choose(1, 1.0, bits=8, by_age=True, **SLOW)
    copy = second.store.fetch(ALL, with_moments=False)
    for member in members:
        member.step(2, interval)
    total = first.x + second.x
    offer = second.replica.decode_offer(first.replica.encode_offer(first.replica.offer_chosen(choice)).body)
    answer, _ = second.replica.respond(offer, copy=copy)
    first.replica.apply(1, first.replica.decode_answer(1, second.replica.encode_answer(answer).body))
    for member in members:
        member.between_steps()
    assert norm(gap(first, second, 7)) < 0.5 * norm(gap(first, second, 0))
    np.testing.assert_allclose(first.x + second.x, total, atol=1e-6)
    assert np.abs(first.x - second.x)[-BLOCK:].mean() < 0.3 * np.abs(gap(first, second, 0)).mean()


@pytest.mark.parametrize("event", ["no step", "download"])
def test_streamed_member_knows_no_step_across_a_wait_or_a_download(event: str) -> None:
    member = Streamed(1)
    copy = member.store.fetch(ALL, with_moments=False)
    member.step()
    if event == "download":
        member.store.pipeline.discard()
        member.step()
    member.between_steps()
    assert copy.result.done() and copy.mean_step() is None


@pytest.mark.parametrize(("momentum", "is_delayed"), [(0.0, False), (0.9, True)])
def test_streamed_member_reads_its_blocks_twice_only_with_momentum(momentum: float, is_delayed: bool) -> None:
    member = Streamed(1, momentum)
    copy = member.store.fetch(ALL, with_moments=False)
    member.step()
    assert copy.result.done() != is_delayed


def test_streamed_member_on_a_fast_link_reads_its_blocks_once_and_holds_no_copy() -> None:
    member = Streamed(1)
    member.replica.policy.rule_state.budget = math.inf
    member.step(5)
    assert member.store.pipeline.is_idle and not member.store.pipeline._copies
    copy = member.store.fetch(ALL, with_moments=False)
    member.step()
    assert copy.result.done()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("upload_bytes_per_s", "is_large_copy", "expected"), [(50_000, False, 7), (math.inf, False, 0), (50_000, True, 0)]
)
def test_loop_looks_ahead_only_on_a_slow_link_and_within_its_memory(
    upload_bytes_per_s: float, is_large_copy: bool, expected: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = Rule(codec=Float32()) if is_large_copy else Rule()
    if is_large_copy:
        monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)
    distances = [0.0]
    ahead = LookAhead.ahead
    monkeypatch.setattr(LookAhead, "ahead", lambda self, *rest: distances.append(self.steps) or ahead(self, *rest))

    def member(number: int) -> tuple[object, ...]:
        direction = 1e-3 * np.random.default_rng(number).standard_normal(100_000, np.float32)
        return np.ones(direction.size, np.float32), lambda x, _: x + direction, lambda _: 1.0

    link = {"upload_bytes_per_s": upload_bytes_per_s, "step_s": 0.05, "folder": tmp_path, "rule": rule}
    gossip.arrays.simulate(member, members=2, steps=120, scaling="none", seed=1, together=True, **link)
    # The median, since the first congestion window limits a fast link too.
    assert len(distances) > 10 and np.median(distances) == expected
