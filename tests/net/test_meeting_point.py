"""Tests a meeting point (rendezvous and relay server) with its clients, on loopback."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import threading
import time
import types
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import pytest
import zmq
from loopback import link_context
from zmq.utils.monitor import recv_monitor_message

from gossip.errors import NetworkError
from gossip.net import meeting_session as client
from gossip.net.meeting import frames, server
from gossip.net.meeting.limits import DEFAULTS, Rate
from gossip.net.meeting.opening import relay_opening
from gossip.net.meeting.proof import Verifier, prove
from gossip.net.meeting.server import MeetingPoint
from gossip.net.meeting_session import CallFailed, Introduced, Lost, MeetingSession, Registered, RelayWanted
from gossip.net.security import KeyPair
from gossip.net.tcp import borrow_socket

PATIENCE_S = 10.0
SIGNATURE = b"\xff" + bytes(7) + b"\x01\x7f"  # what libzmq sends first
T = TypeVar("T")


def wait_until(is_true: Callable[[], object]) -> None:
    deadline = time.perf_counter() + PATIENCE_S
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

    def next(self, kind: type[T]) -> T:
        assert self._woken.acquire(timeout=PATIENCE_S)
        self._events += self.session.events()
        event = self._events.pop(0)
        assert isinstance(event, kind), event
        return event


class Wire:
    """A raw TCP connection over which a test sends and reads frames itself."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.socket.settimeout(PATIENCE_S)

    def send(self, *sent: frames.Frame) -> None:
        self.socket.sendall(b"".join(map(frames.encode, sent)))

    def read(self, size: int) -> bytes:
        data = b""
        with contextlib.suppress(ConnectionResetError):
            while len(data) < size and (part := self.socket.recv(size - len(data))):
                data += part
        return data

    def next(self, kind: type[T]) -> T:
        head = self.read(2)
        [frame] = frames.Parser().feed(head + self.read(head[1]))
        assert isinstance(frame, kind), frame
        return frame

    def greet(self) -> bytes:
        self.send(frames.Hello())
        return self.next(frames.Challenge).key

    def rest(self) -> bytes:
        """Return everything that arrives until the other end closes."""
        return self.read(1 << 20)


class Scene:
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

    def wire(self) -> Wire:
        return Wire(self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port))))

    def false_point(self) -> socket.socket:
        listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(PATIENCE_S)
        self.port = listener.getsockname()[1]
        return listener

    def accept(self, listener: socket.socket) -> Wire:
        """Act as the meeting point until a node has registered, and return its connection."""
        wire = Wire(self.stack.enter_context(listener.accept()[0]))
        wire.next(frames.Hello)
        wire.send(frames.Challenge(frames.MAGIC, Verifier().challenge, frames.NO_ADDRESS))
        wire.next(frames.Register)
        wire.send(frames.Accepted())
        return wire

    def offers(self) -> tuple[RelayWanted, RelayWanted]:
        callee, caller = self.registered_node(), self.node()
        caller.session.call(callee.keys.public)
        callee.next(Introduced)
        caller.session.ask_for_relay(caller.next(Introduced).token)
        return caller.next(RelayWanted), callee.next(RelayWanted)

    def relay_end(self, token: str, *, is_token_last: bool = False) -> Wire:
        wire = self.wire()
        wire.socket.sendall(SIGNATURE + relay_opening(token) if is_token_last else relay_opening(token) + SIGNATURE)
        return wire

    def relayed(self) -> list[Wire]:
        ends = [self.relay_end(offer.token) for offer in self.offers()]
        assert [end.read(10) for end in ends] == [SIGNATURE] * 2
        return ends


@pytest.fixture
def scene() -> Iterator[Scene]:
    with contextlib.ExitStack() as stack:
        yield Scene(stack)


def test_both_ends_of_a_call_learn_where_the_other_comes_from(scene: Scene) -> None:
    scene.open()
    with socket.socket() as holder:  # as the transport shares its port
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
        callee, caller = scene.node(registers=True, source_port=port), scene.node()
        assert callee.next(Registered).seen == f"127.0.0.1:{port}"
    caller.session.call(callee.keys.public)
    ours, theirs = caller.next(Introduced), callee.next(Introduced)
    assert (ours.peer, ours.address, ours.is_caller) == (callee.keys.public, f"127.0.0.1:{port}", True)
    assert theirs == Introduced(theirs.token, caller.keys.public, f"127.0.0.1:{ours.source_port}", False, port)
    assert ours.token != theirs.token


def test_a_source_port_that_is_taken_gives_way_to_any(scene: Scene) -> None:
    point = scene.open()
    assert scene.node(registers=True, source_port=point.port).next(Registered).seen != f"127.0.0.1:{point.port}"


