"""Tests of how a node stores its peers' greetings (version and name), and lists them for a client.

A *client* is a program that connects to a node without joining the swarm.
"""

import random

from gossip.swarm.protocol.interface.messages import GREETINGS_MAX, Greeting, GreetingsRequest, State, Status, Update
from gossip.swarm.protocol.members.greetings import PeerGreetings
from gossip.swarm.protocol.members.membership import Membership

NAMED_MEMBER, UNNAMED_MEMBER, CLIENT = b"n" * 32, b"o" * 32, b"c" * 32


def make_greetings(*members: bytes) -> PeerGreetings:
    membership = Membership(b"m" * 32, "", random.Random(1))
    for key in members:
        membership.on_updates(key, [Update(key, "", incarnation=0, state=State.ALIVE, status=Status())], now=0.0)
    return PeerGreetings(membership)


def test_list_includes_disconnected_members_and_excludes_clients() -> None:
    greetings = make_greetings(NAMED_MEMBER, UNNAMED_MEMBER)
    greetings.on_link_up(NAMED_MEMBER, Greeting(version="0.4.0", name="Anna"))
    greetings.on_link_up(UNNAMED_MEMBER, Greeting(version="0.4.0"))
    greetings.on_link_up(CLIENT, Greeting(version="0.4.0"))
    greetings.on_link_down(NAMED_MEMBER)
    assert greetings.build_reply(GreetingsRequest()).members == (
        (NAMED_MEMBER, "0.4.0", "Anna"),
        (UNNAMED_MEMBER, "0.4.0", ""),
    )


def test_churn_does_not_evict_greeting_of_linked_member() -> None:
    others = [number.to_bytes(32, "big") for number in range(GREETINGS_MAX + 9)]
    greetings = make_greetings(NAMED_MEMBER, *others)
    greetings.on_link_up(NAMED_MEMBER, Greeting())
    for key in others:
        greetings.on_link_up(key, Greeting())
        greetings.on_link_down(key)
    assert [key for key, _, _ in greetings.build_reply(GreetingsRequest()).members] == [*others[10:], NAMED_MEMBER]
