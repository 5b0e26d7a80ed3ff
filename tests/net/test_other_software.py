"""Tests that dialing a service that is not a gossip node fails with a reason instead of hanging.

Also tests that unusual traffic, DNS entries and networks do not leak memory or descriptors, or break links.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq
from loopback import TIMEOUT_S, LoopbackNode, closed_address, closed_port, connect, play_in_own_network, poll_until

from gossip.net import tcp
from gossip.platforms import IS_WINDOWS
from gossip.protocol.interface.messages import CONTROL_BYTES_MAX
from gossip.protocol.interface.wire_events import AddressTried, LinkDown, LinkRefused

# The banner that each service sends on a new connection.
GREETINGS = {
    "ssh": b"SSH-2.0-OpenSSH_9.6\r\n",
    "mail": b"220 mail.example ESMTP\r\n",
    "web": b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    "tls": b"\x15\x03\x01\x00\x02\x02\x46",
    "one that hangs up": b"",
}
DIALS = 100  # whether the connection fails before the hello is sent is a race


@contextlib.contextmanager
def service(greeting: bytes) -> Iterator[str]:
    """Yield the address of a server that sends `greeting` and then disconnects."""
    with socket.create_server(("127.0.0.1", 0), backlog=DIALS) as server:

        def serve() -> None:
            with contextlib.suppress(OSError):  # shut down
                while True:
                    with server.accept()[0] as client:
                        client.sendall(greeting)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        if IS_WINDOWS:
            server.close()
        else:
            server.shutdown(socket.SHUT_RDWR)
        thread.join()


@contextlib.contextmanager
def plain_zeromq() -> Iterator[str]:
    """Yield the address of a ZeroMQ socket without CURVE."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        yield f"127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"


def codes_of_dials(address: str) -> list[str]:
    """Dial `address` DIALS times and return the refusal codes; empty if a dial hangs."""
    codes: list[str] = []

    def dial() -> None:
        node = LoopbackNode(listens=False)
        for number in range(1, DIALS + 1):
            node.dial(b"k" * 32, address)
            poll_until(lambda number=number: len(node.all(LinkRefused)) == number, node)
        node.close()
        codes.extend(event.code for event in node.all(LinkRefused))

    thread = threading.Thread(target=dial, daemon=True)  # a hanging dial must not block the test run
    thread.start()
    thread.join(2 * TIMEOUT_S)
    return codes


@pytest.fixture(params=["a quick machine", pytest.param("a busy machine", marks=pytest.mark.slow)])
def pace(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Optionally simulate a busy machine, where a connection can close before `connect` returns."""
    connect = zmq.Socket.connect

    def connect_and_be_kept_waiting(self: zmq.Socket, address: str) -> object:
        connected = connect(self, address)
        time.sleep(0.02)
        return connected

    if request.param == "a busy machine":
        monkeypatch.setattr(zmq.Socket, "connect", connect_and_be_kept_waiting)


@pytest.mark.parametrize("greeting", GREETINGS.values(), ids=GREETINGS)
def test_a_service_that_speaks_first_is_no_member(greeting: bytes) -> None:
    """libzmq drops such a connection at once, and a blocking send without a connection would hang."""
    with service(greeting) as address:
        assert codes_of_dials(address) == ["NO_HANDSHAKE"] * DIALS


def test_neither_is_another_zeromq_socket(pace: None) -> None:
    with plain_zeromq() as address:
        assert codes_of_dials(address) == ["NO_HANDSHAKE"] * DIALS


def test_a_member_that_bans_us_refuses_every_dial(make_node: Callable[..., LoopbackNode], pace: None) -> None:
    member, banned = make_node(), make_node(listens=False)
    member.ban(banned.key)
    for number in range(1, 21):
        banned.dial(member.key, member.address)
        poll_until(lambda number=number: len(banned.all(LinkRefused)) == number, banned, member)
    assert {event.code for event in banned.all(LinkRefused)} == {"NO_HANDSHAKE"}


# Host names with several IP addresses


@pytest.fixture
def two_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolve every name to two IP addresses, as for a host with two networks or a stale DNS entry."""

    def getaddrinfo(host: str, port: int, **_: int) -> list[tuple]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (number, port)) for number in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_all_numbers_of_a_name_are_tried(make_node: Callable[..., LoopbackNode], two_numbers: None) -> None:
    """Nothing listens at the first address."""
    member, node = make_node(), make_node()
    address = f"moved.example:{member.address.rpartition(':')[2]}"
    node.try_address(member.key, address)
    node.dial(member.key, address)
    poll_until(lambda: node.is_up(member.key) and node.all(AddressTried), node, member)
    assert node.all(AddressTried) == [AddressTried(member.key, address, "")]


