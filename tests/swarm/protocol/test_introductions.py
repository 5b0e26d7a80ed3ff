"""Tests of introductions, by which a common neighbour helps two members behind NAT to hole-punch a link."""

import random

import pytest

from gossip.swarm.protocol.connections import introductions as intro
from gossip.swarm.protocol.connections.links import Links
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.routes import Route, meeting_point_address
from gossip.swarm.protocol.interface.wire_events import LinkUp
from gossip.swarm.protocol.members.membership import Membership

ME, A, B, C = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))
MEETING_POINT = meeting_point_address("point:7701")


def make_links(address: str = "") -> Links:
    return Links(Membership(ME, address, random.Random(1)), random.Random(2))


def add_member(links: Links, peer: bytes, address: str = "") -> None:
    links._membership.on_updates(peer, [msg.Update(peer, address, 0, msg.State.ALIVE, msg.Status(links=8))], now=0.0)


def add_neighbour(links: Links, peer: bytes, observed_address: str) -> None:
    add_member(links, peer)
    links.on_link_up(LinkUp(peer, False, "", msg.Greeting(), Route.PUNCHED, observed_address), 0.0)


def without_log_events(effects: list[ev.Effect]) -> list[ev.Effect]:
    return [effect for effect in effects if not isinstance(effect, ev.Emit)]


def test_introduction_gives_each_end_the_others_observed_address() -> None:
    """The same node dials regardless of who asked, so two simultaneous requests open only one link."""
    links = make_links()
    add_neighbour(links, A, "192.0.2.1:5")
    add_neighbour(links, B, "192.0.2.2:6")
    expected = {
        ev.Send(A, msg.Introduction(B, "192.0.2.2:6", dials=True)),
        ev.Send(B, msg.Introduction(A, "192.0.2.1:5", dials=False)),
    }
    assert set(links.on_introduction(A, msg.IntroductionRequest(B), now=1.0)) == expected
    assert set(links.on_introduction(B, msg.IntroductionRequest(A), now=1.0)) == expected
    answers = [links.on_introduction(A, msg.IntroductionRequest(B), 2.0) for _ in range(intro.MADE_PER_REQUESTER_MAX)]
    assert answers[-1] == [ev.Send(A, msg.Neighbours())] and len(answers[-2]) == 2


@pytest.mark.parametrize("asker", [A, B])
def test_lan_neighbour_is_introduced_with_our_public_ip_and_its_source_port(asker: bytes) -> None:
    """Of our four addresses, only the public IPv4 address belongs to the router that B is behind."""
    links = make_links(f"192.168.1.10:7700,{MEETING_POINT},[2001:db8::1]:7700,198.51.100.7:7700")
    add_neighbour(links, A, "192.0.2.1:5")
    add_neighbour(links, B, "192.168.1.11:6")
    assert set(links.on_introduction(asker, msg.IntroductionRequest(B if asker == A else A), now=1.0)) == {
        ev.Send(A, msg.Introduction(B, "198.51.100.7:6", dials=True)),
        ev.Send(B, msg.Introduction(A, "192.0.2.1:5", dials=False)),
    }


def test_a_member_is_out_of_reach_only_once_the_neighbours_have_answered() -> None:
    """A joining node cross-checks its model download with a second member, unless that member is out of reach.

    If members counted as out of reach too early, a fast download would always skip this check.
    """
    links = make_links()
    add_neighbour(links, C, "192.0.2.3:7")
    add_member(links, A)
    add_member(links, B)
    assert not links.is_out_of_reach(A, now=0.0)
    links.connect_to_members([A], now=0.0)
    assert not links.is_out_of_reach(A, now=0.1)
    links.on_introduction(C, msg.Neighbours((B,)), now=0.2)
    assert links.is_out_of_reach(A, now=0.2) and not links.is_out_of_reach(B, now=0.2)


def test_a_client_is_introduced_and_dials() -> None:
    """A client, such as an auditing tool, is not a member and accepts no links, but must reach members behind NAT."""
    links = make_links()
    add_neighbour(links, A, "192.0.2.1:5")
    links.on_link_up(LinkUp(C, dialed=False, address="", observed_address="192.0.2.3:7"), 0.0)
    assert ev.Send(C, msg.Introduction(A, "192.0.2.1:5", dials=True)) in links.on_introduction(
        C, msg.IntroductionRequest(A), now=0
    )
    assert not links.on_introduction(C, msg.Introduction(B, "192.0.2.2:6", True), now=0.0), "a client cannot introduce"


