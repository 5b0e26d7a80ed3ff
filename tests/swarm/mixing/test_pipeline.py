"""Tests the queues between a streamed model and the threads that average copies of its blocks."""

from typing import Any

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.sim.array_model import ArrayModel
from gossip.swarm.mixing.device_store import DeviceStore
from gossip.swarm.mixing.moments import MomentExchanges
from gossip.swarm.mixing.pipeline import Change, Copy, Pipeline
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.mixing.statistics import ExchangeCounts

BLOCKS = 12
ALL = np.arange(BLOCKS, dtype=np.int32)


class Loop:
    """A model of zeros, whose pipeline advances only when the test says so."""

    def __init__(self, is_asynchronous: bool = True) -> None:
        self.rows = np.zeros((BLOCKS, BLOCK), np.float32)
        self.model = ArrayModel(self.rows.reshape(-1), is_asynchronous=is_asynchronous)
        self.pipeline = Pipeline(self.model, lambda: None)

    def between_steps(self) -> None:
        self.model.check()
        self.pipeline.advance()


def ones(blocks: np.ndarray) -> Change:
    return Change(blocks, np.ones((blocks.size, BLOCK), np.float32))


@pytest.mark.parametrize("is_asynchronous", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_a_copy_has_every_earlier_change_exactly_once(is_asynchronous: bool, seed: int) -> None:
    """Exchanges overlap at random, and each adds 1 to its blocks."""
    rng = np.random.default_rng(seed)
    loop = Loop(is_asynchronous)
    expected = np.zeros(BLOCKS)
    copies: list[Copy] = []
    for action in rng.integers(4, size=400):
        complete = [copy for copy in copies if copy.result.done()]
        if action == 0:
            loop.between_steps()
        elif action == 1:
            copies.append(loop.pipeline.copy(np.sort(rng.permutation(ALL)[: rng.integers(1, 7)])))
        elif complete:
            copies.remove(copy := complete[rng.integers(len(complete))])
            assert (copy.values() == expected[copy.blocks, None]).all()
            copy.values()[:] = 1.0
            loop.pipeline.release(copy, copy.blocks)
            expected[copy.blocks] += 1
    loop.between_steps()
    assert expected.sum() > 100 and (loop.rows == expected[:, None]).all()


def test_a_copy_from_a_gpu_is_complete_a_step_later_and_lacks_that_step() -> None:
    loop = Loop()
    copy = loop.pipeline.copy(ALL)
    loop.between_steps()
    assert not copy.result.done() and not loop.pipeline.has_work and not loop.pipeline.is_idle
    loop.rows += 1.0
    loop.between_steps()
    assert not copy.values().any() and loop.pipeline.is_idle


def test_buffers_are_reused_and_spare_ones_are_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Loop(is_asynchronous=False)
    sizes = []
    monkeypatch.setattr(loop.model, "buffer", lambda size: sizes.append(size) or np.empty(size, np.float32))
    for count in [8, 1, 1, 1] * 2 + [1] * 60:
        copies = [loop.pipeline.copy(ALL) for _ in range(count)]
        loop.pipeline.steps += 1
        loop.between_steps()
        for copy in copies:
            loop.pipeline.release(copy, ALL)
    assert len(sizes) == 8 and sum(map(len, loop.pipeline._free_buffers.values())) == 2


def test_changes_for_a_replaced_or_final_model_are_dropped() -> None:
    loop = Loop(is_asynchronous=False)
    started = loop.pipeline.copy(ALL)
    loop.between_steps()
    waiting = loop.pipeline.copy(ALL)
    loop.pipeline.submit(ones(ALL))
    loop.pipeline.discard()
    loop.between_steps()
    assert started.is_outdated and not waiting.is_outdated and not waiting.values().any()
    loop.pipeline.accepts_changes = False
    loop.pipeline.submit(ones(ALL))
    loop.between_steps()
    assert not loop.rows.any()


@pytest.mark.parametrize("method", ["add", "start_read"])
def test_an_interrupted_turn_goes_on_and_adds_nothing_twice(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*arguments: Any) -> None:
        original(*arguments)
        raise KeyboardInterrupt

    loop = Loop(is_asynchronous=False)
    original = getattr(loop.model, method)
    for _ in range(2):
        loop.pipeline.submit(ones(ALL))
    copy = loop.pipeline.copy(ALL)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(loop.model, method, interrupted)
        loop.between_steps()
    loop.between_steps()
    assert (loop.rows == 2).all() and (copy.values() == 2).all()


def replica_of(x: np.ndarray, seed: int) -> Any:
    return Replica(DeviceStore(ArrayModel(x), seed, lambda: None), seed)


@pytest.mark.parametrize("is_late", [False, True])
def test_an_answer_needs_no_second_copy_unless_it_is_late(is_late: bool) -> None:
    a, b = models = np.ones((2, BLOCKS * BLOCK), np.float32)
    offerer, responder = map(replica_of, models, (1, 2), strict=True)
    a += np.random.default_rng(0).choice(np.float32([-0.01, 0.01]), a.size)
    total = a + b
    choice = offerer.choose(7, 1.0)
    offerer.store.pipeline.advance()
    offer = responder.decode_offer(offerer.encode_offer(offerer.offer_chosen(choice)).body)
    responder.coder.allow(ALL, np.float32(0.01))
    copy = responder.fetch_to_respond(offer, False)
    responder.store.pipeline.advance()
    body = responder.encode_answer(responder.respond(offer, copy=copy)[0]).body
    if is_late:
        offerer.give_up(7)
    assert offerer.fetch_to_apply(7).result.done() != is_late
    offerer.store.pipeline.advance()
    offerer.apply(7, offerer.decode_answer(7, body))
    assert (b == 1).all(), "only the loop's thread changes the model"
    for replica in offerer, responder:
        replica.store.pipeline.advance()
        assert not replica.store.pipeline._copies
    assert np.allclose(a + b, total, atol=1e-6) and np.median(np.abs(a - b)) < 0.005


def test_blocks_chosen_by_age_take_turns_without_a_survey() -> None:
    replica = replica_of(np.ones(BLOCKS * BLOCK, np.float32), 1)
    chosen = [replica.choose(number, 1 / 3, by_age=True).copy.blocks for number in range(3)]
    assert sorted(np.concatenate(chosen)) == ALL.tolist() and replica.choose(3, 1 / 3, by_age=True) is None
    replica.store.pipeline.advance()
    assert replica.store.pipeline.moved_values == BLOCKS * BLOCK


@pytest.mark.parametrize(("period", "expected"), [(7.5, 10), (60, 20), (float("inf"), 20)])
def test_second_moments_go_with_more_offers_as_the_period_grows_but_only_up_to_a_share(
    period: float, expected: int
) -> None:
    moments = MomentExchanges(DeviceStore(Loop().model, 0), ExchangeCounts(), 0)
    assert sum(moments.are_square_means_due(period, share_max=0.25) for _ in range(80)) == expected
