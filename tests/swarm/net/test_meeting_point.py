"""Tests a meeting point (rendezvous and relay server) with its clients, on loopback.

A node registers its public key at the server. When another node calls that key, the server introduces the two: each
gets the other's address, and a one-time token for the relay.

Among the server's counters, `waiting` counts the registered nodes, and `replayed` counts invalid proofs and tokens.
"""

import contextlib
import dataclasses
import socket
import threading
import time
import types
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import zmq
from loopback import link_context
from zmq.utils.monitor import recv_monitor_message

from gossip.errors import NetworkError
from gossip.swarm.net import meeting_session as client
from gossip.swarm.net.meeting import frames, server
from gossip.swarm.net.meeting.limits import DEFAULTS, Rate
from gossip.swarm.net.meeting.opening import relay_preamble
from gossip.swarm.net.meeting.proof import Verifier, prove
from gossip.swarm.net.meeting.server import MeetingPoint
from gossip.swarm.net.meeting_session import (
    CallFailed,
    Introduced,
    MeetingPointUnreachable,
    MeetingSession,
    Registered,
    RelayOffered,
)
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tcp import borrow_socket

TIMEOUT_S = 10.0
SIGNATURE = b"\xff" + bytes(7) + b"\x01\x7f"  # what libzmq sends first


def wait_until(is_true: Callable[[], object]) -> None:
    deadline = time.perf_counter() + TIMEOUT_S
    while not is_true():
        assert time.perf_counter() < deadline
        time.sleep(0.002)


class Node:
    """Wraps a MeetingSession, so that a test can wait for its next event."""

    def __init__(self, point: str, keys: KeyPair | None = None, **options: Any) -> None:
        self.keys = keys or KeyPair.new()
        self._woken = threading.Semaphore(0)
        self._events: list[client.MeetingEvent] = []
        self.session = MeetingSession(point, self.keys, wake=self._woken.release, **options)

    def next[T](self, kind: type[T]) -> T:
        assert self._woken.acquire(timeout=TIMEOUT_S)
        self._events += self.session.events()
        event = self._events.pop(0)
        assert isinstance(event, kind), event
        return event


class RawConnection:
    """A raw TCP connection over which a test sends and reads frames itself."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.socket.settimeout(TIMEOUT_S)

    def send(self, *sent: frames.Frame) -> None:
        self.socket.sendall(b"".join(map(frames.encode, sent)))

    def read(self, size: int) -> bytes:
        data = b""
        with contextlib.suppress(ConnectionResetError):
            while len(data) < size and (part := self.socket.recv(size - len(data))):
                data += part
        return data

    def next[T](self, kind: type[T]) -> T:
        head = self.read(2)
        [frame] = frames.Parser().feed(head + self.read(head[1]))
        assert isinstance(frame, kind), frame
        return frame

    def greet(self) -> bytes:
        self.send(frames.Hello())
        return self.next(frames.Challenge).key

    def read_until_closed(self) -> bytes:
        """Return everything that arrives until the other end closes."""
        return self.read(1 << 20)


class Harness:
    """Creates a meeting point and its clients, and closes them after the test."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack

    def open(self, host: str = "127.0.0.1", port: int = 0, **limits: Any) -> MeetingPoint:
        self.point = self.stack.enter_context(MeetingPoint(port, host, dataclasses.replace(DEFAULTS, **limits)))
        self.port = self.point.port
        return self.point

    def node(self, host: str = "127.0.0.1", **options: Any) -> Node:
        node = Node(f"{host}:{self.port}", **options)
        self.stack.callback(node.session.close)
        return node

    def registered_node(self, **options: Any) -> Node:
        node = self.node(registers=True, **options)
        node.next(Registered)
        return node

    def raw_client(self) -> RawConnection:
        return RawConnection(self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port))))

    def listen_as_fake_server(self) -> socket.socket:
        listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(TIMEOUT_S)
        self.port = listener.getsockname()[1]
        return listener

    def accept(self, listener: socket.socket) -> RawConnection:
        """Act as the meeting point until a node has registered, and return its connection."""
        raw_client = RawConnection(self.stack.enter_context(listener.accept()[0]))
        raw_client.next(frames.Hello)
        raw_client.send(frames.Challenge(frames.MAGIC, Verifier().challenge, frames.NO_ADDRESS))
        raw_client.next(frames.Register)
        raw_client.send(frames.Accepted())
        return raw_client

    def relay_offers(self) -> tuple[RelayOffered, RelayOffered]:
        callee = self.registered_node()
        caller = self.node()
        caller.session.call(callee.keys.public)
        callee.next(Introduced)
        caller.session.ask_for_relay(caller.next(Introduced).token)
        return caller.next(RelayOffered), callee.next(RelayOffered)

    def connect_to_relay(self, token: str, *, is_token_last: bool = False) -> RawConnection:
        raw_client = self.raw_client()
        raw_client.socket.sendall(
            SIGNATURE + relay_preamble(token) if is_token_last else relay_preamble(token) + SIGNATURE
        )
        return raw_client

    def relayed_pair(self) -> list[RawConnection]:
        ends = [self.connect_to_relay(offer.token) for offer in self.relay_offers()]
        assert [end.read(10) for end in ends] == [SIGNATURE] * 2
        return ends


