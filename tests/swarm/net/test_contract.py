"""Contract tests for the Transport interface, run against both ZeroMQ and the simulated network."""

import abc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from loopback import TIMEOUT_S, LoopbackNode, poll_until

from gossip.sim.network import HostProfile, Network, NetworkModel
from gossip.sim.world import World
from gossip.swarm.net.ledger import Ledger, message_bytes
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, SEND_QUEUE_MESSAGES_MAX
from gossip.swarm.protocol.interface.wire_events import (
    AddressTried,
    FramesReceived,
    LinkDown,
    LinkRefused,
    LinkUp,
    WireEvent,
)


class Host(abc.ABC):
    """A transport under test, and the events that it has reported."""

    key: bytes
    address: str
    ledger: Ledger
    events: list[WireEvent]
    transport: Any  # an engine's Transport

    def events_of_type(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]

    def frames(self) -> list[tuple[bytes, ...]]:
        return [event.frames for event in self.events_of_type(FramesReceived)]

    @abc.abstractmethod
    def crash(self) -> None: ...


class Backend(abc.ABC):
    """A live or simulated network that creates hosts and runs them."""

    @abc.abstractmethod
    def host(self) -> Host: ...
    @abc.abstractmethod
    def run_until(self, is_done: Callable[[], object]) -> None: ...


class LiveHost(Host):
    def __init__(self) -> None:
        self.transport = LoopbackNode()
        self.key = self.transport.key
        self.address = self.transport.address
        self.ledger = self.transport.ledger
        self.events = self.transport.events

    def crash(self) -> None:
        self.transport.close()


class Loopback(Backend):
    def __init__(self) -> None:
        self._hosts: list[LiveHost] = []
        self._stalled = False

    def host(self) -> Host:
        self._hosts.append(LiveHost())
        return self._hosts[-1]

    def run_until(self, is_done: Callable[[], object]) -> None:
        poll_until(is_done, *[host.transport for host in self._hosts if not host.transport._context.zmq_context.closed])

    def close(self) -> None:
        for host in self._hosts:
            host.transport.close()


class SimHost(Host):
    def __init__(self, network: Network, number: int) -> None:
        self.key = bytes([number]) * 32
        self.address = f"host{number}:1"
        self.ledger = Ledger()
        self.events = []
        self.transport = network.attach(self.key, self.address, self.ledger, self.events.append)
        self._network = network

    def crash(self) -> None:
        self._network.crash(self.key)


class Simulated(Backend):
    def __init__(self) -> None:
        self._world = World(1)
        self._network = Network(self._world, NetworkModel())
        self._hosts = 0

    def host(self) -> Host:
        self._hosts += 1
        return SimHost(self._network, self._hosts)

    def run_until(self, is_done: Callable[[], object]) -> None:
        assert self._world.run(self._world.now() + TIMEOUT_S, lambda: bool(is_done()))

    def stall(self, sender: Host) -> None:
        """Throttle the upload of `sender`, so that its messages stay queued."""
        self._network.host_profiles[sender.key] = HostProfile(upload_bytes_per_s=1e-3)

    def close(self) -> None:
        pass


@pytest.fixture(params=[Loopback, Simulated], ids=["live", "simulated"])
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    instance = request.param()
    yield instance
    instance.close()


def link(backend: Backend, dialer: Host, listener: Host) -> None:
    dialer.transport.dial(listener.key, listener.address, 1.0)
    backend.run_until(lambda: dialer.events_of_type(LinkUp) and listener.events_of_type(LinkUp))


def send(host: Host, receiver: Host, *frames: bytes, kind: str = "membership") -> bool:
    return host.transport.send(receiver.key, frames, kind)


def test_link_up_is_reported_once_at_each_end(backend: Backend) -> None:
    """The dialer's event has the dialed address, and the listener's has the dialer's advertised address."""
    a, b = backend.host(), backend.host()
    link(backend, a, b)
    a.transport.dial(b.key, b.address, 1.0)  # dialing a connected peer must do nothing
    send(a, b, b"so much later")
    backend.run_until(b.frames)
    assert a.events == [LinkUp(b.key, True, b.address)]
    assert b.events_of_type(LinkUp) == [LinkUp(a.key, False, a.address)]


