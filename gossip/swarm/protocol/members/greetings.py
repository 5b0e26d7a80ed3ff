"""Stores the *greeting* that each peer sends when it connects: its version and display name.

Greetings are not gossiped. To list the greetings of the whole swarm, a client (such as a command-line tool) asks
several members. Each member replies with the greetings that it has received directly (net/client.py).

A live member also asks its neighbours in turn for the names that it lacks. Names cost no traffic once they are known.
"""

from collections.abc import Collection

from gossip.swarm.protocol.interface.bookkeeping import Backoff, put_newest
from gossip.swarm.protocol.interface.events import Effect, Send
from gossip.swarm.protocol.interface.messages import (
    GREETINGS_MAX,
    SHORT_KEY_BYTES,
    Greeting,
    Greetings,
    GreetingsRequest,
)
from gossip.swarm.protocol.members.membership import Membership

# The wait between two requests for names. It doubles while the answers bring nothing new.
ASK_EVERY_S_MIN, ASK_EVERY_S_MAX = 2.0, 60.0
NAMES_ASKED_MAX = 32  # an answer has about 55 bytes for each


class PeerGreetings:
    """The greetings of the connected peers, and of the GREETINGS_MAX most recently disconnected members."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._linked: dict[bytes, Greeting] = {}
        self._disconnected: dict[bytes, Greeting] = {}  # oldest first
        self._second_hand: dict[bytes, Greeting] = {}
        self._asked = b""  # the neighbour whose answer is awaited
        self._requests = 0
        self._backoff = Backoff(ASK_EVERY_S_MIN)

    def name_of(self, key: bytes) -> str:
        """Return the name that a member has given itself; "" if it has none, or none is known. Nobody verifies it."""
        greeting = self._greeting_of(key)
        return greeting.name if greeting else ""

    def _greeting_of(self, key: bytes) -> Greeting | None:
        return self._linked.get(key) or self._disconnected.get(key) or self._second_hand.get(key)

    def ask_for_names(self, now: float, linked: Collection[bytes]) -> list[Effect]:
        """Ask a neighbour for the greetings of the living members that this node has never met, if that is due."""
        if now < self._backoff.until:
            return []
        members = self._membership.members
        unknown = [member.key[:SHORT_KEY_BYTES] for member in members.alive() if self._greeting_of(member.key) is None]
        neighbours = [peer for peer in linked if self._membership.is_alive(peer)]
        if not (unknown and neighbours):
            self._backoff = Backoff(ASK_EVERY_S_MIN, until=now + ASK_EVERY_S_MIN)
            return []
        self._backoff.fail(now, ASK_EVERY_S_MAX)
        self._second_hand = {key: greeting for key, greeting in self._second_hand.items() if key in members}
        self._requests += 1
        self._asked = neighbours[self._requests % len(neighbours)]
        return [Send(self._asked, GreetingsRequest(b"".join(unknown[-NAMES_ASKED_MAX:])))]

    def on_reply(self, peer: bytes, reply: Greetings) -> None:
        if peer != self._asked:
            return
        self._asked = b""
        for key, version, name in reply.members:
            if key in self._membership.members and self._greeting_of(key) is None:
                self._second_hand[key] = Greeting(version, name)
                self._backoff.wait_s = ASK_EVERY_S_MIN

    def on_link_up(self, peer: bytes, greeting: Greeting) -> None:
        self._disconnected.pop(peer, None)
        self._linked[peer] = greeting

    def on_link_down(self, peer: bytes) -> None:
        greeting = self._linked.pop(peer, None)
        if greeting is not None and peer in self._membership.members:  # greetings of clients are not kept
            put_newest(self._disconnected, peer, greeting, GREETINGS_MAX)

    def build_reply(self, request: GreetingsRequest) -> Greetings:
        wanted = dict.fromkeys(request.members.hex(" ", -SHORT_KEY_BYTES).split())
        known = (self._second_hand if wanted else {}) | self._disconnected | self._linked
        entries = [
            (peer, greeting.version, greeting.name)
            for peer, greeting in known.items()
            if peer in self._membership.members and (not wanted or peer[:SHORT_KEY_BYTES].hex() in wanted)
        ]
        return Greetings(tuple(entries[-GREETINGS_MAX:]))
