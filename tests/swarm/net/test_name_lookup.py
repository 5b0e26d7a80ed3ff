"""Tests that host names are resolved in the background, so that a slow name server blocks nothing else."""

import socket
import threading
import time
from collections.abc import Iterator

import pytest
from loopback import TIMEOUT_S, LoopbackNode, MakeNode, closed_port, connect, poll_until

from gossip.swarm.net import dialing, name_lookup
from gossip.swarm.net.security import KeyPair
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkRefused, LinkUp


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Fake DNS: quick.example resolves, unknown.example fails, and other names block until the event is set."""
    release = threading.Event()

    def getaddrinfo(host: str, port: int, **_: int) -> list[tuple]:
        if host == "unknown.example":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if host != "quick.example":
            assert release.wait(4 * TIMEOUT_S)
        return [
            (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", port, 0, 0)),
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)),
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield release
    release.set()
    for thread in threading.enumerate():
        if thread.name == "lookup":
            thread.join(5.0)


def address_with_host(host: str, node: LoopbackNode) -> str:
    return f"{host}:{node.address.rpartition(':')[2]}"


def test_dial_resolves_host_name_and_prefers_ipv4(make_node: MakeNode, name_server: threading.Event) -> None:
    a, b = make_node(), make_node()
    a.dial(b.key, address_with_host("quick.example", b))
    poll_until(lambda: a.is_up(b.key) and b.is_up(a.key), a, b)
    assert a.events_of_type(LinkUp) == [LinkUp(b.key, dialed=True, address=address_with_host("quick.example", b))]


def test_finished_lookup_wakes_poll(
    make_node: MakeNode, name_server: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 4 * TIMEOUT_S)
    a, b = make_node(), make_node()
    a.dial(b.key, address_with_host("slow.example", b))
    a.poll(0)
    name_server.set()
    start_time = time.perf_counter()
    a.poll(2 * TIMEOUT_S)  # must return when the lookup finishes, long before the timeout
    assert time.perf_counter() - start_time < TIMEOUT_S
    poll_until(lambda: a.is_up(b.key), a, b)


def test_slow_lookup_does_not_block_other_links(
    make_node: MakeNode, name_server: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lookup inside libzmq would stop the heartbeats of every link, so one slow name could split a swarm."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.3)
    a = make_node()
    b = make_node()
    slow_peer = KeyPair.new().public
    a.dial(slow_peer, f"slow.example:{closed_port()}")
    connect(a, b)
    assert b.send(a.key, [b"still here"], "membership")
    poll_until(lambda: a.events_of_type(FramesReceived) and a.events_of_type(LinkRefused), a, b)
    [refusal] = a.events_of_type(LinkRefused)
    assert (refusal.peer, refusal.address, refusal.code) == (slow_peer, f"slow.example:{closed_port()}", "UNREACHABLE")
    assert "slow.example is still being looked up" in refusal.reason

    for _ in range(3):  # further dials share the pending lookup
        a.dial(KeyPair.new().public, f"slow.example:{closed_port()}")
    assert sum(thread.name == "lookup" for thread in threading.enumerate()) == 1


def test_unknown_host_error_includes_name(make_node: MakeNode, name_server: threading.Event) -> None:
    node = make_node()
    node.dial(b"k" * 32, "unknown.example:7700")
    poll_until(lambda: node.events_of_type(LinkRefused), node)
    assert node.events_of_type(LinkRefused) == [
        LinkRefused(
            b"k" * 32,
            "unknown.example:7700",
            "UNREACHABLE",
            "the name unknown.example cannot be looked up: Name or service not known",
        )
    ]


def test_concurrent_lookups_are_limited(make_node: MakeNode, name_server: threading.Event) -> None:
    """Lookups cannot be interrupted, and members choose the names, so the number of threads needs a limit."""
    node = make_node()
    for n in range(name_lookup.LOOKUPS_MAX + 1):
        node.dial(n.to_bytes(32), f"slow{n}.example:{closed_port()}")
    assert [event.code for event in node.poll(0)] == ["CANNOT_DIAL"]  # type: ignore[union-attr]
    assert sum(thread.name == "lookup" for thread in threading.enumerate()) == name_lookup.LOOKUPS_MAX


def test_close_does_not_wait_for_lookup(name_server: threading.Event) -> None:
    node = LoopbackNode()
    node.dial(b"k" * 32, f"slow.example:{closed_port()}")
    start_time = time.perf_counter()
    node.close()
    assert time.perf_counter() - start_time < TIMEOUT_S  # the lookup blocks four times as long