@pytest.mark.parametrize(
    "observed_address", ["", "[2001:db8::1]:6", "192.168.1.2:6"], ids=["relayed", "other IP version", "on our LAN"]
)
def test_a_pair_that_cannot_punch_is_not_introduced(observed_address: str) -> None:
    """The requester gets an empty list of introducible members, and the other node gets no message."""
    links = make_links()
    add_neighbour(links, A, "192.0.2.1:5")
    add_neighbour(links, B, observed_address)
    assert links.on_introduction(A, msg.IntroductionRequest(B), now=1.0) == [ev.Send(A, msg.Neighbours())]


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1:22", "169.254.1.1:80", "[::ffff:127.0.0.1]:22", "224.0.0.1:1", "[ff02::1]:1", "0.0.0.0:1", "host:1",
     "192.0.2.2:0", "192.0.2.2", "[2001:db8::1%eth0]:1", "192.0.2.2%a;b:1"],
)  # fmt: skip
def test_an_introduction_to_a_forbidden_address_is_refused(address: str) -> None:
    """Only a numeric address of another machine may reach the transport."""
    links = make_links("192.168.1.10:7700")
    add_neighbour(links, C, "192.0.2.3:7")
    (event,) = links.on_introduction(C, msg.Introduction(A, address, dials=True), now=0.0)
    assert isinstance(event, ev.Emit) and event.fields["code"] == "CANNOT_DIAL"


@pytest.mark.parametrize(
    ("introducers", "limit"), [(1, intro.ACCEPTED_PER_INTRODUCER_MAX), (5, intro.ACCEPTED_TOTAL_MAX)]
)
def test_accepted_introductions_are_rate_limited(introducers: int, limit: int) -> None:
    """Each introduction makes us connect to an address that another member has chosen."""
    links = make_links()
    punches = 0
    for number in range(introducers):
        add_neighbour(links, bytes([number]) * 32, f"192.0.2.{number + 1}:7")
    for number in range(200):
        now = number / 4
        links.introductions.on_tick(now)
        message = msg.Introduction(number.to_bytes(32, "big")[::-1][:31] + b"x", "198.51.100.1:80", dials=True)
        punches += len(without_log_events(links.on_introduction(bytes([number % introducers]) * 32, message, now)))
        assert links.introductions.pending_count <= intro.PUNCHES_MAX
    assert punches == limit


def test_a_meeting_point_is_dialed_only_after_the_punch_has_failed() -> None:
    """A meeting point may have to relay all traffic, so hole punching is tried first, but only once."""
    links = make_links()
    add_neighbour(links, C, "192.0.2.3:7")
    add_member(links, A, MEETING_POINT)
    assert links.connect_to_members([A], now=0.0) == [ev.Send(C, msg.NeighboursRequest())]
    links.on_introduction(C, msg.Neighbours((A,)), now=0.1)
    assert links.connect_to_members([A], now=0.1) == [ev.Send(C, msg.IntroductionRequest(A))]
    assert without_log_events(links.on_introduction(C, msg.Introduction(A, "192.0.2.1:5", dials=True), now=0.2)) == [
        ev.Punch(A, "192.0.2.1:5", dials=True)
    ]
    links.on_link_refused(A, "192.0.2.1:5", "UNREACHABLE", "", now=0.5)
    assert links.connect_to_members([A], now=0.5) == [ev.Dial(A, MEETING_POINT)]


@pytest.mark.parametrize("route", [Route.PUNCHED, Route.RELAYED])
def test_punched_or_relayed_link_does_not_prove_reachability(route: Route) -> None:
    """Only the listening address is tested. The meeting point stays advertised, so the user needs no advice."""
    links = make_links(f"home:7700,{MEETING_POINT}")
    add_member(links, A)
    links.on_link_up(LinkUp(A, dialed=False, address="", route=route), 0.0)
    for now in (5.0, 10.0):
        assert links.reachability.on_tick(now) == [ev.Send(A, msg.DialBackRequest("home:7700"))]
        events = links.reachability.on_message(A, msg.DialBack("home:7700", "UNREACHABLE"), now)
    assert links._membership.address == MEETING_POINT and [event.fields["advice"] for event in events] == [""]  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("observed_address", "can_punch"), [("192.0.2.1:5", False), ("10.0.0.2:5", False), ("100.99.0.1:5", True)]
)
def test_tailscale_member_is_introduced_only_to_other_tailscale_members(observed_address: str, can_punch: bool) -> None:
    links = make_links("198.51.100.7:7700")
    add_neighbour(links, A, observed_address)
    add_neighbour(links, B, "100.64.0.2:6")
    assert len(links.on_introduction(A, msg.IntroductionRequest(B), now=1.0)) == (2 if can_punch else 1)
