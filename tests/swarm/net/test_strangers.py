"""Tests that clients that know a member's port but have no valid ticket cannot send it messages.

After ZeroMQ's CURVE handshake, a client must prove that it has a ticket in its first message, the hello.
"""

import contextlib
import socket
import time
from collections.abc import Callable, Iterator

import pytest
import zmq
from loopback import SPEC, SWARM_KEY, LoopbackNode, MakeNode, connect, poll_until
from zmq.utils import z85

from gossip.swarm.net import accepting
from gossip.swarm.net.security import (
    HelloRefusal,
    KeyPair,
    Welcome,
    make_hello,
    make_routing_id,
    mint_permit,
    parse_reply,
)
from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.interface.wire_events import FramesDropped, FramesReceived, LinkDown, LinkRefused, LinkUp


class Stranger:
    """A raw ZeroMQ DEALER client that need not follow the gossip protocol."""

    def __init__(self, member: LoopbackNode, *, curve: bool = True, routing_id: bytes = b"") -> None:
        self.keys = KeyPair.new()
        self.member = member
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.setsockopt(zmq.RECONNECT_IVL, -1)
        self.socket.setsockopt(zmq.ROUTING_ID, routing_id or make_routing_id(Greeting()))
        if curve:
            self.socket.curve_serverkey = z85.encode(member.key)
            self.socket.curve_publickey = z85.encode(self.keys.public)
            self.socket.curve_secretkey = z85.encode(self.keys.secret)
        self.socket.connect(f"tcp://{member.address}")

    def hello(self) -> bytes:
        permit = mint_permit(SWARM_KEY, valid_for_s=60, now=time.time())
        return make_hello(permit, self.keys.public, self.member.key, SPEC, "")

    def send(self, *frames: bytes) -> None:
        with contextlib.suppress(zmq.Again):  # if already disconnected, a blocking send would hang
            self.socket.send_multipart(frames, zmq.NOBLOCK)

    def receive(self) -> bytes:
        poll_until(lambda: self.socket.poll(0), self.member)
        return self.socket.recv()

    def authenticate(self) -> Stranger:
        self.send(self.hello())
        assert isinstance(parse_reply(self.receive(), self.member.key), Welcome)
        return self


@pytest.fixture
def make_stranger() -> Iterator[Callable[..., Stranger]]:
    strangers: list[Stranger] = []

    def make(member: LoopbackNode, **options: bool | bytes) -> Stranger:
        strangers.append(Stranger(member, **options))  # type: ignore[arg-type]
        return strangers[-1]

    yield make
    for stranger in strangers:
        stranger.context.destroy(linger=0)


def test_garbage_on_port_is_dropped(make_node: MakeNode) -> None:
    member = make_node()
    host, port = member.address.split(":")
    with socket.create_connection((host, int(port))) as caller:
        caller.sendall(b"GET / HTTP/1.1\r\n\r\n" + bytes(200))
        poll_until(lambda: member.dropped["NO_HELLO"], member)
    assert not member._incoming.listener._by_fd
    assert {type(event) for event in member.events} == {FramesDropped}


def test_client_without_curve_is_dropped(make_node: MakeNode, make_stranger: Callable) -> None:
    member = make_node()
    make_stranger(member, curve=False).send(b"hello?")
    poll_until(lambda: member.dropped["HANDSHAKE_FAILED"], member)
    assert {type(event) for event in member.events} == {FramesDropped}


def test_client_that_skips_hello_is_refused_and_disconnected(make_node: MakeNode, make_stranger: Callable) -> None:
    member = make_node()
    stranger = make_stranger(member)
    for _ in range(3):
        stranger.send(b"header", b"body")
    reply = parse_reply(stranger.receive(), member.key)
    assert isinstance(reply, HelloRefusal) and reply.code == "BAD_HELLO"
    poll_until(lambda: not member._incoming.listener._by_fd, member)
    assert member.dropped["NOT_ADMITTED"] == 2
    assert [event.code for event in member.events_of_type(LinkRefused)] == ["BAD_HELLO"]
    assert not member.events_of_type(FramesReceived) and not member.events_of_type(LinkUp)


def test_silent_client_is_disconnected(
    make_node: MakeNode, make_stranger: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accepting, "HELLO_TIMEOUT_S", 0.2)
    member = make_node()
    make_stranger(member)
    poll_until(lambda: member.dropped["NO_HELLO"] and not member._incoming.listener._by_fd, member)


def test_hello_of_another_key_is_refused(make_node: MakeNode, make_stranger: Callable) -> None:
    member = make_node()
    honest, thief = make_stranger(member), make_stranger(member)
    thief.send(honest.hello())
    reply = parse_reply(thief.receive(), member.key)
    assert isinstance(reply, HelloRefusal) and reply.code == "BAD_TICKET"
    assert not member.events_of_type(LinkUp)


@pytest.mark.parametrize(("version_change", "code"), [(0, "BAD_HELLO"), (-1, "BAD_VERSION")])
def test_client_without_a_greeting_is_refused(
    make_node: MakeNode, make_stranger: Callable, version_change: int, code: str
) -> None:
    """An older node's greeting may have another form. It must still be told to upgrade."""
    member = make_node()
    stranger = make_stranger(member, routing_id=b"no greeting")
    hello = bytearray(stranger.hello())
    hello[4] += version_change  # the protocol version
    stranger.send(bytes(hello))
    reply = parse_reply(stranger.receive(), member.key)
    assert isinstance(reply, HelloRefusal) and reply.code == code
    assert not member.events_of_type(LinkUp)


def test_routing_id_cannot_impersonate_peer(make_node: MakeNode, make_stranger: Callable) -> None:
    """If two clients claim the same routing id, the second is ignored and the first still gets its messages."""
    member = make_node()
    routing_id = make_routing_id(Greeting())
    victim = make_stranger(member, routing_id=routing_id).authenticate()
    impostor = make_stranger(member, routing_id=routing_id)
    impostor.send(impostor.hello())
    impostor.send(b"I am the victim")
    victim.send(b"so am I")
    poll_until(lambda: member.events_of_type(FramesReceived), member)
    assert member.send(victim.keys.public, [b"for the victim"], "membership")
    assert victim.receive() == b"for the victim"
    assert impostor.socket.poll(50) == 0
    assert member.events_of_type(FramesReceived) == [FramesReceived(victim.keys.public, (b"so am I",))]


def test_banned_key_is_disconnected_and_refused(make_node: MakeNode) -> None:
    member, banned = make_node(), make_node()
    connect(banned, member)
    member.ban(banned.key)
    poll_until(lambda: banned.events_of_type(LinkDown), member, banned)
    banned.dial(member.key, member.address)
    poll_until(lambda: banned.events_of_type(LinkRefused), member, banned)
    assert [event.code for event in banned.events_of_type(LinkRefused)] == ["NO_HANDSHAKE"]
    assert not member.is_up(banned.key)
