"""A block that nobody can read any more comes back whole; no single peer can make us take what it likes."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from gossip.codec.answer import Answer, Copies, decode_answer, encode_answer
from gossip.codec.offer import Offer, decode_offer, encode_offer
from gossip.codec.unreadable_blocks import LOST_AFTER
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer, MixStatistics

BLOCKS, STRAYED = 8, 3
HERE = slice(STRAYED * BLOCK, (STRAYED + 1) * BLOCK)


class Node:
    def __init__(self, number: int) -> None:
        rng = np.random.default_rng(number)
        self.key = bytes([16 * number]) * 32  # bytes that are alike in four bits
        self.x = np.random.default_rng(0).normal(0, 0.1, BLOCKS * BLOCK).astype(np.float32)
        self.mixer = Mixer(self.x, number)
        self.x += rng.normal(0, 1e-3, self.x.size).astype(np.float32)

    def answer(self, request: Offer) -> Answer:
        return self.mixer.respond(self.x, request)[0]

    def ask(self, peer: Node, share: float = 1.0) -> MixStatistics:
        """One exchange, through bytes."""
        request = self.mixer.offer(self.x, share, True)
        assert request is not None
        given = peer.answer(decode_offer(encode_offer(request, BLOCKS).body, BLOCKS))
        answer = decode_answer(encode_answer(given).body, request.offered)
        return self.mixer.apply(self.x, request.offered, answer, peer=peer.key)


class Liar(Node):
    """Reads nothing, and gives a million where it is asked for a block."""

    def answer(self, request: Offer) -> Answer:
        n, asked = request.blocks.size, request.offered.lost
        copies = Copies(np.full(asked, 1e6, np.float32), np.full(asked * BLOCK, 127, np.int8)) if asked else None
        return Answer(np.full(n, 100, np.uint8), np.ones(n, np.bool_), np.zeros(n * BLOCK, np.int8), copies=copies)


def swarm(size: int = 5, strayed: int = 1, by: float = 12.0) -> list[Node]:
    """They know each other's ranges; then a block of the first ones runs away."""
    nodes = [Node(number) for number in range(size)]
    for _ in range(3):
        for number, node in enumerate(nodes):
            node.ask(nodes[(number + 1) % size])
    for node in nodes[:strayed]:
        node.x[HERE] += np.random.default_rng(9).normal(0, by, BLOCK).astype(np.float32)
    return nodes


def test_a_strayed_block_comes_back_from_whoever_is_asked_next() -> None:
    one, *others = swarm()
    before = [node.x[HERE].copy() for node in others]
    for peer in others[:LOST_AFTER]:
        one.ask(peer)
    assert one.mixer.coder.lost_blocks().tolist() == [STRAYED] and np.abs(one.x[HERE]).max() > 5
    mixed = one.ask(others[0])
    assert mixed.taken == (STRAYED,) and mixed.failed == 0
    assert np.abs(one.x[HERE] - others[0].x[HERE]).max() < np.abs(others[0].x[HERE]).max() / 250
    assert all(np.abs(node.x[HERE] - then).max() < 0.1 for node, then in zip(others, before, strict=True))
    assert one.ask(others[1]).failed == 0 and not one.mixer.coder.lost_blocks().size


def test_two_that_share_a_strayed_block_do_not_hide_it_from_each_other() -> None:
    """Two of 32 nodes read each other's time and again, and ended 14 points below the others."""
    one, twin, *others = swarm(strayed=2)
    for _ in range(3):
        one.mixer.ranges[STRAYED] = twin.mixer.ranges[STRAYED] = 0.5
        one.ask(twin)
    for peer in [others[0], twin, others[0], twin, others[1], twin, others[2]]:
        assert one.ask(peer).failed == (peer is not twin)
    assert one.ask(others[0]).taken == (STRAYED,)


def test_who_has_lost_it_too_has_nothing_to_give() -> None:
    """It is offered as ever then, until three others could not read it either."""
    one, other, *rest = swarm(strayed=2)
    for peer in rest:
        one.ask(peer)
        other.ask(peer)
    assert one.ask(other).taken == () and not one.mixer.coder.lost_blocks().size
    for peer in rest:
        one.ask(peer)
    assert one.ask(rest[0]).taken == (STRAYED,)


@pytest.mark.parametrize("share", [1.0, 0.25])
def test_a_pair_finds_together_by_itself(share: float) -> None:
    """Neither can know who of them strayed: they widen their ranges and meet in the middle."""
    one, other = swarm(2, by=0.3)
    for _ in range(100):
        one.ask(other, share)
        other.ask(one, share)
    assert np.abs(one.x - other.x).max() < 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_one_liar_never_makes_us_take_a_block(seed: int) -> None:
    """It fails whatever it is offered, so often that honest failures beside its own are to be expected."""
    rng = np.random.default_rng(seed)
    nodes = [*swarm(3, strayed=0), Liar(9)]
    for _ in range(600):
        for node in nodes[:3]:
            node.x += rng.normal(0, 1e-3, node.x.size).astype(np.float32)
            node.ask(rng.choice([other for other in nodes if other is not node]), 0.25)  # type: ignore[arg-type]
    assert max(np.abs(node.x).max() for node in nodes[:3]) < 2


def test_a_copy_far_larger_than_what_it_replaces_is_not_taken() -> None:
    """Whoever is asked last may still be a liar."""
    one, *others = swarm()
    for peer in others[:LOST_AFTER]:
        one.ask(peer)
    assert one.ask(Liar(9)).taken == () and np.abs(one.x).max() < 100


def test_offers_of_others_never_make_a_block_lost() -> None:
    liars = [Node(number) for number in range(5, 10)]
    one = Node(1)
    for liar in liars * 3:
        request = liar.mixer.offer(liar.x, 1.0, False)
        assert request is not None
        one.mixer.respond(one.x, replace(request, checks=request.checks + np.uint16(1)))
    assert not one.mixer.coder.lost_blocks().size
