"""Tests of which peers receive the swarm's new secret key after a ban."""

import random
from dataclasses import replace

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.messages import Command, Phase, State, Status, SwarmKey, Update
from gossip.swarm.protocol.interface.wire_events import HangUp, LinkUp
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.run_state.swarm_keys import (
    CLOCK_SKEW_S,
    EARLIER_KEYS_MAX,
    KEY_PROOF_TIMEOUT_S,
    MET_MEMBERS_MAX,
    EarlierKey,
    SavedSwarmKeys,
)
from gossip.swarm.protocol.settings import NodeSettings

ME, A, B, BANNED_PEER, NEWCOMER, OWNER = (letter * 32 for letter in (b"m", b"a", b"b", b"x", b"n", b"o"))
OLD_KEY, NEW_KEY = b"1" * 32, b"2" * 32
# Time of the ban. In these tests `now` is Unix time, and a ban's sequence number is its time in milliseconds.
BAN_S = 1_000.0
SETTINGS = NodeSettings(
    key=ME,
    address="m:1",
    seeds=(),
    fragments=2,
    samples_total=10**6,
    every_steps=8,
    blocks=0.1,
    keys=SavedSwarmKeys(key=OLD_KEY),
)
BAN = Command(int(BAN_S * 1000), "ban", BANNED_PEER.hex(), bytes(64))
KEY_MESSAGE = SwarmKey(BAN.sequence, NEW_KEY, bytes(64))


def start_node(settings: NodeSettings = SETTINGS) -> Node:
    node = Node(settings, random.Random(1))
    node.start(0.0)
    return node


def connect_peers(node: Node, *peers: bytes, now: float) -> list[ev.Effect]:
    effects = []
    for peer in peers:
        effects += node.handle(LinkUp(peer, dialed=False, address="x:1"), now)
        update = Update(peer, "x:1", incarnation=0, state=State.ALIVE, status=Status(1, phase=Phase.TRAINING))
        effects += node.handle(ev.MessageReceived(peer, msg.News((update,))), now)
    return effects


def receive(node: Node, message: msg.Message, now: float, sender: bytes = OWNER) -> list[ev.Effect]:
    return node.handle(ev.MessageReceived(sender, message), now)


def key_recipients(effects: list[ev.Effect]) -> list[bytes]:
    """Return the peers to which the new key is sent."""
    return [effect.peer for effect in effects if isinstance(effect, ev.Send) and effect.message == KEY_MESSAGE]


def disconnected_peers(node: Node, now: float) -> list[bytes]:
    return [effect.peer for effect in node.handle(ev.Tick(), now) if isinstance(effect, HangUp)]


def test_new_key_is_sent_to_all_members_except_the_banned_member() -> None:
    node = start_node()
    connect_peers(node, A, B, BANNED_PEER, now=10.0)
    receive(node, BAN, BAN_S)
    assert key_recipients(receive(node, KEY_MESSAGE, BAN_S)) == [A, B]
    # `began` is the sequence number of the ban that introduced a key, or 0 for the swarm's first key.
    assert node.keys.key == NEW_KEY and node.keys.earlier == (EarlierKey(OLD_KEY, began=0),)


def test_new_key_is_ignored_until_its_ban_arrives() -> None:
    """A node that does not know of the ban might forward the new key to the banned member."""
    node = start_node()
    connect_peers(node, A, BANNED_PEER, now=10.0)
    assert not key_recipients(receive(node, KEY_MESSAGE, BAN_S)) and node.keys.key == OLD_KEY
    receive(node, BAN, BAN_S)
    assert key_recipients(receive(node, KEY_MESSAGE, BAN_S)) == [A]


def test_unknown_peer_linked_during_key_change_is_disconnected() -> None:
    """The peer may have been admitted with the old key, just before this node received the new key."""
    node = start_node()
    connect_peers(node, A, now=10.0)
    receive(node, BAN, BAN_S)
    receive(node, KEY_MESSAGE, BAN_S)
    assert not key_recipients(connect_peers(node, NEWCOMER, now=BAN_S))
    assert disconnected_peers(node, BAN_S + KEY_PROOF_TIMEOUT_S) == [NEWCOMER]
    assert key_recipients(connect_peers(node, NEWCOMER, now=BAN_S + 2 * KEY_PROOF_TIMEOUT_S)) == [NEWCOMER], (
        "a peer that connects this late must have used the new key"
    )


def test_peer_that_sends_the_new_key_keeps_its_link() -> None:
    """This node was offline during the ban, and met its peers only afterwards."""
    node = start_node()
    after_ban = BAN_S + 3 * CLOCK_SKEW_S
    connect_peers(node, A, B, now=after_ban)
    receive(node, BAN, after_ban)
    assert not key_recipients(receive(node, KEY_MESSAGE, after_ban, sender=A))
    receive(node, KEY_MESSAGE, after_ban + 1, sender=B)
    connect_peers(node, NEWCOMER, now=after_ban + 1)
    assert disconnected_peers(node, after_ban + KEY_PROOF_TIMEOUT_S) == [NEWCOMER]


def test_keys_survive_restart() -> None:
    """The owner's signature is kept too, to send the key to members that return later."""
    node = start_node()
    connect_peers(node, A, now=10.0)
    receive(node, BAN, BAN_S)
    receive(node, KEY_MESSAGE, BAN_S)
    restarted = start_node(replace(SETTINGS, keys=replace(node.keys.saved_keys(), unix_s=BAN_S + 60)))
    assert BANNED_PEER in restarted.membership.banned and restarted.keys.keys_for(A) == [NEW_KEY, OLD_KEY]
    assert restarted.keys.keys_for(NEWCOMER) == [NEW_KEY]
    assert key_recipients(restarted.handle(LinkUp(A, dialed=False, address="x:1"), now=1.0)) == [A]


def test_tables_of_first_contacts_and_old_keys_are_bounded() -> None:
    node = start_node()
    for number in range(MET_MEMBERS_MAX + 5):
        peer = number.to_bytes(32, "big")
        node.membership.on_updates(peer, (Update(peer, "", 0, State.ALIVE, Status(1)),), now=1.0)
        node.keys.on_heard(peer, now=1.0)
    assert len(node.keys.met) == MET_MEMBERS_MAX
    for number in range(1, EARLIER_KEYS_MAX + 5):
        receive(node, Command(number, "ban", number.to_bytes(32, "big").hex(), bytes(64)), now=2.0)
        receive(node, SwarmKey(number, number.to_bytes(32, "big"), bytes(64)), now=2.0)
    assert len(node.keys.earlier) == EARLIER_KEYS_MAX
