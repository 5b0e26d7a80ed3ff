"""Tests that dialing a service that is not a gossip node fails with a reason instead of hanging.

Also tests that unusual traffic, DNS entries and networks do not leak memory or descriptors, or break links.
"""

import contextlib
import itertools
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import zmq
from loopback import TIMEOUT_S, LoopbackNode, closed_address, closed_port, connect, poll_until, run_in_network_namespace

from gossip.platforms import IS_WINDOWS
from gossip.swarm.net import tcp
from gossip.swarm.protocol.interface.messages import CONTROL_BYTES_MAX
from gossip.swarm.protocol.interface.wire_events import AddressTried, LinkDown, LinkRefused

# The banner that each service sends on a new connection.
BANNERS = {
    "ssh": b"SSH-2.0-OpenSSH_9.6\r\n",
    "mail": b"220 mail.example ESMTP\r\n",
    "web": b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    "tls": b"\x15\x03\x01\x00\x02\x02\x46",
    "one that hangs up": b"",
}
# Dials per test. Many are needed to hit the race in which the connection closes before our first message is queued.
DIALS = 100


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


def dial_repeatedly(address: str) -> list[str]:
    """Dial `address` DIALS times and return the refusal codes; empty if a dial hangs."""
    codes: list[str] = []

    def dial() -> None:
        node = LoopbackNode(listens=False)
        for number in range(1, DIALS + 1):
            node.dial(b"k" * 32, address)
            poll_until(lambda number=number: len(node.events_of_type(LinkRefused)) == number, node)
        node.close()
        codes.extend(event.code for event in node.events_of_type(LinkRefused))

    thread = threading.Thread(target=dial, daemon=True)  # a hanging dial must not block the test run
    thread.start()
    thread.join(2 * TIMEOUT_S)
    return codes


@pytest.fixture(params=["a quick machine", pytest.param("a busy machine", marks=pytest.mark.slow)])
def machine_speed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Optionally simulate a busy machine, where a connection can close before `connect` returns."""
    connect = zmq.Socket.connect

    def slow_connect(self: zmq.Socket, address: str) -> object:
        result = connect(self, address)
        time.sleep(0.02)
        return result

    if request.param == "a busy machine":
        monkeypatch.setattr(zmq.Socket, "connect", slow_connect)


@pytest.mark.parametrize("greeting", BANNERS.values(), ids=BANNERS)
def test_dial_of_foreign_service_fails_handshake(greeting: bytes) -> None:
    """libzmq drops such a connection immediately, and a blocking send without a connection would hang."""
    with service(greeting) as address:
        assert dial_repeatedly(address) == ["NO_HANDSHAKE"] * DIALS


def test_dial_of_plain_zeromq_socket_fails_handshake(machine_speed: None) -> None:
    with plain_zeromq() as address:
        assert dial_repeatedly(address) == ["NO_HANDSHAKE"] * DIALS


def test_member_that_bans_us_refuses_every_dial(make_node: Callable[..., LoopbackNode], machine_speed: None) -> None:
    member, banned = make_node(), make_node(listens=False)
    member.ban(banned.key)
    for number in range(1, 21):
        banned.dial(member.key, member.address)
        poll_until(lambda number=number: len(banned.events_of_type(LinkRefused)) == number, banned, member)
    assert {event.code for event in banned.events_of_type(LinkRefused)} == {"NO_HANDSHAKE"}


# Host names with several IP addresses


@pytest.fixture
def two_ip_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolve every name to two IP addresses, as for a host with two networks or a stale DNS entry."""
    if sys.platform == "darwin":
        pytest.skip("macOS has only one loopback address")

    def getaddrinfo(host: str, port: int, **_: int) -> list[tuple]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_dial_tries_all_ip_addresses_of_host(make_node: Callable[..., LoopbackNode], two_ip_addresses: None) -> None:
    """Nothing listens at the first address."""
    member, node = make_node(), make_node()
    address = f"moved.example:{member.address.rpartition(':')[2]}"
    node.try_address(member.key, address)
    node.dial(member.key, address)
    poll_until(lambda: node.is_up(member.key) and node.events_of_type(AddressTried), node, member)
    assert node.events_of_type(AddressTried) == [AddressTried(member.key, address, "")]


def test_dial_fails_when_sockets_run_out(make_node: Callable[..., LoopbackNode], two_ip_addresses: None) -> None:
    """Each IP address needs new sockets, and their number per process is limited."""
    node = make_node(listens=False)
    node._context.zmq_context.max_sockets = 3  # enough for one attempt
    node.dial(b"k" * 32, f"moved.example:{closed_port()}")
    poll_until(lambda: node.events_of_type(LinkRefused), node)
    assert [event.code for event in node.events_of_type(LinkRefused)] == ["UNREACHABLE"]


