"""Tests that the simulated network has the real transport's guarantees, and injects faults on request."""

import pytest

from gossip.sim.network import Network, NetworkModel, SimTransport
from gossip.sim.world import World
from gossip.swarm.net.ledger import Ledger, message_bytes
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown, LinkRefused, LinkUp, WireEvent

# The public keys that identify the three hosts.
A = b"a" * 32
B = b"b" * 32
C = b"c" * 32


class ThreeHosts:
    """Three hosts on a simulated network, with the events that each has received."""

    def __init__(self, model: NetworkModel | None = None) -> None:
        self.world = World(3)
        self.network = Network(self.world, model or NetworkModel())
        self.events: dict[bytes, list[WireEvent]] = {key: [] for key in (A, B, C)}
        self.ledgers = {key: Ledger() for key in (A, B, C)}
        self.hosts: dict[bytes, SimTransport] = {
            key: self.network.attach(key, f"{key[:1].decode()}:1", self.ledgers[key], self.events[key].append)
            for key in (A, B, C)
        }

    def link(self, dialer: bytes, listener: bytes) -> None:
        self.hosts[dialer].dial(listener, f"{listener[:1].decode()}:1")
        self.run(0.2)

    def run(self, seconds: float) -> None:
        self.world.run(self.world.now() + seconds)

    def event_types(self, key: bytes) -> list[type]:
        return [type(event) for event in self.events[key]]


@pytest.fixture
def net() -> ThreeHosts:
    return ThreeHosts()


def test_dial_reports_link_up_on_both_sides(net: ThreeHosts) -> None:
    """As in the real transport, `LinkUp` is the first event on each side.

    Its fields are the peer, whether this side dialed, and the peer's address.
    """
    net.link(A, B)
    assert net.events[A] == [LinkUp(B, True, "b:1")]
    assert net.events[B] == [LinkUp(A, False, "a:1")]


def test_simultaneous_dials_create_one_link(net: ThreeHosts) -> None:
    """Both dials arrive; a second LinkUp without a LinkDown would break the transport's contract."""
    net.hosts[B].dial(A, "a:1")
    net.link(A, B)
    assert net.event_types(A) == [LinkUp] and net.event_types(B) == [LinkUp]


def test_frames_arrive_in_order(net: ThreeHosts) -> None:
    """Jitter delays frames but must not reorder them."""
    net.link(A, B)
    for number in range(50):
        net.hosts[A].send(B, (bytes([number]),), "membership")
    net.run(1)
    assert [event.frames[0][0] for event in net.events[B] if isinstance(event, FramesReceived)] == list(range(50))


def test_frames_sent_before_hang_up_arrive_before_link_down(net: ThreeHosts) -> None:
    """A node that leaves relies on this to deliver its last message. Each side gets exactly one LinkDown."""
    net.link(A, B)
    net.hosts[A].send(B, (b"bye",), "membership")
    net.hosts[A].hang_up(B)
    net.run(1)
    assert net.event_types(B) == [LinkUp, FramesReceived, LinkDown]
    assert net.event_types(A) == [LinkUp, LinkDown]
    assert not net.hosts[A].send(B, (b"?",), "membership")


def test_crash_resets_the_links_of_the_others(net: ThreeHosts) -> None:
    """The operating system resets a dead process's connections, so peers notice after one network delay."""
    net.link(A, B)
    net.network.crash(A)
    net.run(0.1)
    assert net.event_types(B) == [LinkUp, LinkDown]


def test_partition_is_detected_by_heartbeat_timeout(net: ThreeHosts) -> None:
    """Both ends get LinkDown after 4 s. New dials fail until the partition heals."""
    net.link(A, B)
    net.network.cut(A, B)
    net.hosts[A].send(B, (b"?",), "membership")
    net.run(3.9)
    assert net.event_types(A) == [LinkUp] and net.event_types(B) == [LinkUp]
    net.run(0.2)
    assert net.event_types(A) == [LinkUp, LinkDown] and net.event_types(B) == [LinkUp, LinkDown]
    net.link(A, B)
    net.run(4)
    assert isinstance(net.events[A][-1], LinkRefused)
    net.network.heal()
    net.link(A, B)
    assert isinstance(net.events[A][-1], LinkUp) and isinstance(net.events[B][-1], LinkUp)


def test_dialing_an_unused_address_is_refused(net: ThreeHosts) -> None:
    """Every dial is answered, by LinkUp or LinkRefused."""
    net.hosts[A].dial(B, "elsewhere:1")
    net.hosts[A].dial(b"x" * 32, "x:1")
    net.run(1)
    assert net.event_types(A) == [LinkRefused, LinkRefused]


def test_loss_drops_payloads_but_not_control_messages() -> None:
    """A payload has two frames, and a control message has one."""
    net = ThreeHosts(NetworkModel(loss=0.5))
    net.link(A, B)
    for _ in range(200):
        net.hosts[A].send(B, (b"ping",), "membership")
        net.hosts[A].send(B, (b"header", b"body"), "exchange")
    net.run(1)
    frames = [len(event.frames) for event in net.events[B] if isinstance(event, FramesReceived)]
    assert frames.count(1) == 200 and 60 < frames.count(2) < 140


def test_both_ledgers_record_message_size(net: ThreeHosts) -> None:
    """The traffic counters (ledgers) of sender and receiver record the size that the real transport would record."""
    net.link(A, B)
    net.hosts[A].send(B, (b"x" * 100, b"y" * 1000), "exchange")
    net.run(1)
    size = message_bytes((b"x" * 100, b"y" * 1000))
    assert net.ledgers[A].totals()["sent"]["exchange"].bytes == size
    assert net.ledgers[B].totals()["received"]["exchange"].bytes == size


def test_links_share_the_uplink_and_keep_their_order() -> None:
    """A ping to one peer must not wait behind large messages to another, which are limited by the bandwidth."""
    net = ThreeHosts(NetworkModel(delay_s=0.01, jitter_s=0.0, upload_bytes_per_s=100_000))
    net.link(A, B)
    net.link(A, C)
    for _ in range(2):
        net.hosts[A].send(B, (b"header", bytes(100_000)), "state")
    net.hosts[A].send(B, (b"after them",), "membership")
    net.hosts[A].send(C, (b"ping",), "membership")
    net.run(0.3)
    assert net.event_types(C) == [LinkUp, FramesReceived] and net.event_types(B) == [LinkUp]
    net.run(1.5)
    assert net.event_types(B) == [LinkUp, FramesReceived]
    net.run(0.4)
    assert [event.frames[0] for event in net.events[B] if isinstance(event, FramesReceived)] == [
        b"header",
        b"header",
        b"after them",
    ]
    net.hosts[A].send(B, (b"header", bytes(100_000)), "state")
    net.network.crash(A)
    net.run(2)
    assert net.event_types(B)[-1] == LinkDown and net.event_types(B).count(FramesReceived) == 3
