"""Tests of bans: nobody links or exchanges with a banned member, and it is told why."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

import pytest

from gossip.protocol.interface import events as ev
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.messages import Command, Header, PayloadKind, Phase, State, Status, Update
from gossip.protocol.interface.wire_events import LinkDown, LinkUp, ShutOut
from gossip.protocol.newcomers.resuming import Resumed
from gossip.protocol.node import Node
from gossip.protocol.run_state.commands import BANNED, TELL_AGAIN_MAX_S, checked_value
from gossip.protocol.settings import NodeSettings

ME, A, B, C = b"m" * 32, b"z" * 32, b"b" * 32, b"c" * 32
SETTINGS = NodeSettings(key=ME, address="m:1", seeds=(), fragments=2, samples_total=10**6, every_steps=8, blocks=0.1)


def started(settings: NodeSettings = SETTINGS) -> Node:
    node = Node(settings, random.Random(1))
    node.start(0.0)
    return node


def about(peer: bytes, incarnation: int = 0, **status: int) -> msg.News:
    return msg.News((Update(peer, "x:1", incarnation, State.ALIVE, Status(1, phase=Phase.TRAINING, **status)),))


def meet(me: Node, *peers: bytes, now: float = 0.0) -> None:
    for peer in peers:
        me.handle(LinkUp(peer, False, "x:1"), now)
        me.handle(ev.MessageReceived(peer, about(peer)), now)


def ban(peer: bytes, sequence: int = 5) -> Command:
    return Command(sequence, "ban", peer.hex(), bytes(64))


def receive(me: Node, message: msg.Message, now: float, sender: bytes = C) -> list[ev.Effect]:
    return me.handle(ev.MessageReceived(sender, message), now)


def told(effects: list[ev.Effect], peer: bytes) -> list[msg.Message]:
    return [effect.message for effect in effects if isinstance(effect, ev.Send) and effect.peer == peer]


def dialed(me: Node, since: float, seconds: int) -> set[bytes]:
    effects = [effect for second in range(seconds) for effect in me.handle(ev.Tick(), since + second)]
    return {effect.peer for effect in effects if isinstance(effect, ev.Dial)}


def test_a_banned_member_is_told_before_its_link_is_closed() -> None:
    """Its user should learn why the node stops. The other neighbours get the ban too."""
    me = started()
    meet(me, A, B)
    effects = receive(me, ban(A), 1.0)
    assert told(effects, B)[0] == ban(A) and told(effects, A)[0] == ban(A)
    assert effects.index(ShutOut(A)) > effects.index(ev.Send(A, ban(A)))
    assert list(me.links.up) == [B] and [member.key for member in me.membership.alive()] == [B]


def test_nothing_that_a_banned_member_sends_is_read() -> None:
    """An offer or a fragment request may already be queued when the link is closed."""
    me = started()
    meet(me, A, B)
    receive(me, ban(A), 1.0)
    offer = ev.PayloadReceived(A, Header(PayloadKind.OFFER, 0, 1, 1), b"x")
    assert me.handle(offer, 1.0) == []
    assert receive(me, msg.FragmentRequest(0), 1.0, sender=A) == []
    assert receive(me, about(A, incarnation=3), 1.0, sender=A) == []
    assert not me.membership.is_alive(A)


def test_a_banned_member_stays_gone_whatever_others_say() -> None:
    """Members older than version 0.3.0 ignore bans, and go on reporting it alive."""
    me = started()
    meet(me, A, B)
    receive(me, ban(A), 1.0)
    me.handle(LinkDown(A, "we hung up"), 1.1)
    for incarnation in (0, 1, 7):
        receive(me, about(A, incarnation), 2.0, sender=B)
    assert me.membership.members[A].state == State.LEFT
    assert A not in dialed(me, 3.0, 600)


def test_a_member_banned_while_it_is_away_is_told_when_it_comes() -> None:
    """It gets only the ban: no member list, no model and no exchange."""
    me = started()
    meet(me, B)
    assert not any(isinstance(effect, ShutOut) for effect in receive(me, ban(A), 1.0))
    assert me.handle(LinkUp(A, False, "x:1"), 60.0) == [ev.Send(A, ban(A)), ShutOut(A)]
    assert A not in me.links.up
    receive(me, about(A), 61.0, sender=B)
    assert me.membership.members[A].state == State.LEFT, "its samples count, and it is gone"


def test_whoever_is_banned_ends_and_stays_ended() -> None:
    """The ban is stored in its checkpoint."""
    me = started()
    meet(me, A)
    effects = receive(me, ban(ME), 1.0, sender=A)
    assert effects[-1] == ev.Finish(BANNED) and me.phase == Phase.DONE
    again = replace(SETTINGS, seeds=((A, "a:1"),), resumed=Resumed(steps=8, samples=8, notes=me.notes(2.0)))
    assert Node(again, random.Random(1)).start(0.0)[-1] == ev.Finish(BANNED)


def test_a_restarted_member_remembers_whom_it_must_not_dial() -> None:
    """This holds even if a banned member is one of its seeds."""
    me = started()
    for sequence, peer in enumerate((A, C), 1):
        receive(me, ban(peer, sequence), 1.0, sender=B)
    seeds = tuple((peer, "x:1") for peer in (A, B, C))
    again = replace(SETTINGS, seeds=seeds, resumed=Resumed(steps=8, samples=8, notes=me.notes(2.0)))
    node = Node(again, random.Random(1))
    assert [effect.peer for effect in node.start(0.0) if isinstance(effect, ev.Dial)] == [B]
    assert dialed(node, 1.0, 600) <= {B}
    assert list(node.membership.banned) == [A, C] and node.commands.sequence == 2


def test_a_member_that_ignores_a_ban_is_reminded_ever_more_rarely() -> None:
    """An old version logs every unknown command, so resending every two seconds would fill its disk."""
    me = started()
    meet(me, B)
    receive(me, ban(A), 1.0)
    said = [second for second in range(2, 7_202) if ban(A) in told(receive(me, about(B), second, sender=B), B)]
    assert len(said) < 25 and max(b - a for a, b in itertools.pairwise(said)) <= TELL_AGAIN_MAX_S + 1
    pause = Command(9, "pause", "", bytes(64))
    receive(me, pause, 7_300.0)
    assert pause in told(receive(me, about(B), 7_303.0, sender=B), B), "a new command does not wait for that"


def test_many_bans_reach_a_newcomer_in_parts() -> None:
    """A node checks at most 16 signatures from a peer at once, and refuses the rest."""
    me = started()
    bans = [ban(bytes([number]) * 32, number) for number in range(1, 41)]
    for each in bans:
        receive(me, each, 1.0)
    effects = me.handle(LinkUp(B, False, "x:1"), 2.0)
    assert [message for message in told(effects, B) if isinstance(message, Command)] == bans[:16]
    more = told(receive(me, about(B, command=16), 5.0, sender=B), B)
    assert [message for message in more if isinstance(message, Command)] == bans[16:32]


@pytest.mark.parametrize("value", ["", "n1", A.hex()[:8], A.hex().upper(), A.hex() + "0"])
def test_only_a_whole_key_can_be_banned(value: str) -> None:
    with pytest.raises(ValueError, match="expected a member's key, 64 hex digits"):
        checked_value("ban", value)
