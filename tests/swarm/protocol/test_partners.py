"""Tests of how a node chooses the partner for an exchange.

The partner is random, but each *block* of parameters is averaged with a node's partners in a fixed cyclic order.
"""

import random
from collections import Counter

import numpy as np
import pytest

from gossip.rule.candidates import Candidates, peer_tag
from gossip.swarm.protocol.exchanging.partners import Partners
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership

ME, *OTHERS = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))


def make_membership(own_key: bytes = ME, others: list[bytes] = OTHERS) -> Membership:
    """Return a member table in which all `others` are training."""
    table = Membership(own_key, "m:1", random.Random(1))
    for key in others:
        table.on_updates(key, (Update(key, "", 0, State.ALIVE, Status(1, phase=Phase.TRAINING)),), now=0.0)
    return table


def test_peer_with_open_exchange_is_chosen_only_as_last_resort() -> None:
    """A second exchange with the same peer would use stale values, and correct the same difference twice."""
    partners = Partners(make_membership(), random.Random(1))
    a, b, c = OTHERS
    assert {partners.choose(OTHERS, busy=[a, b]) for _ in range(50)} == {c}
    assert {partners.choose(OTHERS, busy=OTHERS) for _ in range(50)} == {a, b, c}
    assert partners.choose([]) is None


def test_partners_are_chosen_uniformly() -> None:
    partners = Partners(make_membership(), random.Random(1))
    counts = Counter(partners.choose(OTHERS) for _ in range(3_000))
    assert all(900 < counts[key] < 1_100 for key in OTHERS)


@pytest.mark.parametrize("count", [2, 4, 8])
def test_partner_cycle_averages_each_block_in_perfect_matchings(count: int) -> None:
    """In each round, every node averages every block exactly once, and each round uses a different partner."""
    keys = [bytes([number]) * 32 for number in range(count)]
    blocks = 30
    peers = {key: [other for other in keys if other != key] for key in keys}
    partners = {key: Partners(make_membership(key, peers[key]), random.Random(1)) for key in keys}
    last_partner = {key: np.zeros(blocks, np.int32) for key in keys}
    history = []
    for _ in range(count - 1):
        next_partner = {key: tags.copy() for key, tags in last_partner.items()}
        exchanges = Counter()
        for key in keys:
            for peer in peers[key]:
                turn = partners[key].turn_of(peer, peers[key])
                is_turn_mask = Candidates.of(
                    slice(0, blocks), np.zeros(blocks), last_partner[key], 0.01, peer, turn
                ).is_turn
                next_partner[key][is_turn_mask] = peer_tag(peer)
                next_partner[peer][is_turn_mask] = peer_tag(key)
                exchanges.update((side, block) for side in (key, peer) for block in np.flatnonzero(is_turn_mask))
        assert len(exchanges) == count * blocks and set(exchanges.values()) == {1}
        last_partner = next_partner
        history.append(last_partner[keys[0]])
    assert all(len(set(tags)) == count - 1 for tags in np.transpose(history))


def test_partner_cycle_survives_lost_partner_and_is_relaxed_for_large_offers() -> None:
    """Blocks whose last partner has left rejoin the cycle.

    A block has the selection weight 1 if it is this peer's turn. Other blocks have a lower weight, which rises with the
    offered share of the model.
    """
    partners = Partners(make_membership(), random.Random(1))
    departed_tags = np.full(12, peer_tag(b"gone"), np.int32)

    def weights(share: float, peer: bytes) -> np.ndarray:
        turn = partners.turn_of(peer, OTHERS)
        return Candidates.of(slice(0, 12), np.zeros(12), departed_tags, share, peer, turn).weights()

    assert sum((weights(share=0.01, peer=peer) == 1).sum() for peer in OTHERS) == 6, "the peers offer the other half"
    assert [weights(share, OTHERS[0]).min() for share in (0.01, 0.1, 0.5)] == pytest.approx([0.03, 0.18, 1])
