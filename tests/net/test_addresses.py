"""Tests for the addresses that a transport listens at, advertises and dials."""

from __future__ import annotations

import contextlib
import socket
import time

import pytest
import zmq
from loopback import (
    SPEC,
    SWARM_KEY,
    TIMEOUT_S,
    MakeNode,
    closed_address,
    play_in_own_network,
    poll_until,
    swallowing_address,
)

from gossip.errors import NetworkError
from gossip.net import dialing
from gossip.net.ledger import Ledger
from gossip.net.security import KeyPair
from gossip.net.transport import ZmqTransport
from gossip.protocol.interface.messages import State, Status, Update
from gossip.protocol.interface.wire_events import AddressTried, LinkRefused, LinkUp


def test_what_cannot_be_listened_at_is_explained(make_node: MakeNode) -> None:
    member = make_node()
    for endpoint, advice in [
        (f"tcp://{member.address}", "in use"),
        ("tcp://192.0.2.1:7700", "no such address"),
        ("tcp://256.1.1.1:7700", "no such host"),
        ("tcp://[fe80::1]:7700", "needs its interface"),
    ]:
        with pytest.raises(NetworkError, match=advice):
            make_node(listens=False).listen(endpoint)


def test_another_port_is_taken_where_the_first_is_not_free(make_node: MakeNode) -> None:
    """A restarted node may find its port taken. libzmq releases an address only some time after `close`."""
    member, node = make_node(), make_node(listens=False)
    for _ in range(100):
        with pytest.raises(NetworkError, match="in use"):
            node.listen(f"tcp://{member.address}")
    node.listen("tcp://127.0.0.1:0")
    poll_until(lambda: member.is_up(node.key) or member.dial(node.key, node.address), member, node)


@pytest.mark.parametrize(
    "endpoint",
    [
        "nonsense",
        "",
        "localhost:7700",
        "tcp://127.0.0.1",
        "tcp://127.0.0.1:99999",
        "tcp://127.0.0.1:80x",
        "tcp://127.0.0.1:-1",
        "tcp://127.0.0.1:*",
        "tcp://::1:7700",
        "tcp://eth0;10.0.0.1:1",
        "ipc:///tmp/x",
        "inproc://x",
    ],
)
def test_an_endpoint_libzmq_would_misread_is_refused(make_node: MakeNode, endpoint: str) -> None:
    """libzmq would listen at port 34463 when given 99999, and disconnects over `ipc:` would go unnoticed."""
    node = make_node(listens=False)
    with pytest.raises(NetworkError, match=r"expected tcp://HOST:PORT, like") as refused:
        node.listen(endpoint)
    assert repr(endpoint) in str(refused.value)
    node.close()  # must not hang


