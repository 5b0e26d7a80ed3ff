"""Keeps the greetings that peers sent when their links opened: features, version and chosen name.

Nodes do not pass greetings on to each other. A client that wants those of the whole swarm asks several members, each of
which lists only what it has heard first-hand (net/client.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from gossip.protocol.interface.bookkeeping import put_newest
from gossip.protocol.interface.messages import GREETINGS_MAX, NO_GREETING, Feature, Greeting, Greetings, Thanks
from gossip.protocol.members.membership import Membership


class PeerGreetings:
    """The greetings of linked peers, and of the last GREETINGS_MAX members that were linked."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._linked: dict[bytes, Greeting] = {}
        self._disconnected: dict[bytes, Greeting] = {}  # oldest first

    def supports(self, peer: bytes, feature: Feature) -> bool:
        """Return whether `peer` is linked and has announced `feature`."""
        return self._linked.get(peer, NO_GREETING).supports(feature)

    def on_link_up(self, peer: bytes, greeting: Greeting) -> None:
        self._disconnected.pop(peer, None)
        self._linked[peer] = greeting

    def on_link_down(self, peer: bytes) -> None:
        greeting = self._linked.pop(peer, None)
        if greeting is not None and peer in self._membership.members:  # else it was a client
            put_newest(self._disconnected, peer, greeting, GREETINGS_MAX)

    def listed(self, thanks: Mapping[bytes, Thanks]) -> Greetings:
        """Build the reply to a GreetingsRequest.

        Args:
            thanks: Each peer's Thanks message. Nodes of version 0.3.0 send their name only in that message.
        """
        entries = [
            (peer, greeting.version, thanks[peer].name if not greeting.version and peer in thanks else greeting.name)
            for peer, greeting in (self._disconnected | self._linked).items()
            if peer in self._membership.members
        ]
        return Greetings(tuple(entries[-GREETINGS_MAX:]))
