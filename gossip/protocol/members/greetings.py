"""Stores the *greeting* that each peer sends when it connects: its features, version and display name.

Greetings are not gossiped. To list the greetings of the whole swarm, a client (such as a command-line tool) asks
several members. Each member replies with the greetings that it has received directly (net/client.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from gossip.protocol.interface.bookkeeping import put_newest
from gossip.protocol.interface.messages import GREETINGS_MAX, NO_GREETING, Feature, Greeting, Greetings, Thanks
from gossip.protocol.members.membership import Membership


class PeerGreetings:
    """The greetings of the connected peers, and of the GREETINGS_MAX most recently disconnected members."""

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
        if greeting is not None and peer in self._membership.members:  # greetings of clients are not kept
            put_newest(self._disconnected, peer, greeting, GREETINGS_MAX)

    def build_reply(self, thanks: Mapping[bytes, Thanks]) -> Greetings:
        """Build the reply to a GreetingsRequest.

        Args:
            thanks: Each peer's latest contribution report (`Thanks`). Nodes of version 0.3.0 send their display name
                only in that message.
        """
        entries = [
            (peer, greeting.version, thanks[peer].name if not greeting.version and peer in thanks else greeting.name)
            for peer, greeting in (self._disconnected | self._linked).items()
            if peer in self._membership.members
        ]
        return Greetings(tuple(entries[-GREETINGS_MAX:]))
