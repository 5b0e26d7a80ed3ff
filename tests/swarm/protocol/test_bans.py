"""Tests of bans: a banned member is told of its ban, and no node connects to it or averages with it afterwards."""

import itertools
import random
from dataclasses import replace

import pytest

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.messages import Command, Header, PayloadKind, Phase, State, Status, Update
from gossip.swarm.protocol.interface.wire_events import LinkDown, LinkUp, ShutOut
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.run_state.commands import BANNED, RESEND_S, parse_command_value
from gossip.swarm.protocol.settings import NodeSettings

# Public keys of the node under test and of three peers.
ME, A, B, C = b"m" * 32, b"z" * 32, b"b" * 32, b"c" * 32
SETTINGS = NodeSettings(key=ME, address="m:1", seeds=(), fragments=2, samples_total=10**6, every_steps=8, blocks=0.1)


def start_node(settings: NodeSettings = SETTINGS) -> Node:
    node = Node(settings, random.Random(1))
    node.start(0.0)
    return node


def status_news(peer: bytes, incarnation: int = 0, **status: int) -> msg.News:
    """Return a gossip message that reports `peer` as alive and training."""
    return msg.News((Update(peer, "x:1", incarnation, State.ALIVE, Status(1, phase=Phase.TRAINING, **status)),))


def connect_peers(node: Node, *peers: bytes, now: float = 0.0) -> None:
    for peer in peers:
        node.handle(LinkUp(peer, dialed=False, address="x:1"), now)
        node.handle(ev.MessageReceived(peer, status_news(peer)), now)


def ban(peer: bytes, sequence: int = 5) -> Command:
    return Command(sequence, "ban", peer.hex(), bytes(64))


def receive(node: Node, message: msg.Message, now: float, sender: bytes = C) -> list[ev.Effect]:
    return node.handle(ev.MessageReceived(sender, message), now)


def messages_to(effects: list[ev.Effect], peer: bytes) -> list[msg.Message]:
    return [effect.message for effect in effects if isinstance(effect, ev.Send) and effect.peer == peer]


def dialed_peers(node: Node, since: float, seconds: int) -> set[bytes]:
    effects = [effect for second in range(seconds) for effect in node.handle(ev.Tick(), since + second)]
    return {effect.peer for effect in effects if isinstance(effect, ev.Dial)}


def test_ban_is_sent_to_banned_member_before_link_closes() -> None:
    """The banned member's user should learn why the node stops. The other connected peers receive the ban too."""
    node = start_node()
    connect_peers(node, A, B)
    effects = receive(node, ban(A), now=1.0)
    assert messages_to(effects, B)[0] == ban(A) and messages_to(effects, A)[0] == ban(A)
    assert effects.index(ShutOut(A)) > effects.index(ev.Send(A, ban(A)))
    assert list(node.links.up) == [B] and [member.key for member in node.membership.alive()] == [B]


def test_messages_from_banned_member_are_ignored() -> None:
    """A request to average or download the model may already be queued when the connection is closed."""
    node = start_node()
    connect_peers(node, A, B)
    receive(node, ban(A), now=1.0)
    offer = ev.PayloadReceived(A, Header(PayloadKind.OFFER, incarnation=0, number=1, step=1), b"x")
    assert node.handle(offer, now=1.0) == []
    assert receive(node, msg.FragmentRequest(0), now=1.0, sender=A) == []
    assert receive(node, status_news(A, incarnation=3), now=1.0, sender=A) == []
    assert not node.membership.is_alive(A)


def test_banned_member_is_not_revived_by_reports() -> None:
    """Nodes that have not heard of a ban keep reporting the banned member as alive."""
    node = start_node()
    connect_peers(node, A, B)
    receive(node, ban(A), now=1.0)
    node.handle(LinkDown(A, "we hung up"), now=1.1)
    for incarnation in (0, 1, 7):
        receive(node, status_news(A, incarnation), now=2.0, sender=B)
    assert node.membership.members[A].state == State.LEFT
    assert A not in dialed_peers(node, since=3.0, seconds=600)


def test_member_banned_while_offline_gets_ban_on_connect() -> None:
    """The banned member receives only the ban, and neither the member list nor any parameters."""
    node = start_node()
    connect_peers(node, B)
    assert not any(isinstance(effect, ShutOut) for effect in receive(node, ban(A), now=1.0))
    assert node.handle(LinkUp(A, dialed=False, address="x:1"), now=60.0) == [ev.Send(A, ban(A)), ShutOut(A)]
    assert A not in node.links.up
    receive(node, status_news(A), now=61.0, sender=B)
    assert node.membership.members[A].state == State.LEFT, "it is listed as departed, so its samples still count"


def test_banned_node_stops_and_cannot_restart() -> None:
    """The node stores the ban in its checkpoint."""
    node = start_node()
    connect_peers(node, A)
    effects = receive(node, ban(ME), now=1.0, sender=A)
    assert effects[-1] == ev.Finish(BANNED) and node.phase == Phase.DONE
    restart_settings = replace(
        SETTINGS, seeds=((A, "a:1"),), resumed=Resumed(steps=8, samples=8, protocol_state=node.state_dict(2.0))
    )
    assert Node(restart_settings, random.Random(1)).start(0.0)[-1] == ev.Finish(BANNED)


def test_restarted_node_does_not_dial_banned_members() -> None:
    """This holds even if a banned member is among the seeds, the members that a node dials at startup."""
    node = start_node()
    for sequence, peer in enumerate((A, C), 1):
        receive(node, ban(peer, sequence), now=1.0, sender=B)
    seeds = tuple((peer, "x:1") for peer in (A, B, C))
    restart_settings = replace(
        SETTINGS, seeds=seeds, resumed=Resumed(steps=8, samples=8, protocol_state=node.state_dict(2.0))
    )
    restarted = Node(restart_settings, random.Random(1))
    assert [effect.peer for effect in restarted.start(0.0) if isinstance(effect, ev.Dial)] == [B]
    assert dialed_peers(restarted, since=1.0, seconds=600) <= {B}
    assert list(restarted.membership.banned) == [A, C] and restarted.commands.sequence == 2


def test_unacknowledged_ban_is_resent_at_intervals() -> None:
    """The interval gives the peer's new status time to arrive."""
    node = start_node()
    connect_peers(node, B)
    receive(node, ban(A), now=1.0)
    resend_times = [
        second for second in range(2, 12) if ban(A) in messages_to(receive(node, status_news(B), second, sender=B), B)
    ]
    assert {b - a for a, b in itertools.pairwise(resend_times)} == {RESEND_S}


def test_many_bans_are_sent_to_newcomer_in_batches() -> None:
    """A node checks at most 16 signatures from a peer in one burst, and refuses the rest."""
    node = start_node()
    bans = [ban(bytes([number]) * 32, number) for number in range(1, 41)]
    for command in bans:
        receive(node, command, now=1.0)
    effects = node.handle(LinkUp(B, dialed=False, address="x:1"), now=2.0)
    assert [message for message in messages_to(effects, B) if isinstance(message, Command)] == bans[:16]
    next_messages = messages_to(receive(node, status_news(B, command=16), now=5.0, sender=B), B)
    assert [message for message in next_messages if isinstance(message, Command)] == bans[16:32]


@pytest.mark.parametrize("value", ["", "n1", A.hex()[:8], A.hex().upper(), A.hex() + "0"])
def test_ban_requires_full_lowercase_hex_key(value: str) -> None:
    with pytest.raises(ValueError, match="expected a member's key, 64 hex digits"):
        parse_command_value("ban", value)
