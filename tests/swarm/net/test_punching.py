"""Tests for TCP hole punching, and for the fixed source port that it needs. tests/homes covers real routers."""

import socket
import time
from collections.abc import Iterator

import pytest
from crossing import PunchProxy
from loopback import TIMEOUT_S, LoopbackNode, MakeNode, blackhole_address, closed_address, connect, poll_until

from gossip.swarm.net import answering, dialing, incoming, tcp
from gossip.swarm.net.source_port import SourcePort
from gossip.swarm.protocol.interface.routes import Route
from gossip.swarm.protocol.interface.wire_events import (
    REPLACED_REASON,
    FramesReceived,
    LinkDown,
    LinkRefused,
    LinkUp,
    PeerCutOff,
)


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    set_punch_timeout(monkeypatch, TIMEOUT_S)
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", TIMEOUT_S)


@pytest.fixture
def proxy(request: pytest.FixtureRequest) -> Iterator[PunchProxy]:
    try:
        punch_proxy = PunchProxy(getattr(request, "param", "127.0.0.1"))
    except OSError:
        pytest.skip("this machine has no IPv6")
    yield punch_proxy
    punch_proxy.close()


def set_punch_timeout(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    monkeypatch.setattr(dialing, "PUNCH_DURATION_S", seconds)
    monkeypatch.setattr(answering, "PUNCH_DURATION_S", seconds)


def begin_punch(a: LoopbackNode, b: LoopbackNode, proxy: PunchProxy) -> None:
    a.punch(b.key, proxy.addresses[0], dials=True)
    b.punch(a.key, proxy.addresses[1], dials=False)


def punch(a: LoopbackNode, b: LoopbackNode, proxy: PunchProxy) -> None:
    proxy.open()
    begin_punch(a, b, proxy)
    poll_until(lambda: a.is_up(b.key) and b.is_up(a.key), a, b)


def poll_for(seconds: float, *nodes: LoopbackNode) -> None:
    end = time.perf_counter() + seconds
    poll_until(lambda: time.perf_counter() > end, *nodes)


def is_idle(node: LoopbackNode) -> bool:
    """Return whether the node has no socket left that dials or accepts a hole punch."""
    return not node._outgoing.links and not node._incoming._connectors


@pytest.mark.parametrize("proxy", ["127.0.0.1", "::1"], indirect=True)
def test_punch_retries_until_non_listening_nodes_are_linked(make_node: MakeNode, proxy: PunchProxy) -> None:
    a, b = make_node(listens=False, name="ann"), make_node(listens=False)
    begin_punch(a, b, proxy)
    poll_for(0.05, a, b)
    proxy.open()
    poll_until(lambda: a.is_up(b.key) and b.is_up(a.key), a, b)

    (dialer_event,) = a.events_of_type(LinkUp)
    (acceptor_event,) = b.events_of_type(LinkUp)
    assert (dialer_event.dialed, dialer_event.route, dialer_event.observed_address) == (
        True,
        Route.PUNCHED,
        proxy.addresses[0],
    )
    assert (acceptor_event.dialed, acceptor_event.route, acceptor_event.observed_address) == (
        False,
        Route.PUNCHED,
        proxy.addresses[1],
    )
    assert acceptor_event.greeting.name == "ann"
    assert sorted(proxy.ports) == sorted([a._outgoing.source.port, b._outgoing.source.port])

    assert a.send(b.key, [b"h", b"x" * 5000], "exchange") and b.send(a.key, [b"hello"], "membership")
    poll_until(lambda: a.events_of_type(FramesReceived) and b.events_of_type(FramesReceived), a, b)
    assert a.ledger.totals()["sent"]["exchange"] == b.ledger.totals()["received"]["exchange"]


@pytest.mark.parametrize("leaver_index", [0, 1])
def test_last_message_before_a_hang_up_arrives(make_node: MakeNode, proxy: PunchProxy, leaver_index: int) -> None:
    nodes = make_node(), make_node()
    punch(*nodes, proxy)
    leaver = nodes[leaver_index]
    peer = nodes[1 - leaver_index]
    leaver.send(peer.key, [b"bye"], "membership")
    leaver.hang_up(peer.key)
    poll_until(lambda: peer.events_of_type(LinkDown) and all(map(is_idle, nodes)), *nodes)
    assert peer.events_of_type(FramesReceived) == [FramesReceived(leaver.key, (b"bye",))]
    assert leaver.events_of_type(LinkDown) == [LinkDown(peer.key, "we hung up")]


def test_lost_link_is_not_opened_again(make_node: MakeNode, proxy: PunchProxy) -> None:
    """The socket must be closed when the link is lost, or libzmq would keep reconnecting 200 times a second."""
    a, b = make_node(), make_node()
    punch(a, b, proxy)
    proxy.disconnect()
    poll_until(lambda: is_idle(a) and is_idle(b), a, b)
    assert len(a.events_of_type(LinkDown)) == len(b.events_of_type(LinkDown)) == 1
    poll_for(0.1, a, b)
    connections = len(proxy.ports)
    poll_for(0.1, a, b)
    assert len(proxy.ports) == connections


def test_punch_stops_at_deadline(make_node: MakeNode, proxy: PunchProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    set_punch_timeout(monkeypatch, 0.05)
    a, b = make_node(), make_node()
    begin_punch(a, b, proxy)
    poll_until(lambda: is_idle(a) and is_idle(b), a, b)
    (refusal,) = a.events
    assert (refusal.code, refusal.address) == ("UNREACHABLE", proxy.addresses[0]) and "routers" in refusal.reason
    poll_for(0.1, a, b)
    proxy.open()
    poll_for(0.1, a, b)
    assert not proxy.ports and not b.events


def test_punch_admits_only_introduced_key(make_node: MakeNode, proxy: PunchProxy) -> None:
    a, b, other = make_node(), make_node(), make_node()
    proxy.open()
    other.punch(b.key, proxy.addresses[0], dials=True)
    b.punch(a.key, proxy.addresses[1], dials=False)
    poll_until(lambda: other.events_of_type(LinkRefused), other, b)
    assert other.events_of_type(LinkRefused)[0].code == "NO_HANDSHAKE" and not b.events_of_type(LinkUp)


def test_punch_from_banned_key_is_ignored(make_node: MakeNode, proxy: PunchProxy) -> None:
    a, b = make_node(), make_node(listens=False)
    punch(a, b, proxy)
    b.ban(a.key)
    poll_until(lambda: is_idle(a) and is_idle(b), a, b)
    b.punch(a.key, proxy.addresses[1], dials=False)
    assert is_idle(b)


def test_flood_over_a_punched_link_is_cut_off(make_node: MakeNode, proxy: PunchProxy) -> None:
    a, b = make_node(), make_node()
    punch(a, b, proxy)
    b.on_discarded_message(a.key, "TOO_LARGE", 10**9)  # report 1 GB of junk from `a`, which exceeds its flood limit
    poll_until(lambda: a.events_of_type(LinkDown) and is_idle(b), a, b)
    assert [event.peer for event in b.events_of_type(PeerCutOff)] == [a.key]


def test_endless_message_over_a_punched_link_is_noticed(
    make_node: MakeNode, proxy: PunchProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    if tcp.flood_protection_warning():
        pytest.skip(tcp.flood_protection_warning())
    a, b = make_node(), make_node()
    punch(a, b, proxy)
    monkeypatch.setattr(tcp, "received_bytes", lambda _: 2 * tcp.BACKLOG_BYTES_MAX)
    poll_until(lambda: b.events_of_type(PeerCutOff), b)
    assert b.dropped["ENDLESS"] == 1


def test_punched_link_replaces_older_link_with_same_key(make_node: MakeNode, proxy: PunchProxy) -> None:
    original, b = make_node(), make_node()
    connect(original, b)
    restarted = make_node(keys=original._context.keys)
    punch(restarted, b, proxy)
    assert b.events_of_type(LinkDown) == [LinkDown(original.key, REPLACED_REASON)]
    assert [event.route for event in b.events_of_type(LinkUp)] == [Route.DIALED, Route.PUNCHED]
    b.send(original.key, [b"hello"], "membership")
    poll_until(lambda: restarted.events_of_type(FramesReceived), restarted, b)


def test_first_of_two_opposite_punches_wins(make_node: MakeNode, proxy: PunchProxy) -> None:
    """Both punches would use the same pair of ports, and the handshake fails if both sides act as the dialer."""
    a, b = make_node(), make_node()
    begin_punch(a, b, proxy)
    a.punch(b.key, proxy.addresses[0], dials=False)
    b.punch(a.key, proxy.addresses[1], dials=True)
    assert not a._incoming._connectors and b._outgoing.links[0].plan.is_idle
    proxy.open()
    poll_until(lambda: a.is_up(b.key) and b.is_up(a.key) and not b._outgoing.links, a, b)
    assert [event.dialed for event in a.events + b.events] == [True, False]


def test_successful_punch_cancels_concurrent_dial(make_node: MakeNode, proxy: PunchProxy) -> None:
    """The dial goes to the peer's private address, which is unreachable from outside."""
    a, b = make_node(), make_node()
    with blackhole_address() as private:
        a.dial(b.key, private, TIMEOUT_S)
        punch(a, b, proxy)
    assert [link.address for link in a._outgoing.links] == [proxy.addresses[0]]
    assert a.events == [LinkUp(b.key, dialed=True, address=proxy.addresses[0])]


def test_dial_and_a_punch_that_both_connect_leave_one_working_link(make_node: MakeNode, proxy: PunchProxy) -> None:
    a, b = make_node(), make_node()
    proxy.open()
    a.dial(b.key, b.address)
    begin_punch(a, b, proxy)
    poll_until(lambda: len(a._outgoing.links) == 2 and all(link.is_connected for link in a._outgoing.links), a)
    poll_until(lambda: len(a._outgoing.links) == 1, a, b)
    assert a.send(b.key, [b"hello"], "membership")
    poll_until(lambda: b.events_of_type(FramesReceived), a, b)
    assert len(a.events_of_type(LinkUp)) == 1 and not a.events_of_type(LinkDown)


def test_punch_rejects_host_names_and_limits_acceptors(
    make_node: MakeNode, proxy: PunchProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Host names are rejected because libzmq would resolve them on the thread that sends all heartbeats."""
    monkeypatch.setattr(incoming, "CONNECTING_ACCEPTORS_MAX", 2)
    node = make_node()
    for dials in (True, False):
        node.punch(b"p" * 32, "localhost:7", dials)
    assert is_idle(node) and [event.code for event in node.poll(0)] == ["CANNOT_DIAL"]
    for _ in range(3):
        node.punch(b"p" * 32, closed_address(), dials=False)
    assert len(node._incoming._connectors) == 1
    for address in proxy.addresses:
        node.punch(b"q" * 32, address, dials=False)
    assert len(node._incoming._connectors) == 2 and node.dropped["TOO_MANY_LINKS"] == 1


def test_all_dials_come_from_one_port(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SourcePort, "for_dial", lambda self, _: self.port)  # as for addresses beyond loopback
    a, b, c = make_node(), make_node(), make_node()
    connect(a, b)
    connect(a, c)
    assert [event.observed_address for event in a.events_of_type(LinkUp)] == [b.address, c.address]
    assert [event.observed_address for event in b.events_of_type(LinkUp) + c.events_of_type(LinkUp)] == [
        f"127.0.0.1:{a._outgoing.source.port}"
    ] * 2


def test_dial_falls_back_when_source_port_is_unavailable(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SourcePort, "for_dial", lambda self, _: self.port)
    a, b = make_node(), make_node()
    with socket.socket() as blocking_socket:
        blocking_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        blocking_socket.bind(("127.0.0.1", a._outgoing.source.port))
        blocking_socket.connect(("127.0.0.1", int(b.address.rpartition(":")[2])))
        connect(a, b)
    assert b.events_of_type(LinkUp)[0].observed_address != f"127.0.0.1:{a._outgoing.source.port}"


def test_source_port_is_not_used_for_loopback_or_link_local() -> None:
    source = SourcePort()
    source.close()
    assert source.for_dial("192.0.2.7:7700") == source.for_dial("[2001:db8::7]:7700") == source.port > 0
    assert source.for_dial("127.0.0.1:7700") == source.for_dial("[fe80::1%2]:7700") == 0
