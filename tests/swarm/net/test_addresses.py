"""Tests for the addresses that a transport listens at, advertises and dials."""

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
    blackhole_address,
    closed_address,
    poll_until,
    run_in_network_namespace,
)

from gossip.errors import NetworkError
from gossip.swarm.net import dialing
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.messages import State, Status, Update
from gossip.swarm.protocol.interface.wire_events import AddressTried, LinkRefused, LinkUp


def test_listen_errors_include_advice(make_node: MakeNode) -> None:
    member = make_node()
    for endpoint, advice in [
        (f"tcp://{member.address}", "in use"),
        ("tcp://192.0.2.1:7700", "no such address"),
        ("tcp://256.1.1.1:7700", "no such host"),
        ("tcp://[fe80::1]:7700", "needs its interface"),
    ]:
        with pytest.raises(NetworkError, match=advice):
            make_node(listens=False).listen(endpoint)


def test_listen_succeeds_on_another_port_after_port_in_use(make_node: MakeNode) -> None:
    """A restarted node may find its port taken, and must then be able to listen on another port.

    The failure is repeated to expose races, since libzmq frees a closed socket's resources asynchronously.
    """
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
def test_listen_rejects_malformed_endpoint(make_node: MakeNode, endpoint: str) -> None:
    """libzmq would listen at port 34463 when given 99999, and disconnects over `ipc:` would go unnoticed."""
    node = make_node(listens=False)
    with pytest.raises(NetworkError, match=r"expected tcp://HOST:PORT, like") as exc_info:
        node.listen(endpoint)
    assert repr(endpoint) in str(exc_info.value)
    node.close()  # must not hang


