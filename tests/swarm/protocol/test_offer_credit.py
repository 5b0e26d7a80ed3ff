"""Tests of the limit on each peer's offers, which keeps a flooding peer from dominating our model.

In these tests, a normal offer has 20 blocks, and the whole model has 400.
"""

import random
from collections import Counter

from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.offer_credit import OfferCredit
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership

# `share_max` limits the frequency and size of a peer's offers, as a multiple of the median over all peers. `burst` is
# the number of offers that a peer may send at once.
CONFIG = DEFAULTS.credit
ME, *PEERS = (letter * 32 for letter in (b"m", b"a", b"b", b"c", b"d", b"e", b"f"))
SECONDS = 400  # simulated duration
STEPS_PER_OFFER = 40  # steps between two offers that an honest peer sends us


def count_answered_offers(
    steps_per_s: dict[bytes, int], offers_per_step: dict[bytes, float], large_peer: bytes = b"", own_blocks: int = 20
) -> Counter[bytes]:
    """Simulate peers that send a status every second and offers at random. Count the answered offers by peer.

    The offers of `large_peer` are twenty times as large as the other peers' offers.
    """
    membership = Membership(ME, "m:1", random.Random(1))
    rng = random.Random(2)
    credit = OfferCredit(membership)
    counts = Counter[bytes]()
    credit.on_own_offer(own_blocks)
    for second in range(1, SECONDS + 1):
        for peer, speed in steps_per_s.items():
            status = Status(second, phase=Phase.TRAINING, step=speed * second)
            membership.on_updates(peer, (Update(peer, "", 0, State.ALIVE, status),), float(second))
            for _ in range(speed):
                for _ in range(int(offers_per_step[peer] + rng.random())):
                    if credit.admit_offer(peer):
                        counts[peer] += 1
                        credit.on_answered(peer, 400 if peer == large_peer else 20)
    return counts


def test_a_fast_honest_peer_is_always_answered() -> None:
    """One peer trains ten times as fast as the rest, and another peer sends twice as many offers per step."""
    speeds = dict.fromkeys(PEERS, 20) | {PEERS[0]: 200}
    rates = dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER) | {PEERS[1]: 2 / STEPS_PER_OFFER}
    counts = count_answered_offers(speeds, rates)
    for peer in PEERS:
        expected = SECONDS * speeds[peer] * rates[peer]
        assert counts[peer] > 0.8 * expected, (peer, counts)


def test_flooding_peers_get_little_more_than_fair_share() -> None:
    rates = dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER) | dict.fromkeys(PEERS[:2], 0.5)
    counts = count_answered_offers(dict.fromkeys(PEERS, 20), rates)
    fair_count = SECONDS * 20 / STEPS_PER_OFFER
    assert counts[PEERS[0]] < 1.5 * CONFIG.share_max * fair_count + CONFIG.burst < 0.5 * SECONDS * 20 * 0.5
    assert counts[PEERS[3]] > 0.8 * fair_count


def test_offers_of_the_whole_model_count_by_their_size() -> None:
    """If size were ignored, a peer with whole-model offers would have twenty times an honest peer's influence."""
    counts = count_answered_offers(
        dict.fromkeys(PEERS, 20), dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER) | {PEERS[0]: 0.25}, large_peer=PEERS[0]
    )
    fair_count = SECONDS * 20 / STEPS_PER_OFFER
    assert counts[PEERS[0]] < 1.5 * CONFIG.share_max**2 * fair_count / 20 + CONFIG.burst
    assert counts[PEERS[3]] > 0.8 * fair_count


def test_large_offers_are_limited_before_anybody_has_made_many_steps() -> None:
    """Otherwise a flooding peer would dominate the first quarter of a short run."""
    membership = Membership(ME, "m:1", random.Random(1))
    credit = OfferCredit(membership)
    for peer in PEERS:
        membership.on_updates(peer, (Update(peer, "", 0, State.ALIVE, Status(1, phase=Phase.TRAINING)),), now=1.0)
    counts = Counter[bytes]()
    for peer in PEERS[::-1] * 30:
        if credit.admit_offer(peer):
            counts[peer] += 1
            credit.on_answered(peer, 400 if peer == PEERS[0] else 20)
    assert counts == dict.fromkeys(PEERS, 30) | {PEERS[0]: 1}


def test_offer_as_large_as_our_own_counts_as_one_normal_offer() -> None:
    """If only this node and one peer have fast connections, both legitimately send larger offers than the median."""
    counts = count_answered_offers(
        dict.fromkeys(PEERS, 20), dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER), large_peer=PEERS[0], own_blocks=400
    )
    assert counts[PEERS[0]] > 0.8 * SECONDS * 20 / STEPS_PER_OFFER


def test_a_slow_machine_may_make_its_offers_rare_and_large() -> None:
    rates = dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER) | {PEERS[0]: 1 / STEPS_PER_OFFER / 20}
    counts = count_answered_offers(dict.fromkeys(PEERS, 200), rates, large_peer=PEERS[0])
    assert counts[PEERS[0]] > 0.7 * SECONDS * 200 * rates[PEERS[0]]


def test_no_offers_are_refused_in_small_swarm() -> None:
    """With only three peers the median is unreliable: the busiest peer may simply have the only fast connection."""
    counts = count_answered_offers(
        dict.fromkeys(PEERS[:3], 20), dict.fromkeys(PEERS[:3], 1 / STEPS_PER_OFFER) | {PEERS[0]: 0.5}
    )
    assert counts[PEERS[0]] > 0.45 * SECONDS * 20


def test_peer_that_floods_in_spite_of_refusals_gets_less_than_an_honest_one() -> None:
    rates = dict.fromkeys(PEERS, 1 / STEPS_PER_OFFER) | {PEERS[0]: 10 / STEPS_PER_OFFER, PEERS[1]: 3 / STEPS_PER_OFFER}
    counts = count_answered_offers(dict.fromkeys(PEERS, 20), rates)
    fair_count = SECONDS * 20 / STEPS_PER_OFFER
    assert counts[PEERS[0]] < 0.2 * fair_count
    assert counts[PEERS[1]] > 0.8 * fair_count, "a peer that only exceeds the limit by half is still answered"