def test_a_dial_that_gets_no_further_socket_ends(make_node: Callable[..., LoopbackNode], two_numbers: None) -> None:
    """Each IP address needs new sockets, and their number per process is limited."""
    node = make_node(listens=False)
    node._context.zmq_context.max_sockets = 3  # enough for one attempt
    node.dial(b"k" * 32, f"moved.example:{closed_port()}")
    poll_until(lambda: node.all(LinkRefused), node)
    assert [event.code for event in node.all(LinkRefused)] == ["UNREACHABLE"]


LINK_LOCAL = """
from loopback import LoopbackNode, poll_until
member, node = LoopbackNode(listens=False), LoopbackNode(listens=False)
member.listen("tcp://[fe80::1%lo]:0")
assert member.address.startswith("[fe80::1]:"), member.address
node.dial(member.key, member.address)
poll_until(lambda: node.is_up(member.key), node, member)
"""


@pytest.mark.slow
def test_a_link_local_address_is_dialed_through_our_own_interface() -> None:
    """A link-local address needs an interface, whose name differs between machines."""
    play_in_own_network("ip link set lo up && ip -6 addr add fe80::1/64 dev lo nodad", LINK_LOCAL)


# Resource leaks


def test_dials_in_vain_leave_no_descriptor(make_node: Callable[..., LoopbackNode]) -> None:
    """Lost members are redialed indefinitely, so a leak would add up."""
    node = make_node(listens=False)
    with service(GREETINGS["ssh"]) as speaking:

        def dial(*addresses: str) -> None:
            for address in addresses:
                before = len(node.all(LinkRefused))
                node.dial(b"k" * 32, address)
                poll_until(lambda before=before: len(node.all(LinkRefused)) > before, node)

        dial(speaking)  # warm up, since libzmq opens some descriptors only once
        held = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
        dial(*(speaking, closed_address()) * 20)
        poll_until(lambda: len(os.listdir("/proc/self/fd")) <= held, node)  # noqa: PTH208


@pytest.mark.posix("TCP_INFO")
def test_a_message_that_does_not_end_is_cut() -> None:
    """libzmq buffers any number of frames until the message's last frame arrives."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        sender = stack.enter_context(socket.create_connection(server.getsockname()))
        receiver = stack.enter_context(server.accept()[0])
        inflow = tcp.BacklogGuard(tcp.connection_from_fd(receiver.fileno()), 0.0)

        def send(count: int) -> None:
            for _ in range(count):
                sender.sendall(bytes(CONTROL_BYTES_MAX))
                receiver.recv(CONTROL_BYTES_MAX, socket.MSG_WAITALL)

        for second in range(1, 4):  # any number of complete messages is allowed
            send(2)
            inflow.on_message(2 * CONTROL_BYTES_MAX)
            assert not inflow.close_if_overflowing(second, has_hello=False)
        send(2)
        inflow.on_message(100)  # reading one short message does not clear the backlog
        assert not inflow.close_if_overflowing(4.0, has_hello=True), "a member's message may be long"
        assert inflow.close_if_overflowing(5.0, has_hello=False)
        assert sender.recv(1) == b"", "the connection is over"


@pytest.mark.parametrize("dials", [True, False])
@pytest.mark.posix("TCP_INFO")
def test_either_end_of_a_link_cuts_such_a_message(
    make_node: Callable[..., LoopbackNode], monkeypatch: pytest.MonkeyPatch, dials: bool
) -> None:
    """libzmq cannot send such a message, so the count of received bytes is faked."""
    monkeypatch.setattr(tcp, "CHECK_EVERY_S", 0.0)
    node, other = make_node(), make_node()
    connect(*((node, other) if dials else (other, node)))
    received = itertools.count(0, 2 * tcp.UNFINISHED_BYTES_MAX)
    monkeypatch.setattr(tcp, "received_bytes", lambda connection: next(received))
    poll_until(lambda: node.dropped["ENDLESS"], node)
    monkeypatch.undo()
    poll_until(lambda: node.all(LinkDown) and other.all(LinkDown), node, other)


def test_nobody_is_waited_for_at_the_door(make_node: Callable[..., LoopbackNode]) -> None:
    """libzmq may wake us for a peer that has already disconnected."""
    make_node()._incoming.admission.answer_zap(0.0)


def test_looking_at_a_connection_keeps_no_descriptor(tmp_path: Path) -> None:
    """A descriptor that libzmq reported may since have been reused for a file or an unconnected socket."""
    with (tmp_path / "file").open("w") as file, socket.socket() as unconnected:
        before = os.listdir("/proc/self/fd")  # noqa: PTH208
        for fd in (file.fileno(), unconnected.fileno()):
            assert tcp.connection_from_fd(fd) is None
            tcp.cut(tcp.Connection(fd, (), ()))
        assert os.listdir("/proc/self/fd") == before  # noqa: PTH208