@pytest.fixture
def harness() -> Iterator[Harness]:
    with contextlib.ExitStack() as stack:
        yield Harness(stack)


def test_call_gives_each_node_the_address_of_the_other(harness: Harness) -> None:
    harness.open()
    with socket.socket() as holder:  # keeps the port bound but shareable, as the real transport does
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
        callee, caller = harness.node(registers=True, source_port=port), harness.node()
        assert callee.next(Registered).observed_address == f"127.0.0.1:{port}"
    caller.session.call(callee.keys.public)
    caller_event = caller.next(Introduced)
    callee_event = callee.next(Introduced)
    assert (caller_event.peer, caller_event.address, caller_event.is_caller) == (
        callee.keys.public,
        f"127.0.0.1:{port}",
        True,
    )
    assert callee_event == Introduced(
        callee_event.token, caller.keys.public, f"127.0.0.1:{caller_event.source_port}", False, port
    )
    assert caller_event.token != callee_event.token


def test_session_falls_back_when_source_port_is_taken(harness: Harness) -> None:
    point = harness.open()
    assert (
        harness.node(registers=True, source_port=point.port).next(Registered).observed_address
        != f"127.0.0.1:{point.port}"
    )


def test_libzmq_links_through_the_relay_with_curve(harness: Harness) -> None:
    point = harness.open()
    contexts = [harness.stack.enter_context(link_context()) for _ in range(2)]
    dealer = contexts[0].open(zmq.DEALER)
    router = contexts[1].open(zmq.ROUTER)
    dealer[0].curve_serverkey = contexts[1].keys.public
    router[0].curve_server = True
    for context, (end, monitor), offer in zip(contexts, (dealer, router), harness.relay_offers(), strict=True):
        harness.stack.callback(context.close, end, monitor, 0)
        end.rcvtimeo = int(TIMEOUT_S * 1000)
        end.connect(f"tcp://{offer.proxy}")
        assert monitor.poll(int(TIMEOUT_S * 1000))
        while (event := recv_monitor_message(monitor))["event"] != zmq.EVENT_CONNECTED:
            assert monitor.poll(int(TIMEOUT_S * 1000))
        with borrow_socket(event["value"]) as connection:
            connection.send(relay_preamble(offer.token))
    dealer[0].send(bytes(200_000))
    name, body = router[0].recv_multipart()
    router[0].send_multipart([name, b"thanks"])
    assert (body, dealer[0].recv()) == (bytes(200_000), b"thanks")
    assert point.counters().relays == 1
    assert point.counters().relayed_bytes > 200_000


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_nodes_with_different_ip_versions_are_relayed_without_hole_punching(harness: Harness) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs ::1")
    harness.open(host="")
    callee = harness.registered_node(host="[::1]")
    caller = harness.node()
    caller.session.call(callee.keys.public)
    for node, host in ((caller, "127.0.0.1"), (callee, "[::1]")):
        introduced = node.next(Introduced)
        assert introduced.address == ""
        assert node.next(RelayOffered) == RelayOffered(introduced.token, f"{host}:{harness.port}")


def test_node_can_be_called_only_while_registered(harness: Harness) -> None:
    point = harness.open()
    callee, caller = harness.node("localhost"), harness.node()
    callee.session.call(caller.keys.public)
    assert callee.next(CallFailed).code == "NOT_THERE"
    callee.session.register()
    callee.next(Registered)
    caller.session.call(callee.keys.public)
    caller.next(Introduced)
    callee.session.close()
    wait_until(lambda: point.counters().waiting == 0)
    caller.session.call(callee.keys.public)
    assert caller.next(CallFailed).code == "NOT_THERE"


def test_session_registers_again_after_server_restart(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "RETRY_FIRST_S", 0.01)
    with MeetingPoint(0, "127.0.0.1") as first:
        harness.port = first.port
        node = harness.registered_node()
    node.next(MeetingPointUnreachable)
    node.session.call(bytes(32))
    failure = node.next(CallFailed)
    assert (failure.code, failure.reason.endswith("connection refused")) == ("UNREACHABLE", True)
    harness.open(port=first.port)
    node.next(Registered)