def test_libzmq_links_through_the_relay_with_curve(scene: Scene) -> None:
    point, contexts = scene.open(), [scene.stack.enter_context(link_context()) for _ in range(2)]
    dealer, router = contexts[0].open(zmq.DEALER), contexts[1].open(zmq.ROUTER)
    dealer[0].curve_serverkey, router[0].curve_server = contexts[1].keys.public, True
    for context, (end, monitor), offer in zip(contexts, (dealer, router), scene.offers(), strict=True):
        scene.stack.callback(context.close, end, monitor, 0)
        end.rcvtimeo = int(PATIENCE_S * 1000)
        end.connect(f"tcp://{offer.proxy}")
        assert monitor.poll(int(PATIENCE_S * 1000))
        while (event := recv_monitor_message(monitor))["event"] != zmq.EVENT_CONNECTED:
            assert monitor.poll(int(PATIENCE_S * 1000))
        with borrow_socket(event["value"]) as connection:
            connection.send(relay_opening(offer.token))
    dealer[0].send(bytes(200_000))
    name, body = router[0].recv_multipart()
    router[0].send_multipart([name, b"thanks"])
    assert (body, dealer[0].recv()) == (bytes(200_000), b"thanks")
    assert point.counters().relays == 1
    assert point.counters().relayed_bytes > 200_000


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_ends_with_different_ip_versions_go_to_the_relay_at_once(scene: Scene) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs ::1")
    scene.open(host="")
    callee, caller = scene.registered_node(host="[::1]"), scene.node()
    caller.session.call(callee.keys.public)
    for node, host in ((caller, "127.0.0.1"), (callee, "[::1]")):
        introduced = node.next(Introduced)
        assert introduced.address == ""
        assert node.next(RelayWanted) == RelayWanted(introduced.token, f"{host}:{scene.port}")


def test_a_node_can_be_called_only_while_it_waits(scene: Scene) -> None:
    point = scene.open()
    callee, caller = scene.node("localhost"), scene.node()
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


def test_a_node_returns_to_a_point_that_has_restarted(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "RETRY_FIRST_S", 0.01)
    with MeetingPoint(0, "127.0.0.1") as first:
        scene.port = first.port
        node = scene.registered_node()
    node.next(Lost)
    node.session.call(bytes(32))
    failed = node.next(CallFailed)
    assert (failed.code, failed.reason.endswith("connection refused")) == ("UNREACHABLE", True)
    scene.open(port=first.port)
    node.next(Registered)


def test_a_restarted_node_replaces_its_registration(scene: Scene) -> None:
    point, keys, old = scene.open(), KeyPair.new(), scene.wire()
    old.send(frames.Register(keys.public, prove(keys.secret, old.greet())))
    old.next(frames.Accepted)
    new = scene.registered_node(keys=keys)
    assert old.rest() == b""
    scene.node().session.call(keys.public)
    new.next(Introduced)
    assert point.counters().waiting == 1


def test_a_key_is_registered_only_with_a_fresh_proof_of_it(scene: Scene) -> None:
    point, keys = scene.open(), KeyPair.new()
    owner, replayer, forger, zero = (scene.wire() for _ in range(4))
    recorded = frames.Register(keys.public, prove(keys.secret, owner.greet()))
    owner.send(recorded)
    owner.next(frames.Accepted)
    replayer.greet()
    replayer.send(recorded)
    forger.send(frames.Register(keys.public, prove(KeyPair.new().secret, forger.greet())))
    zero.greet()
    zero.send(frames.Register(bytes(32), bytes(32)))
    assert replayer.rest() == forger.rest() == zero.rest() == b""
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
        (relay_opening("00" * 16) + bytes(100), "oversized"),
        (relay_opening("00" * 16), "replayed"),
        (frames.encode(frames.Hello()) + frames.encode(frames.KeepAlive()) * 500, "over_limit"),
    ],
    ids=["http", "version", "no hello", "a point's frame", "long", "no token", "early data", "unknown token", "flood"],
)
def test_bad_input_is_counted_and_ends_its_connection_only(scene: Scene, sent: bytes, counter: str) -> None:
    point, wire = scene.open(frames_by_connection=Rate(1e-3, 100)), scene.wire()
    wire.socket.sendall(sent)
    wire.rest()
    assert getattr(point.counters(), counter) == 1
    scene.registered_node()


def test_a_token_works_once(scene: Scene) -> None:
    point = scene.open()
    tokens = [offer.token for offer in scene.offers()]
    ends = [scene.relay_end(tokens[0]), scene.relay_end(tokens[1], is_token_last=True)]
    assert [end.read(10) for end in ends] == [SIGNATURE] * 2
    assert scene.relay_end(tokens[0]).rest() == b""
    assert point.counters().replayed == 1
    ends[0].socket.sendall(b"last words")
    ends[0].socket.close()
    assert ends[1].rest() == b"last words"
    wait_until(lambda: point.counters().relays == 0)


