"""Chooses the partner of the next exchange: a random peer among those that are linked and can take part.

A peer is chosen at random, but the blocks for it are not: each block visits a node's partners in a fixed cycle
(rule/candidates.py). Members are numbered by their keys, and a connection's place in the cycle follows from the XOR of
both numbers. So both ends of it agree, without a message. With 2^k members that are all connected, every block is then
averaged in perfect matchings, each of which differs from the last. Other swarms come close to that.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable, Iterable

from gossip.protocol.interface.events import Turn
from gossip.protocol.interface.messages import State
from gossip.protocol.members.membership import Membership, is_trained

# Multiplicative hashing (Knuth) shuffles the cycle. In numerical order, three consecutive XOR values would often mix
# only four members.
HASH_MULTIPLIER = 0x9E3779B1


class Partners:
    """Draws partners independently and, unless weights say otherwise, uniformly.

    The mixing time of random gossip is proven for such choices (Boyd et al. 2006). Preferring the node's own region
    harms: where regions hold non-IID data, their models drift too far apart to be averaged (analysis/regions.py).
    """

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng

    def choose(
        self, linked: Iterable[bytes], busy: Iterable[bytes] = (), weight: Callable[[bytes], float] = lambda peer: 1.0
    ) -> bytes | None:
        """Draws a neighbour that has a trained model and is not suspected of being dead.

        Args:
            linked: The neighbours to choose from.
            busy: Peers with an open exchange. They are chosen only if no other peer is eligible.
            weight: Returns a peer's relative probability, which must be positive.

        Returns:
            The partner's key, or None if no peer is eligible.
        """
        eligible = self._eligible_peers(linked)
        busy_peers = list(busy)
        free = [peer for peer in eligible if peer not in busy_peers]
        candidates = free or eligible
        return self._rng.choices(candidates, [weight(peer) for peer in candidates])[0] if candidates else None

    def turn_of(self, peer: bytes, linked: Iterable[bytes]) -> Turn:
        """Returns the position of `peer` in the cycle of all eligible partners."""
        own_key = self._membership.key
        keys = sorted([own_key, *(member.key for member in self._membership.alive() if is_trained(member))])
        rank = bisect_left(keys, own_key)
        cycle = sorted(
            self._eligible_peers(linked), key=lambda key: (rank ^ bisect_left(keys, key)) * HASH_MULTIPLIER % 2**32
        )
        return Turn(tuple(cycle), cycle.index(peer), is_first=own_key < peer)

    def _eligible_peers(self, linked: Iterable[bytes]) -> list[bytes]:
        members = self._membership.members
        return [peer for peer in linked if members.state_of(peer) == State.ALIVE and is_trained(members[peer])]