def test_restarted_node_replaces_its_registration(harness: Harness) -> None:
    point = harness.open()
    keys = KeyPair.new()
    old = harness.raw_client()
    old.send(frames.Register(keys.public, prove(keys.secret, old.greet())))
    old.next(frames.Accepted)
    new = harness.registered_node(keys=keys)
    assert old.read_until_closed() == b""
    harness.node().session.call(keys.public)
    new.next(Introduced)
    assert point.counters().waiting == 1


def test_registration_requires_fresh_proof(harness: Harness) -> None:
    point = harness.open()
    keys = KeyPair.new()
    owner, replayer, forger, zero_key_client = (harness.raw_client() for _ in range(4))
    recorded = frames.Register(keys.public, prove(keys.secret, owner.greet()))
    owner.send(recorded)
    owner.next(frames.Accepted)
    replayer.greet()
    replayer.send(recorded)
    forger.send(frames.Register(keys.public, prove(KeyPair.new().secret, forger.greet())))
    zero_key_client.greet()
    zero_key_client.send(frames.Register(bytes(32), bytes(32)))
    assert replayer.read_until_closed() == forger.read_until_closed() == zero_key_client.read_until_closed() == b""
    assert (point.counters().replayed, point.counters().waiting) == (3, 1)
    owner.send(frames.KeepAlive())
    owner.next(frames.KeepAlive)


@pytest.mark.parametrize(
    ("sent", "counter"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "malformed"),
        (frames.encode(frames.Hello(b"gsmt\x02")), "malformed"),
        (frames.encode(frames.Call(1, bytes(32), bytes(32))), "malformed"),
        (frames.encode(frames.Hello()) + frames.encode(frames.Accepted()), "malformed"),
        (b"\x81\xff", "oversized"),
        (SIGNATURE + b"\x03", "malformed"),
        (relay_preamble("00" * 16) + bytes(100), "oversized"),
        (relay_preamble("00" * 16), "replayed"),
        (frames.encode(frames.Hello()) + frames.encode(frames.KeepAlive()) * 500, "over_limit"),
    ],
    ids=["http", "version", "no hello", "a point's frame", "long", "no token", "early data", "unknown token", "flood"],
)
def test_bad_input_is_counted_and_ends_its_connection_only(harness: Harness, sent: bytes, counter: str) -> None:
    point = harness.open(frames_by_connection=Rate(per_s=1e-3, burst=100))
    raw_client = harness.raw_client()
    raw_client.socket.sendall(sent)
    raw_client.read_until_closed()
    assert getattr(point.counters(), counter) == 1
    harness.registered_node()


def test_relay_token_is_single_use(harness: Harness) -> None:
    point = harness.open()
    tokens = [offer.token for offer in harness.relay_offers()]
    ends = [harness.connect_to_relay(tokens[0]), harness.connect_to_relay(tokens[1], is_token_last=True)]
    assert [end.read(10) for end in ends] == [SIGNATURE] * 2
    assert harness.connect_to_relay(tokens[0]).read_until_closed() == b""
    assert point.counters().replayed == 1
    ends[0].socket.sendall(b"last words")
    ends[0].socket.close()
    assert ends[1].read_until_closed() == b"last words"
    wait_until(lambda: point.counters().relays == 0)