def test_silent_connections_and_unused_tokens_expire(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = types.SimpleNamespace(perf_counter=lambda: 0.0)  # frozen, so that nothing expires yet
    monkeypatch.setattr(server, "time", clock)
    point = scene.open(token_s=0.1)
    mute, idle = scene.wire(), scene.wire()
    keys = KeyPair.new()
    idle.send(frames.Register(keys.public, prove(keys.secret, idle.greet())))
    idle.next(frames.Accepted)
    caller = scene.wire()
    caller.greet()
    caller.send(frames.Call(1, bytes(32), keys.public))
    token = caller.next(frames.Introduction).token
    clock.perf_counter = lambda: time.perf_counter() + DEFAULTS.idle_s
    for wire in (mute, idle, caller):
        wire.rest()
    clock.perf_counter = lambda: 0.0
    late = scene.wire()
    late.greet()
    late.send(frames.RelayRequest(2, token))
    assert late.next(frames.Refusal) == frames.Refusal(2, frames.NO_RELAY)
    assert (point.counters().timed_out, point.counters().waiting) == (3, 0)


@pytest.mark.parametrize("limit", ["connections_max", "connections_by_address_max"])
def test_connections_beyond_a_limit_are_refused_until_one_ends(scene: Scene, limit: str) -> None:
    limits: dict[str, Any] = {limit: 1}
    point, first = scene.open(**limits), scene.wire()
    first.greet()
    assert (scene.wire().rest(), point.counters().over_limit) == (b"", 1)
    first.socket.close()
    wait_until(lambda: point.counters().connections == 0)
    scene.wire().greet()


@pytest.mark.parametrize(
    "limit",
    [{name: Rate(1e-3, 2)} for name in ("calls_by_connection", "calls_by_address", "calls_by_callee")]
    + [{"introductions_max": 2}],
    ids=lambda limit: next(iter(limit)),
)
def test_calls_beyond_a_limit_are_refused(scene: Scene, limit: dict[str, Any]) -> None:
    point = scene.open(**limit)
    callee, caller = scene.registered_node(), scene.node()
    for _ in range(3):
        caller.session.call(callee.keys.public)
    caller.next(Introduced)
    caller.next(Introduced)
    assert caller.next(CallFailed).code == "BUSY"
    assert point.counters().introductions == 2


def test_a_relay_keeps_to_its_rate(scene: Scene) -> None:
    scene.open(relay_bytes_per_s=200_000)
    one, other = scene.relayed()
    began_at = time.perf_counter()
    one.socket.sendall(bytes(100_000))
    assert len(other.read(100_000)) == 100_000
    assert (
        time.perf_counter() - began_at > 0.29
    )  # the first 20 kB are the burst, and the last 20 kB delay only later data


def test_a_relay_stops_reading_while_the_other_end_does(scene: Scene) -> None:
    point = scene.open(relay_bytes_per_s=1e12)
    one, other = scene.relayed()
    one.socket.settimeout(0.2)
    with pytest.raises(TimeoutError):
        one.socket.sendall(bytes(64_000_000))
    held = point.counters().relayed_bytes
    assert held < 8_000_000
    assert len(other.read(held + 100_000)) == held + 100_000


def test_relays_end_when_the_bytes_of_the_day_are_used_up(scene: Scene) -> None:
    point = scene.open(relay_bytes_per_day=1_000 + 2 * len(SIGNATURE))
    one, other = scene.relayed()
    assert not point.counters().is_day_used_up
    one.socket.sendall(bytes(1_000))
    assert len(other.read(1_000)) == 1_000
    one.socket.sendall(b"more")
    assert other.rest() == b""
    callee, caller = scene.registered_node(), scene.node()
    caller.session.call(callee.keys.public)
    caller.session.ask_for_relay(caller.next(Introduced).token)
    assert caller.next(CallFailed).code == "NO_RELAY"
    wait_until(lambda: point.counters().is_day_used_up)


def test_a_point_that_falls_silent_is_noticed(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    listener = scene.false_point()
    monkeypatch.setattr(client, "KEEP_ALIVE_S", 0.02)
    monkeypatch.setattr(client, "CALL_TIMEOUT_S", 0.02)
    node = scene.node(registers=True)
    wire = scene.accept(listener)
    node.next(Registered)
    wire.next(frames.KeepAlive)
    node.session.call(bytes(32))
    assert node.next(CallFailed).code == "UNREACHABLE"
    monkeypatch.setattr(client, "ANSWER_TIMEOUT_S", 0.02)
    wire.send(frames.KeepAlive())
    assert node.next(Lost).why == "it does not answer"


def test_a_dishonest_point_cannot_make_a_node_dial_without_limit(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "DEFAULTS", dataclasses.replace(DEFAULTS, calls_by_callee=Rate(1e-3, 3)))
    listener = scene.false_point()
    node = scene.node(registers=True)
    wire = scene.accept(listener)
    node.next(Registered)
    unasked = frames.Introduction(7, bytes(16), bytes(32), frames.NO_ADDRESS)
    wire.send(unasked, frames.RelayOffer(bytes(16)), *[dataclasses.replace(unasked, number=0)] * 50)
    wire.socket.sendall(b"nonsense")
    assert not any(node.next(Introduced).is_caller for _ in range(3))
    assert "no meeting point" in node.next(Lost).why


def test_a_port_in_use_is_named(scene: Scene) -> None:
    port = scene.open().port
    with pytest.raises(NetworkError, match=rf"port {port} of 127.0.0.1 \(Address already in use\); choose another"):
        MeetingPoint(port, "127.0.0.1")