LINK_LOCAL_SCRIPT = """
from loopback import LoopbackNode, poll_until
member, node = LoopbackNode(listens=False), LoopbackNode(listens=False)
member.listen("tcp://[fe80::1%lo]:0")
assert member.address.startswith("[fe80::1]:"), member.address
node.dial(member.key, member.address)
poll_until(lambda: node.is_up(member.key), node, member)
"""


@pytest.mark.slow
def test_link_local_address_is_dialed_through_local_interface() -> None:
    """A link-local address needs an interface, whose name differs between machines."""
    run_in_network_namespace("ip link set lo up && ip -6 addr add fe80::1/64 dev lo nodad", LINK_LOCAL_SCRIPT)


# Resource leaks


@pytest.mark.posix("a count of open descriptors")
def test_failed_dials_leak_no_descriptors(make_node: Callable[..., LoopbackNode]) -> None:
    """Lost members are redialed indefinitely, so a leak would add up."""
    node = make_node(listens=False)
    with service(BANNERS["ssh"]) as ssh_address:

        def dial(*addresses: str) -> None:
            for address in addresses:
                before = len(node.events_of_type(LinkRefused))
                node.dial(b"k" * 32, address)
                poll_until(lambda before=before: len(node.events_of_type(LinkRefused)) > before, node)

        # Warm up, since libzmq and `closed_address` open some descriptors on first use.
        dial(ssh_address, closed_address())
        open_descriptors = psutil.Process().num_fds()
        dial(*(ssh_address, closed_address()) * 20)
        poll_until(lambda: psutil.Process().num_fds() <= open_descriptors, node)


@pytest.mark.linux("TCP_INFO")
def test_backlog_guard_closes_connection_with_endless_message() -> None:
    """libzmq buffers any number of frames until the message's last frame arrives."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        sender = stack.enter_context(socket.create_connection(server.getsockname()))
        receiver = stack.enter_context(server.accept()[0])
        guard = tcp.BacklogGuard(tcp.connection_from_fd(receiver.fileno()), 0.0)

        def send(count: int) -> None:
            for _ in range(count):
                sender.sendall(bytes(CONTROL_BYTES_MAX))
                receiver.recv(CONTROL_BYTES_MAX, socket.MSG_WAITALL)

        for second in range(1, 4):  # any number of complete messages is allowed
            send(2)
            guard.on_message(2 * CONTROL_BYTES_MAX)
            assert not guard.close_if_overflowing(second, has_hello=False)
        send(2)
        guard.on_message(100)  # reading one short message does not clear the backlog
        assert not guard.close_if_overflowing(4.0, has_hello=True), "a member's message may be long"
        assert guard.close_if_overflowing(5.0, has_hello=False)
        assert sender.recv(1) == b"", "the connection is over"


@pytest.mark.parametrize("dials", [True, False])
@pytest.mark.linux("TCP_INFO")
def test_either_end_closes_link_with_endless_message(
    make_node: Callable[..., LoopbackNode], monkeypatch: pytest.MonkeyPatch, dials: bool
) -> None:
    """libzmq cannot send a message that never ends, so the count of received bytes is faked."""
    monkeypatch.setattr(tcp, "CHECK_EVERY_S", 0.0)
    node, other = make_node(), make_node()
    connect(*((node, other) if dials else (other, node)))
    received = itertools.count(0, 2 * tcp.BACKLOG_BYTES_MAX)
    monkeypatch.setattr(tcp, "received_bytes", lambda connection: next(received))
    poll_until(lambda: node.dropped["ENDLESS"], node)
    monkeypatch.undo()
    poll_until(lambda: node.events_of_type(LinkDown) and other.events_of_type(LinkDown), node, other)


def test_answer_zap_does_not_block_without_request(make_node: Callable[..., LoopbackNode]) -> None:
    """The authentication (ZAP) socket may be polled as readable for a peer that has already disconnected."""
    make_node()._incoming.admission.answer_zap(0.0)


@pytest.mark.posix("a count of open descriptors")
def test_inspecting_stale_descriptor_leaks_nothing(tmp_path: Path) -> None:
    """A descriptor that libzmq reported may since have been reused for a file or an unconnected socket."""
    with (tmp_path / "file").open("w") as file, socket.socket() as unconnected:
        before = psutil.Process().num_fds()
        for fd in (file.fileno(), unconnected.fileno()):
            assert tcp.connection_from_fd(fd) is None
            tcp.close_connection(tcp.Connection(fd, (), ()))
        assert psutil.Process().num_fds() == before
