"""Without samples to judge by, a peer that always makes long moves is cut short; honest ones that are far are not."""

from __future__ import annotations

import random
from collections.abc import Mapping

import pytest

from gossip.training.long_moves import LONGEST, REMEMBERED, SHORTEST, LongMoves

PEERS = [f"peer {number}".encode() for number in range(9)]
BLOCKS = 40


def after(moves: LongMoves, lengths: Mapping[bytes, float], first_weighs: float = 1.0) -> LongMoves:
    """When nothing else is remembered. Lengths vary as honest ones do, around these or 1. The first may move seldom."""
    draw = random.Random(1)
    for peer in draw.choices(PEERS, [first_weighs] + [1.0] * (len(PEERS) - 1), k=2 * REMEMBERED):
        moves.share_of(peer, lengths.get(peer, 1.0) * draw.lognormvariate(0.0, 0.3), BLOCKS)
    return moves


def left_of_a_long_move(moves: LongMoves, peer: bytes) -> float:
    return 10.0 * moves.share_of(peer, 10.0, BLOCKS)


@pytest.mark.parametrize("bad", [1, 2, 3])
def test_up_to_a_third_of_the_peers_are_cut_short_for_their_habit(bad: int) -> None:
    moves = after(LongMoves(), dict.fromkeys(PEERS[:bad], 2.5))
    left = [left_of_a_long_move(moves, peer) for peer in PEERS]
    assert left == pytest.approx([SHORTEST] * bad + [LONGEST] * (len(PEERS) - bad))


def test_one_wild_move_makes_no_habit() -> None:
    moves = LongMoves()
    assert moves.share_of(PEERS[0], 1e6, BLOCKS) == pytest.approx(LONGEST / 1e6)
    assert {moves.share_of(peer, 1.0, BLOCKS) for peer in PEERS * 4} == {1.0}


def test_a_peer_that_has_come_near_again_is_followed_as_before() -> None:
    moves = after(after(LongMoves(), {PEERS[0]: 5.0}), {})
    assert left_of_a_long_move(moves, PEERS[0]) == pytest.approx(LONGEST)


def test_a_member_on_a_slow_line_may_be_far_away() -> None:
    moves = after(LongMoves(), {PEERS[0]: 3.0}, first_weighs=0.2)
    assert left_of_a_long_move(moves, PEERS[0]) == pytest.approx(LONGEST)


def test_so_may_the_other_half_of_a_swarm_that_was_split() -> None:
    moves = after(LongMoves(), dict.fromkeys(PEERS[:4], 5.0))
    assert [left_of_a_long_move(moves, peer) for peer in PEERS[:4]] == pytest.approx([LONGEST] * 4)