def test_a_socket_that_fails_after_it_was_bound_is_closed(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node = make_node(listens=False)
    monkeypatch.setattr(zmq.Socket, "getsockopt_string", lambda *_: "tcp://nowhere")
    with pytest.raises(ValueError):
        node.listen("tcp://127.0.0.1:0")
    node.close()  # would hang if the socket were left open


@pytest.mark.parametrize("advertise", ["nonsense", "host:0", "udp://host:1", f"{'h' * 124}:7700"])
def test_an_address_that_cannot_be_told_to_others_is_refused_at_the_start(advertise: str) -> None:
    """The command line has the same length limit as a membership message."""
    with pytest.raises(NetworkError, match=r"expected HOST:PORT of at most 128 characters"):
        ZmqTransport(KeyPair.new(), Ledger(), advertise=advertise)
    longest = f"{'h' * 123}:7700"
    transport = ZmqTransport(KeyPair.new(), Ledger(), advertise=longest)
    assert Update(transport.key, transport.address, 0, State.ALIVE, Status()).address == longest
    transport.close()


def test_a_wildcard_is_advertised_as_something_one_can_dial(make_node: MakeNode) -> None:
    for endpoint in ("tcp://0.0.0.0:0", "tcp://[::]:0", "tcp://*:0"):
        node = make_node(listens=False)
        node.listen(endpoint)
        assert not node.address.startswith(("0.0.0.0", "[::]"))
        for address in node.address.split(","):
            other = make_node(listens=False)
            other.dial(node.key, address)
            poll_until(lambda: other.is_up(node.key), other, node)  # noqa: B023 - called within this iteration


def test_a_node_that_advertises_nothing_says_so(make_node: MakeNode) -> None:
    """The node only dials out, so its peers must not get an address to dial back."""
    member, outbound = make_node(), ZmqTransport(KeyPair.new(), Ledger(), advertise="none")
    outbound.listen("tcp://127.0.0.1:0")
    assert outbound.address == ""
    outbound.become_member(SWARM_KEY, SPEC)
    outbound.dial(member.key, member.address)
    poll_until(lambda: member.all(LinkUp), member, outbound)
    assert [event.address for event in member.all(LinkUp)] == [""]
    outbound.close()


@pytest.mark.parametrize("address", ["", "host", "*:1", "eth0;10.0.0.1:1", "h:0", "h:65536", "a b:1", "h:1\n"])
def test_an_address_from_a_peer_is_no_libzmq_command(make_node: MakeNode, address: str) -> None:
    node = make_node(listens=False)
    node.dial(b"k" * 32, address)
    assert [event.code for event in node.poll(0)] == ["CANNOT_DIAL"]  # type: ignore[union-attr]


def test_a_dial_that_is_swallowed_is_given_up_when_told(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a partition, lost members are dialed twice a second. A 3 s timeout would keep six sockets open."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 2 * TIMEOUT_S)
    node = make_node(listens=False)
    with swallowing_address() as silent:
        began = time.perf_counter()
        node.dial(b"k" * 32, silent, connect_s=0.2)
        poll_until(lambda: node.all(LinkRefused), node)
    assert [event.code for event in node.all(LinkRefused)] == ["UNREACHABLE"]
    assert 0.2 <= time.perf_counter() - began < TIMEOUT_S


@pytest.mark.slow
def test_trying_an_address_tells_who_is_there_and_makes_no_link(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the key's owner can finish the handshake, so a different node at the address counts as a failure."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 1.0)
    asked, asker = make_node(), make_node()
    with swallowing_address() as silent, socket.create_server(("127.0.0.1", 0)) as mute:
        expected = {
            asker.address: "",
            closed_address(): "UNREACHABLE",
            silent: "UNREACHABLE",
            asked.address: "NO_HANDSHAKE",
            f"127.0.0.1:{mute.getsockname()[1]}": "NO_HANDSHAKE",
            "no address": "CANNOT_DIAL",
        }
        for address in expected:
            asked.try_address(asker.key, address)
        poll_until(lambda: len(asked.all(AddressTried)) == len(expected), asked, asker)
    assert {event.address: event.code for event in asked.all(AddressTried)} == expected
    assert not asked.all(LinkUp) and not asker.all(LinkUp)


MOVES = """
import subprocess
from loopback import LoopbackNode, connect, poll_until
from gossip.live import transport
from gossip.protocol.interface.wire_events import AddressChanged

transport.ADDRESSES_EVERY_S = 0.0
node, other = LoopbackNode(listens=False), LoopbackNode()
node.listen("tcp://0.0.0.0:0")
assert node.address.startswith("10.1.0.1:"), node.address
node.poll(0)
assert not node.said
subprocess.run(["ip", "addr", "del", "10.1.0.1/24", "dev", "lo"], check=True)
node.poll(0)
assert not node.said  # offline: the old address is kept
subprocess.run(["ip", "addr", "add", "10.2.0.1/24", "dev", "lo"], check=True)
poll_until(lambda: node.said, node)
assert node.said == [AddressChanged(node.address)] and node.address.startswith("10.2.0.1:"), node.said
connect(other, node)
"""


def test_a_machine_that_changes_its_network_tells_its_new_address() -> None:
    """A laptop may move to another network. Peers would otherwise dial its old address for the rest of the run."""
    play_in_own_network("ip link set lo up && ip addr add 10.1.0.1/24 dev lo", MOVES)


def test_a_suspended_node_is_not_said_to_have_another_key() -> None:
    """The kernel still accepts connections for a suspended process."""
    now_s = [0.0]
    node = ZmqTransport(KeyPair.new(), Ledger(), clock=lambda: now_s[0])
    with contextlib.closing(node), socket.create_server(("127.0.0.1", 0)) as suspended:
        node.become_member(SWARM_KEY, SPEC)
        node.dial(KeyPair.new().public, f"127.0.0.1:{suspended.getsockname()[1]}")
        with suspended.accept()[0] as connection:
            connection.recv(1)
            now_s[0] = dialing.DIAL_TIMEOUT_S
            refusals = []
            while not refusals:
                refusals = [event for event in node.poll(0.1) if isinstance(event, LinkRefused)]
    assert "suspended" in refusals[0].reason and "key" not in refusals[0].reason


OFFLINE = """
from loopback import LoopbackNode, poll_until
from gossip.protocol.interface.routes import through

node = LoopbackNode()
node.dial(b"k" * 32, through("192.0.2.7:7701"))
poll_until(lambda: node.said, node)
assert node.said[0].code == "NO_NETWORK" and "this machine" in node.said[0].reason, node.said
"""


def test_a_machine_that_is_offline_does_not_blame_the_meeting_point() -> None:
    play_in_own_network("ip link set lo up", OFFLINE)
