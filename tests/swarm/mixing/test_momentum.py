"""Tests that exchanges average the momentum of their blocks without bias, and without affecting the parameters.

A block's *peak* is its largest magnitude.
"""

from dataclasses import replace

import numpy as np
import pytest

from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.codec.answer import encode_answer
from gossip.codec.offer import encode_offer
from gossip.data.recipes import find_recipe
from gossip.data.store import Dataset, load_dataset
from gossip.kernels.blocks import BLOCK
from gossip.node.effect_stages import EffectStages, is_effect_result
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.replica import Incoming
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Header, PayloadKind
from tests.swarm.mixing.members import BLOCKS, DIM, Member

START = np.random.default_rng(0).normal(size=DIM)


def member(seed: int, has_momentum: bool = True) -> Member:
    """Return a member with random momentum. It uses `ArrayStore`, because `DeviceStore` does not exchange momentum."""
    momentum = np.random.default_rng([2, seed]).normal(size=DIM).astype(np.float32) if has_momentum else None
    new_member = Member(lambda x, *_: ArrayStore(x, ExternalOptimizerState(momentum)), START, seed)
    new_member.step(0.01)
    return new_member


def member_momentum(member: Member) -> np.ndarray:
    return member.replica.store.momentum


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_momentum_moves_to_the_midpoint_on_average(seed: int) -> None:
    """Quantisation is unbiased: over many pairs with the same momenta, each side's mean result is the midpoint."""
    first_momentum, second_momentum = (
        np.random.default_rng(seed + n).normal(size=DIM).astype(np.float32) for n in (0, 100)
    )
    middle = (first_momentum + second_momentum) / 2
    pairs = 60
    results: list[list[np.ndarray]] = [[], []]
    for pair in range(pairs):
        i, j = member(1_000 * seed + pair), member(1_000 * seed + pair + 500)
        member_momentum(i)[:] = first_momentum
        member_momentum(j)[:] = second_momentum
        offer = i.offer(with_moments=True)
        answer, statistics = j.respond(offer)
        assert statistics.momentum_mixed == i.apply(answer).momentum_mixed == BLOCKS
        results[0].append(member_momentum(i))
        results[1].append(member_momentum(j))
    peaks = [np.repeat(np.abs(m).reshape(-1, BLOCK).max(1), BLOCK) for m in (first_momentum, second_momentum)]
    # Averaging halves the peer's rounding error, which is uniform within half a quantisation step. The result is
    # clipped at the block's own peak, so the bias is checked only for values that cannot be clipped.
    for side, own_peak, peer_peak in ((0, *peaks), (1, *peaks[::-1])):
        error_max = peer_peak * 2**0.25 / 6
        is_unclipped = np.abs(middle) + error_max < own_peak
        assert is_unclipped.mean() > 0.5
        bias = np.mean(results[side], 0) - middle
        assert np.all(np.abs(bias[is_unclipped]) <= 6 * error_max[is_unclipped] / np.sqrt(3 * pairs))


def test_momentum_does_not_change_the_update() -> None:
    """The parameter update must preserve the pair's sum, whether or not momentum is averaged."""
    results = []
    for has_momentum in (True, False):
        i, j = member(1, has_momentum), member(2, has_momentum)
        for _ in range(5):
            offer = i.offer(with_moments=True)
            i.apply(j.respond(offer)[0])
        results.append((i.x, j.x, i.ranges, j.replica.store.ref))
    assert all(np.array_equal(a, b) for a, b in zip(*results, strict=True))


def test_answer_holds_the_momentum_from_before_mixing() -> None:
    """If the peer answered with its averaged momentum, the offerer would move only a quarter of the way, not half."""
    i, j = member(1), member(2)
    member_momentum(i)[:] = 1.0
    member_momentum(j)[:] = -1.0
    answer, _ = j.respond(i.offer(with_moments=True))
    assert answer.momentum is not None
    positive_share = np.unpackbits(answer.momentum.signs).mean()
    assert positive_share == 0.0, "the momentum before mixing is entirely negative"
    assert np.abs(member_momentum(j).mean()) < 0.1


def test_failed_blocks_keep_their_momentum_on_both_sides() -> None:
    i, j = member(1), member(2)
    offer = i.offer(with_moments=True)
    offer.checks[[3, 8]] ^= 1  # corrupt two checksums
    before = [member_momentum(partner).copy().reshape(-1, BLOCK) for partner in (i, j)]
    answer, statistics = j.respond(offer)
    assert (statistics.failed, statistics.momentum_mixed) == (2, BLOCKS - 2)
    assert i.apply(answer).momentum_mixed == BLOCKS - 2
    for partner, old in zip((i, j), before, strict=True):
        is_unchanged = (member_momentum(partner).reshape(-1, BLOCK) == old).all(1)
        assert np.flatnonzero(is_unchanged).tolist() == [3, 8]


def test_late_answer_drops_its_momentum() -> None:
    """The parameter update applies however late it is, but momentum is stale after about ten steps."""
    i, j = member(1), member(2)
    offer = i.offer(with_moments=True)
    answer, _ = j.respond(offer)
    i.replica.give_up(1)
    x, momentum = i.x.copy(), member_momentum(i).copy()
    assert i.apply(answer).momentum_mixed == 0
    assert np.array_equal(member_momentum(i), momentum)
    assert not np.array_equal(i.x, x)


def test_peer_without_momentum_answers_without_it() -> None:
    i, j = member(1), member(2, has_momentum=False)
    offer = i.offer(with_moments=True)
    answer, statistics = j.respond(offer)
    assert answer.momentum is None
    assert (statistics.momentum_mixed, i.apply(answer).momentum_mixed) == (0, 0)


