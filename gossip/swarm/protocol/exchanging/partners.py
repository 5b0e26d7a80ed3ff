"""Chooses the partner for the next exchange.

The partner is a random connected peer (ARCHITECTURE.md says why). The blocks that are sent to the partner are not
random: each block is averaged with a node's partners in a fixed cyclic order (rule/candidates.py).

To build the cycle, members are ranked by their keys. A partner's position in the cycle is derived from the XOR of its
rank and this node's rank. XOR is symmetric, so both nodes compute the same position without communicating. With 2^k
fully connected members, each position in the cycle pairs up all members (a perfect matching), and each position pairs
them differently. In other swarms this holds approximately.
"""

import random
from bisect import bisect_left
from collections.abc import Callable, Iterable

from gossip.swarm.protocol.interface.events import Turn
from gossip.swarm.protocol.interface.messages import State
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model

# Multiplicative hashing (Knuth) shuffles the cycle. In numerical order, three consecutive XOR values such as 1, 2 and 3
# would often average a block within a group of only four members, instead of eight.
HASH_MULTIPLIER = 0x9E3779B1


class Partners:
    """Draws partners independently and, unless weights say otherwise, uniformly.

    The bounds on the mixing time of random gossip assume such independent choices (Boyd et al. 2006). Preferring
    geographically close peers is harmful: if regions hold non-IID data, their models drift too far apart to be averaged
    (analysis/bench/regions.py).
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
        idle_peers = [peer for peer in eligible if peer not in busy_peers]
        candidates = idle_peers or eligible
        return self._rng.choices(candidates, [weight(peer) for peer in candidates])[0] if candidates else None

    def turn_of(self, peer: bytes, linked: Iterable[bytes]) -> Turn:
        """Returns the position of `peer` in the cycle of all eligible partners."""
        own_key = self._membership.key
        keys = sorted([own_key, *(member.key for member in self._membership.alive() if is_alive_with_model(member))])
        rank = bisect_left(keys, own_key)
        cycle = sorted(
            self._eligible_peers(linked), key=lambda key: (rank ^ bisect_left(keys, key)) * HASH_MULTIPLIER % 2**32
        )
        return Turn(tuple(cycle), cycle.index(peer), is_first=own_key < peer)

    def _eligible_peers(self, linked: Iterable[bytes]) -> list[bytes]:
        members = self._membership.members
        return [peer for peer in linked if members.state_of(peer) == State.ALIVE and is_alive_with_model(members[peer])]
