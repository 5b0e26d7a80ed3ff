"""Tests of the limit on each peer's offers, which keeps a flooding peer from dominating our model."""

from __future__ import annotations

import random
from collections import Counter

from gossip.protocol.exchanging.config import DEFAULTS
from gossip.protocol.exchanging.offer_credit import OfferCredit
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import Membership

CONFIG = DEFAULTS.credit
ME, *PEERS = (letter * 32 for letter in (b"m", b"a", b"b", b"c", b"d", b"e", b"f"))
SECONDS, EVERY = 400, 40  # steps between two offers of an honest peer to us


def answered(
    steps_per_s: dict[bytes, int], offers_per_step: dict[bytes, float], large: bytes = b"", own_blocks: int = 20
) -> Counter[bytes]:
    """Simulate peers that send a status every second and offers at random. Count the answered offers by peer.

    The offers of `large` are twenty times the size of the others'.
    """
    table, rng = Membership(ME, "m:1", random.Random(1)), random.Random(2)
    credit, found = OfferCredit(table), Counter[bytes]()
    credit.on_own_offer(own_blocks)
    for second in range(1, SECONDS + 1):
        for peer, speed in steps_per_s.items():
            status = Status(second, phase=Phase.TRAINING, step=speed * second)
            table.on_updates(peer, (Update(peer, "", 0, State.ALIVE, status),), float(second))
            for _ in range(speed):
                for _ in range(int(offers_per_step[peer] + rng.random())):
                    if credit.covers(peer):
                        found[peer] += 1
                        credit.on_answered(peer, 400 if peer == large else 20)
    return found


def test_a_fast_honest_peer_is_always_answered() -> None:
    """One peer is ten times as fast as the others, and another exchanges twice as often."""
    speeds = dict.fromkeys(PEERS, 20) | {PEERS[0]: 200}
    rates = dict.fromkeys(PEERS, 1 / EVERY) | {PEERS[1]: 2 / EVERY}
    found = answered(speeds, rates)
    for peer in PEERS:
        expected = SECONDS * speeds[peer] * rates[peer]
        assert found[peer] > 0.8 * expected, (peer, found)


def test_two_that_flood_us_get_little_more_than_their_share() -> None:
    rates = dict.fromkeys(PEERS, 1 / EVERY) | dict.fromkeys(PEERS[:2], 0.5)
    found = answered(dict.fromkeys(PEERS, 20), rates)
    fair = SECONDS * 20 / EVERY
    assert found[PEERS[0]] < 1.5 * CONFIG.share_max * fair + CONFIG.burst < 0.5 * SECONDS * 20 * 0.5
    assert found[PEERS[3]] > 0.8 * fair


def test_offers_of_the_whole_model_count_by_their_size() -> None:
    """If each counted as one offer, they would move twenty times as much of our model as an honest peer's."""
    found = answered(dict.fromkeys(PEERS, 20), dict.fromkeys(PEERS, 1 / EVERY) | {PEERS[0]: 0.25}, large=PEERS[0])
    fair = SECONDS * 20 / EVERY
    assert found[PEERS[0]] < 1.5 * CONFIG.share_max**2 * fair / 20 + CONFIG.burst
    assert found[PEERS[3]] > 0.8 * fair


def test_large_offers_are_limited_before_anybody_has_made_many_steps() -> None:
    """Otherwise a flooding peer would dominate the first quarter of a short run."""
    table = Membership(ME, "m:1", random.Random(1))
    credit = OfferCredit(table)
    for peer in PEERS:
        table.on_updates(peer, (Update(peer, "", 0, State.ALIVE, Status(1, phase=Phase.TRAINING)),), 1.0)
    found = Counter[bytes]()
    for peer in PEERS[::-1] * 30:
        if credit.covers(peer):
            found[peer] += 1
            credit.on_answered(peer, 400 if peer == PEERS[0] else 20)
    assert found == dict.fromkeys(PEERS, 30) | {PEERS[0]: 1}


def test_offers_as_large_as_our_own_count_as_one() -> None:
    """This happens when two members have fast connections and all others slow ones."""
    found = answered(dict.fromkeys(PEERS, 20), dict.fromkeys(PEERS, 1 / EVERY), large=PEERS[0], own_blocks=400)
    assert found[PEERS[0]] > 0.8 * SECONDS * 20 / EVERY


def test_a_slow_machine_may_make_its_offers_rare_and_large() -> None:
    rates = dict.fromkeys(PEERS, 1 / EVERY) | {PEERS[0]: 1 / EVERY / 20}
    found = answered(dict.fromkeys(PEERS, 200), rates, large=PEERS[0])
    assert found[PEERS[0]] > 0.7 * SECONDS * 200 * rates[PEERS[0]]


def test_in_a_small_swarm_nobody_is_refused() -> None:
    """Among three peers, one may be the only one with a fast connection."""
    found = answered(dict.fromkeys(PEERS[:3], 20), dict.fromkeys(PEERS[:3], 1 / EVERY) | {PEERS[0]: 0.5})
    assert found[PEERS[0]] > 0.45 * SECONDS * 20
