"""Chooses the permit (an expiring credential) with which a node authenticates to a peer.

A joining node uses the permit in its ticket. A member derives permits from the swarm's secret key. A ban replaces that
key, so a peer that missed the ban may accept only an earlier key.
"""

from collections import Counter
from collections.abc import Callable

from gossip.errors import NetworkError
from gossip.swarm.net.security import MEMBER_PERMIT_S, Keyring, Permit, mint_permit


class Credentials:
    """A node's credentials for outgoing links.

    Attributes:
        permit: The permit of the ticket that the node joins with.
        keys: The current and earlier swarm keys; None until the node is a member.
    """

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self.permit: Permit | None = None
        self.keys: Keyring | None = None
        self._wall_clock = wall_clock
        self._rejection_counts: Counter[bytes] = Counter()  # how many swarm keys each dialed peer has rejected

    def permit_for(self, peer: bytes) -> Permit:
        """Return the permit to present to `peer`.

        Raises:
            NetworkError: If we have neither a ticket nor a key.
        """
        if self.keys is not None:
            keys = self.keys.keys_for(peer)[self._rejection_counts[peer] :]
            key = keys[0] if keys else self.keys.key  # no key is left if `peer` was banned during the dial
            return mint_permit(key, valid_for_s=MEMBER_PERMIT_S, now=self._wall_clock())
        if self.permit is None:
            raise NetworkError("no ticket: this node belongs to no swarm yet")
        return self.permit

    def try_earlier_key(self, peer: bytes) -> bool:
        """Record that `peer` rejected a swarm key, and return whether there is an earlier key to try."""
        self._rejection_counts[peer] += 1
        return self.keys is not None and self._rejection_counts[peer] < len(self.keys.keys_for(peer))

    def reset(self, peer: bytes) -> None:
        """Dial `peer` with the latest key next time."""
        self._rejection_counts.pop(peer, None)
