"""Contract tests for the Transport interface, run against both ZeroMQ and the simulated network."""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from loopback import TIMEOUT_S, LoopbackNode, poll_until

from gossip.net.ledger import Ledger, message_bytes
from gossip.protocol.interface.messages import BODY_BYTES_MAX, QUEUE_MESSAGES
from gossip.protocol.interface.wire_events import AddressTried, FramesReceived, LinkDown, LinkRefused, LinkUp, WireEvent
from gossip.sim.network import Network, NetworkModel, Place
from gossip.sim.world import World


class Host(abc.ABC):
    """A transport under test, and the events that it has reported."""

    key: bytes
    address: str
    ledger: Ledger
    said: list[WireEvent]
    transport: Any  # an engine's Transport

    def all(self, kind: type) -> list[Any]:
        return [event for event in self.said if isinstance(event, kind)]

    def frames(self) -> list[tuple[bytes, ...]]:
        return [event.frames for event in self.all(FramesReceived)]

    @abc.abstractmethod
    def crash(self) -> None: ...


class Ground(abc.ABC):
    """A live or simulated network that creates hosts and runs them."""

    @abc.abstractmethod
    def host(self) -> Host: ...
    @abc.abstractmethod
    def until(self, is_done: Callable[[], object]) -> None: ...


class LiveHost(Host):
    def __init__(self) -> None:
        self.transport = LoopbackNode()
        self.key, self.address = self.transport.key, self.transport.address
        self.ledger, self.said = self.transport.ledger, self.transport.said

    def crash(self) -> None:
        self.transport.close()


class Loopback(Ground):
    def __init__(self) -> None:
        self._hosts: list[LiveHost] = []
        self._stalled = False

    def host(self) -> Host:
        self._hosts.append(LiveHost())
        return self._hosts[-1]

    def until(self, is_done: Callable[[], object]) -> None:
        poll_until(is_done, *[host.transport for host in self._hosts if not host.transport._context.zmq_context.closed])

    def close(self) -> None:
        for host in self._hosts:
            host.transport.close()


class SimHost(Host):
    def __init__(self, network: Network, number: int) -> None:
        self.key, self.address = bytes([number]) * 32, f"host{number}:1"
        self.ledger, self.said = Ledger(), []
        self.transport = network.attach(self.key, self.address, self.ledger, self.said.append)
        self._network = network

    def crash(self) -> None:
        self._network.crash(self.key)


class Simulated(Ground):
    def __init__(self) -> None:
        self._world = World(1)
        self._network = Network(self._world, NetworkModel())
        self._hosts = 0

    def host(self) -> Host:
        self._hosts += 1
        return SimHost(self._network, self._hosts)

    def until(self, is_done: Callable[[], object]) -> None:
        assert self._world.run(self._world.now() + TIMEOUT_S, lambda: bool(is_done()))

    def stall(self, sender: Host) -> None:
        """Throttle the upload of `sender`, so that its messages stay queued."""
        self._network.places[sender.key] = Place(upload_bytes_per_s=1e-3)

    def close(self) -> None:
        pass


@pytest.fixture(params=[Loopback, Simulated], ids=["live", "simulated"])
def ground(request: pytest.FixtureRequest) -> Iterator[Ground]:
    made = request.param()
    yield made
    made.close()


def link(ground: Ground, dialer: Host, listener: Host) -> None:
    dialer.transport.dial(listener.key, listener.address, 1.0)
    ground.until(lambda: dialer.all(LinkUp) and listener.all(LinkUp))


def send(host: Host, to: Host, *frames: bytes, kind: str = "membership") -> bool:
    return host.transport.send(to.key, frames, kind)


def test_both_ends_of_a_link_are_told_once(ground: Ground) -> None:
    """The dialer's event has the dialed address, and the listener's has the dialer's advertised address."""
    a, b = ground.host(), ground.host()
    link(ground, a, b)
    a.transport.dial(b.key, b.address, 1.0)  # it is up: nothing happens
    send(a, b, b"so much later")
    ground.until(b.frames)
    assert a.said == [LinkUp(b.key, True, b.address)]
    assert b.all(LinkUp) == [LinkUp(a.key, False, a.address)]