def test_listen_closes_socket_on_failure_after_bind(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node = make_node(listens=False)
    monkeypatch.setattr(zmq.Socket, "getsockopt_string", lambda *_: "tcp://nowhere")
    with pytest.raises(ValueError):
        node.listen("tcp://127.0.0.1:0")
    node.close()  # would hang if the socket were left open


@pytest.mark.parametrize("advertise", ["nonsense", "host:0", "udp://host:1", f"{'h' * 124}:7700"])
def test_transport_rejects_invalid_advertised_address(advertise: str) -> None:
    """An advertised address is sent in membership messages, so it must obey their length limit."""
    with pytest.raises(NetworkError, match=r"expected HOST:PORT of at most 128 characters"):
        ZmqTransport(KeyPair.new(), Ledger(), advertise=advertise)
    longest = f"{'h' * 123}:7700"
    transport = ZmqTransport(KeyPair.new(), Ledger(), advertise=longest)
    assert Update(transport.key, transport.address, 0, State.ALIVE, Status()).address == longest
    transport.close()


def test_wildcard_listener_advertises_dialable_addresses(make_node: MakeNode) -> None:
    for endpoint in ("tcp://0.0.0.0:0", "tcp://[::]:0", "tcp://*:0"):
        node = make_node(listens=False)
        node.listen(endpoint)
        assert not node.address.startswith(("0.0.0.0", "[::]"))
        for address in node.address.split(","):
            other = make_node(listens=False)
            other.dial(node.key, address)
            poll_until(lambda: other.is_up(node.key), other, node)  # noqa: B023 - called within this iteration


def test_advertise_none_sends_empty_address(make_node: MakeNode) -> None:
    """The node only dials out, so its peers must not get an address to dial back."""
    member = make_node()
    outbound = ZmqTransport(KeyPair.new(), Ledger(), advertise="none")
    outbound.listen("tcp://127.0.0.1:0")
    assert outbound.address == ""
    outbound.become_member(SWARM_KEY, SPEC)
    outbound.dial(member.key, member.address)
    poll_until(lambda: member.events_of_type(LinkUp), member, outbound)
    assert [event.address for event in member.events_of_type(LinkUp)] == [""]
    outbound.close()


@pytest.mark.parametrize("address", ["", "host", "*:1", "eth0;10.0.0.1:1", "h:0", "h:65536", "a b:1", "h:1\n"])
def test_dial_rejects_malformed_address(make_node: MakeNode, address: str) -> None:
    node = make_node(listens=False)
    node.dial(b"k" * 32, address)
    assert [event.code for event in node.poll(0)] == ["CANNOT_DIAL"]  # type: ignore[union-attr]


def test_dial_respects_connect_timeout(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a partition, lost members are dialed twice a second. A 3 s timeout would keep six sockets open."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 2 * TIMEOUT_S)
    node = make_node(listens=False)
    with blackhole_address() as blackhole:
        start_time = time.perf_counter()
        node.dial(b"k" * 32, blackhole, connect_s=0.2)
        poll_until(lambda: node.events_of_type(LinkRefused), node)
    assert [event.code for event in node.events_of_type(LinkRefused)] == ["UNREACHABLE"]
    assert 0.2 <= time.perf_counter() - start_time < TIMEOUT_S


@pytest.mark.slow
def test_try_address_reports_result_without_opening_link(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the key's owner can finish the handshake, so a different node at the address counts as a failure."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 1.0)
    prober, target = make_node(), make_node()
    with blackhole_address() as blackhole, socket.create_server(("127.0.0.1", 0)) as silent_server:
        expected = {
            target.address: "",
            closed_address(): "UNREACHABLE",
            blackhole: "UNREACHABLE",
            prober.address: "NO_HANDSHAKE",
            f"127.0.0.1:{silent_server.getsockname()[1]}": "NO_HANDSHAKE",
            "no address": "CANNOT_DIAL",
        }
        for address in expected:
            prober.try_address(target.key, address)
        poll_until(lambda: len(prober.events_of_type(AddressTried)) == len(expected), prober, target)
    assert {event.address: event.code for event in prober.events_of_type(AddressTried)} == expected
    assert not prober.events_of_type(LinkUp) and not target.events_of_type(LinkUp)


NETWORK_CHANGE_SCRIPT = """
import subprocess
from loopback import LoopbackNode, connect, poll_until
from gossip.swarm.net import transport
from gossip.swarm.protocol.interface.wire_events import AddressChanged

transport.ADDRESS_CHECK_INTERVAL_S = 0.0
node, other = LoopbackNode(listens=False), LoopbackNode()
node.listen("tcp://0.0.0.0:0")
assert node.address.startswith("10.1.0.1:"), node.address
node.poll(0)
assert not node.events
subprocess.run(["ip", "addr", "del", "10.1.0.1/24", "dev", "lo"], check=True)
node.poll(0)
assert not node.events  # offline: the old address is kept
subprocess.run(["ip", "addr", "add", "10.2.0.1/24", "dev", "lo"], check=True)
poll_until(lambda: node.events, node)
assert node.events == [AddressChanged(node.address)] and node.address.startswith("10.2.0.1:"), node.events
connect(other, node)
"""


def test_transport_reports_new_address_after_network_change() -> None:
    """A laptop may move to another network. Peers would otherwise dial its old address for the rest of the run."""
    run_in_network_namespace("ip link set lo up && ip addr add 10.1.0.1/24 dev lo", NETWORK_CHANGE_SCRIPT)


def test_suspended_peer_is_not_reported_as_key_mismatch() -> None:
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


OFFLINE_SCRIPT = """
from loopback import LoopbackNode, poll_until
from gossip.swarm.protocol.interface.routes import meeting_point_address

node = LoopbackNode()
node.dial(b"k" * 32, meeting_point_address("192.0.2.7:7701"))
poll_until(lambda: node.events, node)
assert node.events[0].code == "NO_NETWORK" and "this machine" in node.events[0].reason, node.events
"""


def test_offline_dial_through_meeting_point_reports_no_network() -> None:
    run_in_network_namespace("ip link set lo up", OFFLINE_SCRIPT)
