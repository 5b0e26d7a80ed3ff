"""Tests of the choice of exchange partners, and of the cycle in which each block visits them."""

from __future__ import annotations

import random
from collections import Counter

import numpy as np
import pytest

from gossip.protocol.exchanging.partners import Partners
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import Membership
from gossip.rule.candidates import Candidates, tag_of

ME, *OTHERS = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))


def members(own: bytes = ME, others: list[bytes] = OTHERS) -> Membership:
    """Return a member table in which all `others` are training."""
    table = Membership(own, "m:1", random.Random(1))
    for key in others:
        table.on_updates(key, (Update(key, "", 0, State.ALIVE, Status(1, phase=Phase.TRAINING)),), 0.0)
    return table


def test_who_has_an_open_exchange_is_asked_only_if_nobody_else_can_be() -> None:
    """Its answer is on the way, and a second exchange would halve a difference that is gone by then."""
    partners = Partners(members(), random.Random(1))
    a, b, c = OTHERS
    assert {partners.choose(OTHERS, busy=[a, b]) for _ in range(50)} == {c}
    assert {partners.choose(OTHERS, busy=OTHERS) for _ in range(50)} == {a, b, c}
    assert partners.choose([]) is None


def test_the_others_are_asked_equally_often() -> None:
    partners = Partners(members(), random.Random(1))
    asked = Counter(partners.choose(OTHERS) for _ in range(3_000))
    assert all(900 < asked[key] < 1_100 for key in OTHERS)


@pytest.mark.parametrize("count", [2, 4, 8])
def test_blocks_that_follow_their_turns_are_averaged_in_perfect_matchings_with_everybody(count: int) -> None:
    keys, blocks = [bytes([number]) * 32 for number in range(count)], 30
    peers = {key: [other for other in keys if other != key] for key in keys}
    partners = {key: Partners(members(key, peers[key]), random.Random(1)) for key in keys}
    last = {key: np.zeros(blocks, np.int32) for key in keys}
    history = []
    for _ in range(count - 1):
        after, exchanges = {key: tags.copy() for key, tags in last.items()}, Counter()
        for key in keys:
            for peer in peers[key]:
                turn = partners[key].turn_of(peer, peers[key])
                due = Candidates.of(slice(0, blocks), np.zeros(blocks), last[key], 0.01, peer, turn).is_turn
                after[key][due], after[peer][due] = tag_of(peer), tag_of(key)
                exchanges.update((side, block) for side in (key, peer) for block in np.flatnonzero(due))
        assert len(exchanges) == count * blocks and set(exchanges.values()) == {1}
        last = after
        history.append(last[keys[0]])
    assert all(len(set(tags)) == count - 1 for tags in np.transpose(history))


def test_turns_count_less_in_large_offers_and_a_lost_partner_stops_no_block() -> None:
    partners, gone = Partners(members(), random.Random(1)), np.full(12, tag_of(b"gone"), np.int32)

    def weights(share: float, peer: bytes) -> np.ndarray:
        turn = partners.turn_of(peer, OTHERS)
        return Candidates.of(slice(0, 12), np.zeros(12), gone, share, peer, turn).weights()

    assert sum((weights(0.01, peer) == 1).sum() for peer in OTHERS) == 6, "the peers offer the other half"
    assert [weights(share, OTHERS[0]).min() for share in (0.01, 0.1, 0.5)] == pytest.approx([0.03, 0.18, 1])
