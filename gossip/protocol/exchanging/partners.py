"""Chooses the partner of the next exchange: a random peer among those that are linked and can take part."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

from gossip.protocol.interface.messages import State
from gossip.protocol.members.membership import Membership, is_trained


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
        """Returns a linked member that holds a trained model and is not suspected of being dead; None without any.

        busy: peers with an open exchange; one of them is chosen only if no other peer is able. weight: how often a
        peer is chosen compared with others; above 0.
        """
        members, taken = self._membership.members, list(busy)
        able = [peer for peer in linked if members.state_of(peer) == State.ALIVE and is_trained(members[peer])]
        free = [peer for peer in able if peer not in taken]
        among = free or able
        return self._rng.choices(among, [weight(peer) for peer in among])[0] if among else None
