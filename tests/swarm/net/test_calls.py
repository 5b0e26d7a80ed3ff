"""Tests for links through a meeting point.

On loopback the links are relayed. tests/homes covers real hole punching through NAT routers.
"""

import dataclasses
from collections.abc import Iterator

import pytest
from crossing import PunchProxy
from loopback import TIMEOUT_S, LoopbackNode, MakeNode, closed_address, mint_ticket, poll_until, running

from gossip.swarm.net import answering, calls, dialing
from gossip.swarm.net import meeting_session as client
from gossip.swarm.net.join import join_swarm
from gossip.swarm.net.meeting.limits import Limits
from gossip.swarm.net.meeting.server import MeetingPoint
from gossip.swarm.net.meeting_session import Introduced
from gossip.swarm.net.ways import ConnectPlan
from gossip.swarm.protocol.interface.routes import Route, meeting_point_address
from gossip.swarm.protocol.interface.wire_events import AddressTried, FramesReceived, LinkDown, LinkRefused, LinkUp


@pytest.fixture(autouse=True)
def _long_dial_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", TIMEOUT_S)


@pytest.fixture
def point() -> Iterator[MeetingPoint]:
    with MeetingPoint(0, host="127.0.0.1") as meeting_point:
        yield meeting_point


def registered_node(make_node: MakeNode, point: MeetingPoint) -> LoopbackNode:
    node = make_node(listens=False)
    node.register_at([f"127.0.0.1:{point.port}"])
    assert node.wait_for_registration(TIMEOUT_S) == ""
    return node


def call(a: LoopbackNode, b: LoopbackNode) -> None:
    """Connect `a` to `b` through the meeting point at which `b` is registered."""
    a.dial(b.key, b.address)
    poll_until(lambda: a.is_up(b.key) and b.is_up(a.key), a, b)


def dial_until_refused(a: LoopbackNode, peer: bytes, address: str, *others: LoopbackNode) -> LinkRefused:
    a.dial(peer, address)
    poll_until(lambda: a.events_of_type(LinkRefused), a, *others)
    return a.events_of_type(LinkRefused)[0]


def route_punches_to_proxy(monkeypatch: pytest.MonkeyPatch, proxy: PunchProxy, seconds: float) -> None:
    def punch(introduction: Introduced) -> ConnectPlan:
        return ConnectPlan(Route.PUNCHED, proxy.addresses[1 if introduction.is_caller else 0], introduction.source_port)

    monkeypatch.setattr(calls, "_punch_plan", punch)
    monkeypatch.setattr(dialing, "PUNCH_DURATION_S", seconds)
    monkeypatch.setattr(answering, "PUNCH_DURATION_S", seconds)


def test_relayed_link_carries_messages_and_closes(make_node: MakeNode, point: MeetingPoint) -> None:
    a = make_node(listens=False)
    b = registered_node(make_node, point)
    call(a, b)
    assert [(event.route, event.observed_address) for event in a.events_of_type(LinkUp) + b.events_of_type(LinkUp)] == [
        (Route.RELAYED, "")
    ] * 2
    assert a.events_of_type(LinkUp)[0].address == b.address == meeting_point_address(f"127.0.0.1:{point.port}")

    a.send(b.key, [b"header", b"x" * 100_000], "exchange")
    poll_until(lambda: b.events_of_type(FramesReceived), a, b)
    b.send(a.key, [b"bye"], "membership")
    b.hang_up(a.key)
    poll_until(lambda: a.events_of_type(LinkDown) and not point.counters().relays, a, b)
    assert a.events_of_type(FramesReceived) == [FramesReceived(b.key, (b"bye",))]
    assert point.counters().relayed_bytes > 100_000