def test_simultaneous_dials_report_one_link(backend: Backend) -> None:
    a, b = backend.host(), backend.host()
    a.transport.dial(b.key, b.address, 1.0)
    b.transport.dial(a.key, a.address, 1.0)
    backend.run_until(lambda: a.events_of_type(LinkUp) and b.events_of_type(LinkUp))
    send(a, b, b"?")
    send(b, a, b"!")
    backend.run_until(lambda: a.frames() and b.frames())
    assert [type(event) for event in (*a.events, *b.events)].count(LinkUp) == 2
    assert not a.events_of_type(LinkDown) and not b.events_of_type(LinkDown)


def test_messages_arrive_intact_in_order_and_are_counted(backend: Backend) -> None:
    a, b = backend.host(), backend.host()
    link(backend, a, b)
    messages: list[tuple[bytes, ...]] = [(b"1",), (b"header", b"x" * 70_000), (b"3",), (b"", b"")]
    for frames in messages:
        assert send(a, b, *frames, kind="exchange" if len(frames) == 2 else "membership")
    backend.run_until(lambda: len(b.frames()) == len(messages))
    assert b.frames() == messages and {event.peer for event in b.events_of_type(FramesReceived)} == {a.key}
    size = sum(map(message_bytes, messages))
    assert _counted_bytes(a.ledger, "sent") == _counted_bytes(b.ledger, "received") == size


def _counted_bytes(ledger: Ledger, direction: str) -> int:
    kinds = ledger.totals()["sent" if direction == "sent" else "received"]
    return sum(kinds[kind].bytes for kind in ("membership", "exchange"))


def test_messages_sent_before_hang_up_are_delivered(backend: Backend) -> None:
    """A leaving node's last message must reach its peers."""
    a, b = backend.host(), backend.host()
    link(backend, a, b)
    send(a, b, b"bye")
    a.transport.hang_up(b.key)
    backend.run_until(lambda: a.events_of_type(LinkDown) and b.events_of_type(LinkDown))
    assert [type(event) for event in b.events] == [LinkUp, FramesReceived, LinkDown]
    assert not send(a, b, b"?") and not send(b, a, b"?")


def test_send_and_hang_up_without_link_do_nothing(backend: Backend) -> None:
    a, b = backend.host(), backend.host()
    assert not send(a, b, b"?")
    a.transport.hang_up(b.key)
    link(backend, a, b)
    assert not a.events_of_type(LinkDown)


def test_peer_crash_reports_link_down(backend: Backend) -> None:
    a, b = backend.host(), backend.host()
    link(backend, a, b)
    b.crash()
    backend.run_until(lambda: a.events_of_type(LinkDown))
    assert [event.peer for event in a.events_of_type(LinkDown)] == [b.key]


def test_dial_of_dead_peer_is_refused(backend: Backend) -> None:
    a, b = backend.host(), backend.host()
    b.crash()
    a.transport.dial(b.key, b.address, 1.0)
    backend.run_until(lambda: a.events_of_type(LinkRefused))
    (refusal,) = a.events_of_type(LinkRefused)
    assert (refusal.peer, refusal.address, refusal.code, refusal.dialed) == (b.key, b.address, "UNREACHABLE", True)


def test_try_address_opens_no_link(backend: Backend) -> None:
    a, b, crashed_host = backend.host(), backend.host(), backend.host()
    crashed_host.crash()
    a.transport.try_address(b.key, b.address)
    a.transport.try_address(crashed_host.key, crashed_host.address)
    backend.run_until(lambda: len(a.events_of_type(AddressTried)) == 2)
    assert {event.peer: event.code for event in a.events_of_type(AddressTried)} == {
        b.key: "",
        crashed_host.key: "UNREACHABLE",
    }
    assert not a.events_of_type(LinkUp) and not b.events_of_type(LinkUp)


def test_send_fails_when_queue_is_full() -> None:
    """The queue holds a few dozen messages. The live case needs a suspended process, and is in test_transport.py."""
    backend = Simulated()
    a, b = backend.host(), backend.host()
    link(backend, a, b)
    backend.stall(a)
    body = bytes(BODY_BYTES_MAX)
    queued = 0
    while send(a, b, b"header", body, kind="exchange"):
        queued += 1
        assert queued < 8 * SEND_QUEUE_MESSAGES_MAX, "unbounded"
    assert queued > SEND_QUEUE_MESSAGES_MAX / 2