def test_two_that_dial_each_other_are_linked_once(ground: Ground) -> None:
    a, b = ground.host(), ground.host()
    a.transport.dial(b.key, b.address, 1.0)
    b.transport.dial(a.key, a.address, 1.0)
    ground.until(lambda: a.all(LinkUp) and b.all(LinkUp))
    send(a, b, b"?")
    send(b, a, b"!")
    ground.until(lambda: a.frames() and b.frames())
    assert [type(event) for event in (*a.said, *b.said)].count(LinkUp) == 2
    assert not a.all(LinkDown) and not b.all(LinkDown)


def test_messages_arrive_whole_in_order_and_are_entered_at_both_ends(ground: Ground) -> None:
    a, b = ground.host(), ground.host()
    link(ground, a, b)
    told: list[tuple[bytes, ...]] = [(b"1",), (b"header", b"x" * 70_000), (b"3",), (b"", b"")]
    for frames in told:
        assert send(a, b, *frames, kind="exchange" if len(frames) == 2 else "membership")
    ground.until(lambda: len(b.frames()) == len(told))
    assert b.frames() == told and {event.peer for event in b.all(FramesReceived)} == {a.key}
    size = sum(map(message_bytes, told))
    assert _said(a.ledger, "sent") == _said(b.ledger, "received") == size


def _said(ledger: Ledger, way: str) -> int:
    kinds = ledger.totals()["sent" if way == "sent" else "received"]
    return sum(kinds[kind].bytes for kind in ("membership", "exchange"))


def test_what_was_said_before_hanging_up_arrives_before_the_end(ground: Ground) -> None:
    """A leaving node's last message must reach its peers."""
    a, b = ground.host(), ground.host()
    link(ground, a, b)
    send(a, b, b"bye")
    a.transport.hang_up(b.key)
    ground.until(lambda: a.all(LinkDown) and b.all(LinkDown))
    assert [type(event) for event in b.said] == [LinkUp, FramesReceived, LinkDown]
    assert not send(a, b, b"?") and not send(b, a, b"?")


def test_without_a_link_nothing_is_sent_and_nothing_is_hung_up(ground: Ground) -> None:
    a, b = ground.host(), ground.host()
    assert not send(a, b, b"?")
    a.transport.hang_up(b.key)
    link(ground, a, b)
    assert not a.all(LinkDown)


def test_a_crash_is_told_to_who_was_linked(ground: Ground) -> None:
    a, b = ground.host(), ground.host()
    link(ground, a, b)
    b.crash()
    ground.until(lambda: a.all(LinkDown))
    assert [event.peer for event in a.all(LinkDown)] == [b.key]


def test_a_dial_that_comes_to_nothing_is_refused(ground: Ground) -> None:
    a, b = ground.host(), ground.host()
    b.crash()
    a.transport.dial(b.key, b.address, 1.0)
    ground.until(lambda: a.all(LinkRefused))
    (refused,) = a.all(LinkRefused)
    assert (refused.peer, refused.address, refused.code, refused.dialed) == (b.key, b.address, "UNREACHABLE", True)


def test_an_address_is_tried_without_a_link(ground: Ground) -> None:
    a, b, gone = ground.host(), ground.host(), ground.host()
    gone.crash()
    a.transport.try_address(b.key, b.address)
    a.transport.try_address(gone.key, gone.address)
    ground.until(lambda: len(a.all(AddressTried)) == 2)
    assert {event.peer: event.code for event in a.all(AddressTried)} == {b.key: "", gone.key: "UNREACHABLE"}
    assert not a.all(LinkUp) and not b.all(LinkUp)


def test_credit_ends_where_nobody_reads() -> None:
    """The queue holds a few dozen messages. The live case needs a suspended process, and is in test_transport.py."""
    ground = Simulated()
    a, b = ground.host(), ground.host()
    link(ground, a, b)
    ground.stall(a)
    body = bytes(BODY_BYTES_MAX)
    taken = 0
    while send(a, b, b"header", body, kind="exchange"):
        taken += 1
        assert taken < 8 * QUEUE_MESSAGES, "unbounded"
    assert taken > QUEUE_MESSAGES / 2