def test_punched_link_survives_meeting_point_shutdown(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = PunchProxy()
    proxy.open()
    route_punches_to_proxy(monkeypatch, proxy, TIMEOUT_S)
    try:
        with MeetingPoint(0, host="127.0.0.1") as point:
            a = make_node()
            b = registered_node(make_node, point)
            call(a, b)
        poll_until(lambda: b.wait_for_registration(0), a, b)  # returns an error text once the registration is lost
        a.send(b.key, [b"hello"], "membership")
        poll_until(lambda: b.events_of_type(FramesReceived), a, b)
    finally:
        proxy.close()
    assert {event.route for event in a.events_of_type(LinkUp) + b.events_of_type(LinkUp)} == {Route.PUNCHED}
    assert sorted(proxy.ports) == sorted(node._outgoing.source.port for node in (a, b))
    assert not point.counters().relayed_bytes


def test_dial_and_probe_fall_back_to_relay_after_failed_punch(
    make_node: MakeNode, point: MeetingPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed_proxy = PunchProxy()
    route_punches_to_proxy(monkeypatch, closed_proxy, 0.05)
    a = make_node()
    b = registered_node(make_node, point)
    a.try_address(b.key, b.address)
    poll_until(lambda: a.events, a, b)
    assert a.events == [AddressTried(b.key, b.address, "")] and not b.events_of_type(LinkUp)
    call(a, b)
    closed_proxy.close()
    assert a.events_of_type(LinkUp)[0].route is Route.RELAYED and not a.events_of_type(LinkRefused)


def test_newcomer_joins_with_ticket_listing_only_a_meeting_point(make_node: MakeNode, point: MeetingPoint) -> None:
    member = registered_node(make_node, point)
    newcomer = make_node(is_member=False)
    with running(member):
        assert join_swarm(newcomer, mint_ticket(member), TIMEOUT_S).seed == member.key


def test_relayed_flood_is_charged_to_caller_address(
    make_node: MakeNode, point: MeetingPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the relay's address were charged, one flooding peer would block all users of that relay."""
    on_called = calls.Calls._on_incoming_call
    monkeypatch.setattr(calls, "_punch_plan", lambda _: None)
    monkeypatch.setattr(
        calls.Calls,
        "_on_incoming_call",
        lambda self, point_address, event: on_called(
            self, point_address, dataclasses.replace(event, address="192.0.2.7:9")
        ),
    )
    a = make_node()
    b = registered_node(make_node, point)
    call(a, b)
    b.on_discarded_message(a.key, "TOO_LARGE", 10**9)  # report 1 GB of junk from `a`, which exceeds its flood limit
    poll_until(lambda: a.events_of_type(LinkDown), a, b)
    guard = b._context.guard
    now = b._clock()
    assert not guard.allows_link("192.0.2.7", now) and guard.allows_link("127.0.0.1", now)


def test_dial_reports_unreachable_meeting_point(make_node: MakeNode) -> None:
    refusal = dial_until_refused(make_node(), b"p" * 32, meeting_point_address(closed_address()))
    assert refusal.code == calls.POINT_FAILED
    assert refusal.reason == f"the meeting point {closed_address()} cannot be reached: connection refused"


def test_dial_reports_unregistered_member(make_node: MakeNode, point: MeetingPoint) -> None:
    refusal = dial_until_refused(make_node(), b"p" * 32, meeting_point_address(f"127.0.0.1:{point.port}"))
    assert refusal.code == "UNREACHABLE" and "is not registered" in refusal.reason


def test_dial_reports_exhausted_relay(make_node: MakeNode) -> None:
    with MeetingPoint(0, host="127.0.0.1", limits=Limits(relay_bytes_per_day=0)) as point:
        b = registered_node(make_node, point)
        assert "relay" in dial_until_refused(make_node(), b.key, b.address, b).reason


def test_banned_key_gets_no_relayed_link(
    make_node: MakeNode, point: MeetingPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.3)
    a = make_node()
    b = registered_node(make_node, point)
    b.ban(a.key)
    assert "relay" in dial_until_refused(a, b.key, b.address, b).reason and not b.events_of_type(LinkUp)


def test_node_registers_again_after_meeting_point_restart(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "RETRY_FIRST_S", 0.02)
    with MeetingPoint(0, host="127.0.0.1") as first:
        b = registered_node(make_node, first)
    poll_until(lambda: b.wait_for_registration(0), b)
    assert f"the meeting point 127.0.0.1:{first.port} cannot be reached" in b.wait_for_registration(0)
    with MeetingPoint(first.port, host="127.0.0.1"):
        assert b.wait_for_registration(TIMEOUT_S) == "" and not b.meeting_outages()
        call(make_node(), b)


def test_one_working_meeting_point_is_enough(make_node: MakeNode, point: MeetingPoint) -> None:
    node = make_node()
    node.register_at([closed_address(), f"127.0.0.1:{point.port}"])
    assert node.wait_for_registration(TIMEOUT_S) == ""
    poll_until(node.meeting_outages, node)
    assert node.meeting_outages() == {closed_address(): "connection refused"}


def test_session_limit_evicts_idle_sessions(
    make_node: MakeNode, point: MeetingPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "SESSIONS_MAX", 1)
    a = make_node()
    b = registered_node(make_node, point)
    a.dial(b"p" * 32, meeting_point_address(closed_address()))
    a.dial(b.key, b.address)
    poll_until(lambda: len(a.events) == 2, a)
    assert [event.code for event in a.events] == ["CANNOT_DIAL", calls.POINT_FAILED]
    call(a, b)


def test_failed_handshake_is_reported_instead_of_missing_relay(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The direct connection is made, but to a node with another key."""
    other = make_node()
    monkeypatch.setattr(
        calls,
        "_punch_plan",
        lambda introduction: introduction.is_caller and calls.ConnectPlan(Route.DIALED, other.address),
    )
    with MeetingPoint(0, host="127.0.0.1", limits=Limits(relay_bytes_per_day=0)) as point:
        b = registered_node(make_node, point)
        assert dial_until_refused(make_node(), b.key, b.address, b, other).code == "NO_HANDSHAKE"