def test_silent_connections_and_unused_tokens_expire(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = types.SimpleNamespace(perf_counter=lambda: 0.0)  # frozen, so that nothing expires yet
    monkeypatch.setattr(server, "time", clock)
    point = harness.open(token_s=0.1)
    silent_client, idle_client = harness.raw_client(), harness.raw_client()
    keys = KeyPair.new()
    idle_client.send(frames.Register(keys.public, prove(keys.secret, idle_client.greet())))
    idle_client.next(frames.Accepted)
    caller = harness.raw_client()
    caller.greet()
    caller.send(frames.Call(1, bytes(32), keys.public))
    token = caller.next(frames.Introduction).token
    clock.perf_counter = lambda: time.perf_counter() + DEFAULTS.idle_s
    for raw_client in (silent_client, idle_client, caller):
        raw_client.read_until_closed()
    clock.perf_counter = lambda: 0.0
    late_client = harness.raw_client()
    late_client.greet()
    late_client.send(frames.RelayRequest(2, token))
    assert late_client.next(frames.Refusal) == frames.Refusal(2, frames.NO_RELAY)
    assert (point.counters().timed_out, point.counters().waiting) == (3, 0)


@pytest.mark.parametrize("limit", ["connections_max", "connections_by_address_max"])
def test_connections_beyond_a_limit_are_refused_until_one_ends(harness: Harness, limit: str) -> None:
    limits: dict[str, Any] = {limit: 1}
    point = harness.open(**limits)
    first = harness.raw_client()
    first.greet()
    assert (harness.raw_client().read_until_closed(), point.counters().over_limit) == (b"", 1)
    first.socket.close()
    wait_until(lambda: point.counters().connections == 0)
    harness.raw_client().greet()


@pytest.mark.parametrize(
    "limit",
    [{name: Rate(per_s=1e-3, burst=2)} for name in ("calls_by_connection", "calls_by_address", "calls_by_callee")]
    + [{"introductions_max": 2}],
    ids=lambda limit: next(iter(limit)),
)
def test_calls_beyond_a_limit_are_refused(harness: Harness, limit: dict[str, Any]) -> None:
    point = harness.open(**limit)
    callee = harness.registered_node()
    caller = harness.node()
    for _ in range(3):
        caller.session.call(callee.keys.public)
    caller.next(Introduced)
    caller.next(Introduced)
    assert caller.next(CallFailed).code == "BUSY"
    assert point.counters().introductions == 2


def test_relay_respects_rate_limit(harness: Harness) -> None:
    harness.open(relay_bytes_per_s=200_000)
    sender, receiver = harness.relayed_pair()
    began_at = time.perf_counter()
    sender.socket.sendall(bytes(100_000))
    assert len(receiver.read(100_000)) == 100_000
    # The first 20 kB pass as a burst, and the last 20 kB delay only later data. The other 60 kB take 0.3 s.
    assert time.perf_counter() - began_at > 0.29


def test_relay_applies_backpressure(harness: Harness) -> None:
    point = harness.open(relay_bytes_per_s=1e12)
    sender, receiver = harness.relayed_pair()
    sender.socket.settimeout(0.2)
    with pytest.raises(TimeoutError):
        sender.socket.sendall(bytes(64_000_000))
    relayed_bytes = point.counters().relayed_bytes
    assert relayed_bytes < 8_000_000
    assert len(receiver.read(relayed_bytes + 100_000)) == relayed_bytes + 100_000


def test_relays_close_when_daily_budget_is_exhausted(harness: Harness) -> None:
    point = harness.open(relay_bytes_per_day=1_000 + 2 * len(SIGNATURE))
    sender, receiver = harness.relayed_pair()
    assert not point.counters().is_day_used_up
    sender.socket.sendall(bytes(1_000))
    assert len(receiver.read(1_000)) == 1_000
    sender.socket.sendall(b"more")
    assert receiver.read_until_closed() == b""
    callee = harness.registered_node()
    caller = harness.node()
    caller.session.call(callee.keys.public)
    caller.session.ask_for_relay(caller.next(Introduced).token)
    assert caller.next(CallFailed).code == "NO_RELAY"
    wait_until(lambda: point.counters().is_day_used_up)


def test_session_detects_unresponsive_server(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    listener = harness.listen_as_fake_server()
    monkeypatch.setattr(client, "KEEP_ALIVE_S", 0.02)
    monkeypatch.setattr(client, "CALL_TIMEOUT_S", 0.02)
    node = harness.node(registers=True)
    raw_client = harness.accept(listener)
    node.next(Registered)
    raw_client.next(frames.KeepAlive)
    node.session.call(bytes(32))
    assert node.next(CallFailed).code == "UNREACHABLE"
    monkeypatch.setattr(client, "ANSWER_TIMEOUT_S", 0.02)
    raw_client.send(frames.KeepAlive())
    assert node.next(MeetingPointUnreachable).reason == "it does not answer"


def test_dishonest_server_cannot_make_a_node_dial_without_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "DEFAULTS", dataclasses.replace(DEFAULTS, calls_by_callee=Rate(per_s=1e-3, burst=3)))
    listener = harness.listen_as_fake_server()
    node = harness.node(registers=True)
    raw_client = harness.accept(listener)
    node.next(Registered)
    unsolicited = frames.Introduction(7, bytes(16), bytes(32), frames.NO_ADDRESS)
    raw_client.send(unsolicited, frames.RelayOffer(bytes(16)), *[dataclasses.replace(unsolicited, number=0)] * 50)
    raw_client.socket.sendall(b"nonsense")
    assert not any(node.next(Introduced).is_caller for _ in range(3))
    assert "not a meeting point" in node.next(MeetingPointUnreachable).reason


def test_port_in_use_error_names_port(harness: Harness) -> None:
    port = harness.open().port
    with pytest.raises(NetworkError, match=rf"port {port} of 127.0.0.1 \(Address already in use\); choose another"):
        MeetingPoint(port, "127.0.0.1")
