"""Tests that a client collects members' names and confirmations over real links."""

import random
import socket
import time
from collections.abc import Callable
from typing import Any

import pytest
from loopback import SWARM_KEY, TIMEOUT_S, LoopbackNode, MakeNode, connect, poll_until, running

import gossip
from gossip.builtin import spec
from gossip.swarm.identity.owner import OwnerKey
from gossip.swarm.net import wire
from gossip.swarm.net.client import SwarmClient
from gossip.swarm.net.member_names import Claim
from gossip.swarm.net.security import mint_permit
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Command
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, LinkUp, WireEvent
from gossip.swarm.protocol.node import Node, NodeSettings


def answer_as_member(transport: LoopbackNode, on_command: Callable[[bytes, Command], object] | None = None) -> Node:
    """Attach a protocol Node that answers what `transport` receives. It gets no ticks, so it opens no links itself.

    `on_command` gets each of the owner's commands and its sender, instead of the node.
    """
    settings: dict[str, Any] = {"fragments": 1, "samples_total": 10**9, "every_steps": 8, "blocks": 0.1}
    node = Node(NodeSettings(key=transport.key, address=transport.address, seeds=(), **settings), random.Random(1))
    node.start(0.0)
    poll = transport.poll

    def poll_and_answer(timeout_s: float) -> list[WireEvent]:
        events = poll(timeout_s)
        for event in events:
            if isinstance(event, FramesReceived):
                event = ev.MessageReceived(event.peer, wire.decode_message(event.frames[0]))
                if on_command is not None and isinstance(event.message, Command):
                    on_command(event.peer, event.message)
                    continue
            if not isinstance(event, ev.MessageReceived | LinkUp | LinkDown):
                continue
            for effect in node.handle(event, 0.0):
                if isinstance(effect, ev.Send):
                    transport.send(effect.peer, (wire.encode_message(effect.message),), "membership")
        return events

    transport.poll = poll_and_answer  # type: ignore[method-assign]
    return node


def test_client_dials_peer_to_learn_name_of_member_behind_nat(make_node: MakeNode) -> None:
    """The nodes are connected in a chain: client - first - second - hidden.

    Only `second` knows the name of `hidden`, which cannot be dialed.
    """
    canonical = spec.load("mnist-mlp").canonical()
    first, second = make_node(spec=canonical, name="Anna"), make_node(spec=canonical)
    hidden = make_node(spec=canonical, name="Carl", listens=False)
    nodes = [answer_as_member(member) for member in (first, second, hidden)]
    connect(hidden, second)
    poll_until(lambda: hidden.key in nodes[1].membership.members, second, hidden)
    connect(second, first)
    poll_until(lambda: hidden.key in nodes[0].membership.members, first, second)
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=time.time())
    with running(first, second, hidden), SwarmClient(permit, [(first.address, first.key)]) as client:
        client.refresh(TIMEOUT_S)
        client.collect_names(TIMEOUT_S)
        names = [client.names.lookup(member.key) for member in (first, second, hidden)]
        assert names == [Claim(gossip.__version__, name) for name in ("Anna", "", "Carl")]
        assert not client.names.is_confirmed(hidden.key, "Carl", trusted=first.key)
        assert client.names.is_confirmed(hidden.key, "Carl", trusted=second.key)
        poll_until(lambda: second.events_of_type(LinkDown) or time.sleep(0.01))  # the client keeps only its first link
        assert client.is_linked


@pytest.mark.parametrize("has_old_address", [False, True])
def test_stop_is_confirmed_although_the_contacted_member_leaves_at_once(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch, has_old_address: bool
) -> None:
    """The client knows only the current address of `first`, which exits before it has heard from `second`."""
    monkeypatch.setattr("gossip.swarm.net.client.STOP_DIALS_TIMEOUT_S", TIMEOUT_S)
    canonical = spec.load("mnist-mlp").canonical()
    first, second = make_node(spec=canonical), make_node(spec=canonical)

    def leave(client_key: bytes, _: Command) -> None:
        for effect in first_node.membership.leave([client_key, second.key]):
            first.send(effect.peer, (wire.encode_message(effect.message),), "membership")
        first.close()
        monkeypatch.setattr(first, "poll", lambda _: [])

    first_node = answer_as_member(first, leave)
    second_node = answer_as_member(
        second, lambda _, command: second_node.membership.set_status(command=command.sequence)
    )
    connect(second, first)
    poll_until(lambda: second.key in first_node.membership.members, first, second)
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=time.time())
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        old_endpoints = [(f"127.0.0.1:{closed_port.getsockname()[1]}", second.key)] if has_old_address else []
        with running(first, second), SwarmClient(permit, [(first.address, first.key), *old_endpoints]) as client:
            client.refresh(TIMEOUT_S)
            assert len(client.alive_members()) == 2
            assert client.broadcast_command(OwnerKey.new().command(client.swarm, 1, "stop"), TIMEOUT_S) == []
