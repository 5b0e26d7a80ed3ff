"""Adam's second moments, averaged with peers of all kinds: no step becomes longer than the learning rate."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from gossip.codec.answer import decode_answer, encode_answer
from gossip.codec.offer import Offer, decode_offer, encode_offer
from gossip.kernels.blocks import BLOCK
from gossip.kernels.momentum import BLOCK_BYTES
from gossip.mixing.mixer import Mixer
from gossip.mixing.second_moments import SecondMoments, least

BLOCKS = 8
DIM = BLOCKS * BLOCK
BETAS, STEPS = (0.9, 0.999), 50


class Node:
    """Gradients of a size of its own for each number, and Adam's moments of them."""

    def __init__(self, seed: int, sizes: np.ndarray, scale: float = 1.0) -> None:
        rng = np.random.default_rng(seed)
        self.x = np.random.default_rng(0).normal(size=DIM).astype(np.float32)
        self.mixer = Mixer(self.x, seed)
        means, squares = np.zeros((2, DIM), np.float32)
        for _ in range(STEPS):
            gradient = (scale * sizes * rng.normal(0.3, 1.0, DIM)).astype(np.float32)
            means += (1 - BETAS[0]) * (gradient - means)
            squares += (1 - BETAS[1]) * (gradient**2 - squares)
        self.moments = SecondMoments(squares, means, least(BETAS, STEPS))

    def step_lengths(self) -> np.ndarray:
        """In learning rates."""
        means = self.moments.means
        assert means is not None
        square = self.moments.squares / (1 - BETAS[1] ** STEPS)
        return np.asarray(np.abs(means / (1 - BETAS[0] ** STEPS)) / np.sqrt(square))

    def offer(self) -> Offer:
        offer = self.mixer.offer(self.x, 1.0, True, self.moments)
        assert offer is not None
        return decode_offer(encode_offer(offer, BLOCKS).body, BLOCKS)


def exchange(one: Node, other: Node) -> int:
    offer = one.offer()
    answer, told = other.mixer.respond(other.x, offer, other.moments)
    answer = decode_answer(encode_answer(answer).body, offer.offered)
    mixed = one.mixer.apply(one.x, offer.offered, answer, one.moments).momentum_mixed
    assert mixed == told.momentum_mixed
    return mixed


@pytest.mark.parametrize("scale", [1.0, 1e-3])
def test_who_has_no_gradients_learns_of_the_others(scale: float) -> None:
    """Also where its loss is a thousandth of theirs, since it is an average there and a sum here."""
    sizes = np.ones(DIM, np.float32)
    sizes[: DIM // 2] = 1e-4
    silent, other = Node(1, sizes, scale), Node(2, sizes[::-1].copy())
    before = silent.moments.squares.copy()
    for _ in range(12):
        assert exchange(silent, other) == BLOCKS
    roots = np.sqrt(silent.moments.squares / before)
    assert np.median(roots[: DIM // 2]) > 3_000, "about as large as where it has gradients"
    assert 0.3 < np.median(roots[DIM // 2 :]) < 1.1


@pytest.mark.parametrize("level", [0, 255])
@pytest.mark.parametrize("code", [1, 200])
def test_a_hostile_peer_makes_no_step_longer_than_four_learning_rates(code: int, level: int) -> None:
    """It may shorten them, but never below those of the largest gradients."""
    victim, liar = Node(1, np.exp2(np.random.default_rng(5).uniform(-6, 0, DIM))), Node(2, np.ones(DIM))
    largest = victim.moments.squares.max()
    for _ in range(40):
        offer = liar.offer()
        assert offer.momentum is not None
        planes = np.full(BLOCKS * BLOCK_BYTES, level, np.uint8)
        forged = replace(offer.momentum, codes=np.full(BLOCKS, code, np.uint8), signs=planes, outer=planes)
        victim.mixer.respond(victim.x, replace(offer, momentum=forged), victim.moments)
        liar.mixer.give_up(offer.blocks)
    assert victim.step_lengths().max() < 4.004
    assert np.isfinite(victim.moments.squares).all() and victim.moments.squares.max() <= 1.001 * largest


def test_who_alone_has_a_steady_gradient_makes_longer_steps_than_the_learning_rate() -> None:
    """Otherwise the mean model would learn this member's classes more slowly the more members there are."""
    sizes = np.ones(DIM, np.float32)
    sizes[: DIM // 2] = 1e-4
    ours, other = Node(1, sizes[::-1].copy()), Node(2, sizes)
    ours.moments.means[:] = np.sqrt(ours.moments.squares / (1 - BETAS[1] ** STEPS))
    exchange(ours, other)
    assert np.median(ours.step_lengths()[: DIM // 2]) == pytest.approx(2.0, rel=0.1)


def test_before_the_first_step_there_is_nothing_to_tell() -> None:
    newcomer, other = Node(1, np.zeros(DIM)), Node(2, np.ones(DIM))
    assert newcomer.offer().momentum is None
    assert exchange(other, newcomer) == 0 and not newcomer.moments.squares.any()
