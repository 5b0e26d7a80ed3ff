"""Tests of which peers receive the swarm's new secret key after a ban."""

from __future__ import annotations

import random
from dataclasses import replace

from gossip.protocol.interface import events as ev
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.messages import Command, Phase, State, Status, SwarmKey, Update
from gossip.protocol.interface.wire_events import HangUp, LinkUp
from gossip.protocol.node import Node
from gossip.protocol.run_state.swarm_keys import CLOCK_SKEW_S, EARLIER_MAX, MET_MAX, PROOF_S, EarlierKey, KeptKeys
from gossip.protocol.settings import NodeSettings

ME, A, B, BAD, NEW, OWNER = (letter * 32 for letter in (b"m", b"a", b"b", b"x", b"n", b"o"))
FIRST, SECOND = b"1" * 32, b"2" * 32
BAN_S = 1_000.0  # Unix time, which these nodes' clocks show
SETTINGS = NodeSettings(
    key=ME,
    address="m:1",
    seeds=(),
    fragments=2,
    samples_total=10**6,
    every_steps=8,
    blocks=0.1,
    keys=KeptKeys(key=FIRST),
)
BAN = Command(int(BAN_S * 1000), "ban", BAD.hex(), bytes(64))
KEY = SwarmKey(BAN.sequence, SECOND, bytes(64))


def started(settings: NodeSettings = SETTINGS) -> Node:
    node = Node(settings, random.Random(1))
    node.start(0.0)
    return node


def meet(me: Node, *peers: bytes, now: float) -> list[ev.Effect]:
    effects = []
    for peer in peers:
        effects += me.handle(LinkUp(peer, False, "x:1"), now)
        about = Update(peer, "x:1", 0, State.ALIVE, Status(1, phase=Phase.TRAINING))
        effects += me.handle(ev.MessageReceived(peer, msg.News((about,))), now)
    return effects


def receive(me: Node, message: msg.Message, now: float, sender: bytes = OWNER) -> list[ev.Effect]:
    return me.handle(ev.MessageReceived(sender, message), now)


def given(effects: list[ev.Effect]) -> list[bytes]:
    """Return the peers to which the new key is sent."""
    return [effect.peer for effect in effects if isinstance(effect, ev.Send) and effect.message == KEY]


def hung_up(me: Node, now: float) -> list[bytes]:
    return [effect.peer for effect in me.handle(ev.Tick(), now) if isinstance(effect, HangUp)]


def test_members_get_it_and_the_banned_one_does_not() -> None:
    me = started()
    meet(me, A, B, BAD, now=10.0)
    receive(me, BAN, BAN_S)
    assert given(receive(me, KEY, BAN_S)) == [A, B]
    assert me.keys.key == SECOND and me.keys.earlier == (EarlierKey(FIRST, 0),)


def test_the_key_waits_for_its_ban() -> None:
    """A node that does not know who is banned might pass it on to them."""
    me = started()
    meet(me, A, BAD, now=10.0)
    assert not given(receive(me, KEY, BAN_S)) and me.keys.key == FIRST
    receive(me, BAN, BAN_S)
    assert given(receive(me, KEY, BAN_S)) == [A]


def test_a_link_that_was_opened_just_before_proves_nothing() -> None:
    """The transport may have admitted it with the old key, just before the node got the new one."""
    me = started()
    meet(me, A, now=10.0)
    receive(me, BAN, BAN_S)
    receive(me, KEY, BAN_S)
    assert not given(meet(me, NEW, now=BAN_S))
    assert hung_up(me, BAN_S + PROOF_S) == [NEW]
    assert given(meet(me, NEW, now=BAN_S + 2 * PROOF_S)) == [NEW], "now it has come with the new key"


def test_whoever_has_the_new_key_too_keeps_its_link() -> None:
    """This node was offline during the ban, and met its peers only afterwards."""
    me = started()
    late = BAN_S + 3 * CLOCK_SKEW_S
    meet(me, A, B, now=late)
    receive(me, BAN, late)
    assert not given(receive(me, KEY, late, sender=A))
    receive(me, KEY, late + 1, sender=B)
    meet(me, NEW, now=late + 1)
    assert hung_up(me, late + PROOF_S) == [NEW]


def test_it_is_remembered_after_a_restart() -> None:
    """The owner's signature is kept too, to send the key to members that return later."""
    me = started()
    meet(me, A, now=10.0)
    receive(me, BAN, BAN_S)
    receive(me, KEY, BAN_S)
    again = started(replace(SETTINGS, keys=replace(me.keys.kept(), unix_s=BAN_S + 60)))
    assert BAD in again.membership.banned and again.keys.keys_for(A) == [SECOND, FIRST]
    assert again.keys.keys_for(NEW) == [SECOND]
    assert given(again.handle(LinkUp(A, False, "x:1"), 1.0)) == [A]


def test_what_is_remembered_is_bounded() -> None:
    me = started()
    for number in range(MET_MAX + 5):
        peer = number.to_bytes(32, "big")
        me.membership.on_updates(peer, (Update(peer, "", 0, State.ALIVE, Status(1)),), 1.0)
        me.keys.on_heard(peer, 1.0)
    assert len(me.keys.met) == MET_MAX
    for number in range(1, EARLIER_MAX + 5):
        receive(me, Command(number, "ban", number.to_bytes(32, "big").hex(), bytes(64)), 2.0)
        receive(me, SwarmKey(number, number.to_bytes(32, "big"), bytes(64)), 2.0)
    assert len(me.keys.earlier) == EARLIER_MAX