def test_the_same_seeds_send_the_same_bytes() -> None:
    """Runs are reproducible, and every message has its own random seed."""
    runs = []
    for _ in range(2):
        i = member(1)
        j = member(2)
        bodies = []
        for _ in range(4):
            offer = i.offer(with_moments=True)
            answer, _ = j.respond(offer)
            i.apply(answer)
            bodies += [encode_offer(offer, BLOCKS).body, encode_answer(answer).body]
            assert offer.momentum is not None and answer.momentum is not None
            bodies += [offer.momentum.key, answer.momentum.key]
        runs.append([*bodies, member_momentum(i).tobytes(), member_momentum(j).tobytes()])
    assert runs[0] == runs[1]
    keys = [key for key in runs[0] if isinstance(key, int)]
    assert len(set(keys)) == 8


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_forged_momentum_never_raises_a_blocks_peak(seed: int) -> None:
    """Whatever a peer sends in an offer or an answer, momentum stays within the peak from our own gradients."""
    rng = np.random.default_rng(seed)
    victim, liar = member(seed), member(seed + 50)
    peaks = np.abs(member_momentum(victim)).reshape(-1, BLOCK).max(1)
    for _ in range(200):
        offer = liar.offer(with_moments=True)
        assert offer.momentum is not None
        codes = np.clip(offer.momentum.codes + rng.integers(-2, 14, BLOCKS), 0, 200).astype(np.uint8)
        planes = np.full((2, DIM // 8), rng.choice([0, 255]), np.uint8)
        forged = replace(offer.momentum, codes=codes, signs=planes[0], magnitude_bits=planes[1] | 255)
        answer, _ = victim.respond(replace(offer, momentum=forged))
        liar.replica.forget(1)
        victim.offer(with_moments=True)
        victim.replica.apply(1, Incoming(replace(answer, failed=np.zeros(BLOCKS, np.bool_), momentum=forged)))
        assert np.all(np.abs(member_momentum(victim)).reshape(-1, BLOCK).max(1) <= peaks)


# -- The trainer ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def glyphs() -> Dataset:
    return load_dataset(find_recipe("glyphs"))


def make_trainer(dataset: Dataset, order_seed: int, momentum: float = 0.9) -> Trainer:
    recipe = find_recipe("glyphs")
    model = build_model(resolve_layers(preset_layers("mlp"), recipe.shape, 10), recipe.mean, recipe.std)
    spec = TrainSpec(samples=10_000, momentum=momentum)
    trainer = Trainer(spec, 1, model, dataset, np.arange(500), order_seed=order_seed)
    for _ in range(4):
        trainer.step()
    return trainer


def run_effect(trainer: Trainer, effect: ev.Effect) -> ev.Input:
    """Carry out a command from the node's protocol logic on this trainer, and return the resulting event."""
    value = None
    for stage in EffectStages(trainer).chain(effect):
        value = stage.work(value)
        if is_effect_result(value):
            break
    return value


def trainer_momentum(trainer: Trainer) -> np.ndarray:
    assert trainer.optimizer.momentum is not None
    return trainer.optimizer.momentum


def exchange(offerer: Trainer, responder: Trainer, with_momentum: bool) -> tuple[ev.Input, ev.Input]:
    offer = run_effect(
        offerer, ev.PickBlocks(exchange_id=7, fraction=0.5, skip_in_flight=False, with_momentum=with_momentum)
    )
    assert isinstance(offer, ev.OfferReady) and offer.body is not None
    answer = run_effect(
        responder, ev.Respond(b"a", Header(PayloadKind.OFFER, incarnation=0, number=7, step=0), offer.body)
    )
    assert isinstance(answer, ev.AnswerReady)
    return answer, run_effect(
        offerer, ev.Apply(b"b", Header(PayloadKind.ANSWER, incarnation=0, number=7, step=0), answer.body)
    )


def test_an_exchange_averages_momentum_when_the_offer_says_so(glyphs: Dataset) -> None:
    offerer, responder = make_trainer(glyphs, 1), make_trainer(glyphs, 2)
    for with_momentum in (False, True):
        before = [trainer_momentum(trainer).copy() for trainer in (offerer, responder)]
        answer, mixed = exchange(offerer, responder, with_momentum)
        assert isinstance(answer, ev.AnswerReady) and isinstance(mixed, ev.Mixed)
        assert bool(answer.momentum_mixed) is bool(mixed.momentum_mixed) is with_momentum
        for trainer, old in zip((offerer, responder), before, strict=True):
            assert np.array_equal(trainer_momentum(trainer), old) is not with_momentum
            assert not trainer_momentum(trainer)[trainer.model.dim :].any(), "padding stays 0"


def test_a_trainer_without_momentum_neither_sends_nor_uses_it(glyphs: Dataset) -> None:
    """With momentum 0 the buffer holds the last gradient, which must not be shared."""
    offerer, responder = make_trainer(glyphs, 1, momentum=0.0), make_trainer(glyphs, 2)
    offer = offerer.replica.offer(7, 0.5, with_moments=True, with_projections=False)
    assert offer is not None and offer.part.momentum is None
    offer = responder.replica.offer(8, 0.5, with_moments=True, with_projections=False)
    assert offer is not None and offer.part.momentum is not None
    before = trainer_momentum(offerer).copy()
    answer, _ = offerer.replica.respond(Incoming(offer.part))
    assert answer.part.momentum is None
    assert np.array_equal(trainer_momentum(offerer), before)
