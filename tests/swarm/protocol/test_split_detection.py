"""Tests of detecting a split swarm, in which a connected peer counts a different number of members than we do."""

import random

from gossip.swarm.protocol.connections.split_detection import MISMATCH_TIMEOUT_S, REQUEST_INTERVAL_S, SplitDetection
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.messages import State, Status, Update
from gossip.swarm.protocol.members.membership import Membership

ME, A, B, C = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))


def make_membership(count_reported_by_peer: int, others: int = 0) -> Membership:
    """Return a table with the peer A, whose status reports this member count, and with `others` further members."""
    membership = Membership(ME, "m:1", random.Random(1))
    membership.on_updates(
        A, [Update(A, "a:1", 0, State.ALIVE, Status(sequence=1, members=count_reported_by_peer))], now=0.0
    )
    updates = [Update(bytes([n]) * 32, "x:1", incarnation=0, state=State.ALIVE, status=Status()) for n in range(others)]
    membership.on_updates(A, updates, now=0.0)
    return membership


def tick_for(detector: SplitDetection, seconds: float, start: float = 0.0) -> list[ev.Effect]:
    return [effect for check in range(int(seconds)) for effect in detector.on_tick(start + check, [A])]


def test_lasting_mismatch_is_logged_and_member_list_requested() -> None:
    """An unnoticed split would leave two halves training separate models."""
    detector = SplitDetection(make_membership(count_reported_by_peer=6))
    assert tick_for(detector, MISMATCH_TIMEOUT_S) == []
    event, request = detector.on_tick(MISMATCH_TIMEOUT_S, [A])
    assert event == ev.Emit("views_differ", {"peer": A.hex()[:8], "mine": 2, "theirs": 6})
    assert request == ev.Send(A, msg.MembersRequest())
    assert tick_for(detector, REQUEST_INTERVAL_S - 1, start=MISMATCH_TIMEOUT_S + 1) == []
    assert len(tick_for(detector, seconds=2, start=MISMATCH_TIMEOUT_S + REQUEST_INTERVAL_S)) == 2


def test_small_or_brief_mismatch_is_ignored() -> None:
    """Covers a difference of one, a difference of a tenth, a missing count, and a mismatch that resolves."""
    for membership in (
        make_membership(count_reported_by_peer=3),
        make_membership(count_reported_by_peer=0),
        make_membership(count_reported_by_peer=110, others=97),
    ):
        assert tick_for(SplitDetection(membership), seconds=60) == []
    membership = make_membership(count_reported_by_peer=6)
    detector = SplitDetection(membership)
    tick_for(detector, seconds=8)
    membership.set_status(members=2)
    membership.on_updates(A, [Update(A, "a:1", 0, State.ALIVE, Status(sequence=2, members=2))], now=8.0)
    assert tick_for(detector, seconds=60, start=8) == []


def test_members_that_only_the_peer_considers_alive_are_dialed() -> None:
    """We consider B gone and do not know C. A member list that was not requested is ignored."""
    membership = make_membership(count_reported_by_peer=6)
    membership.on_updates(A, [Update(B, "b:1", incarnation=0, state=State.LEFT, status=Status())], now=0.0)
    updates = [Update(key, "x:1", incarnation=0, state=State.ALIVE, status=Status()) for key in (ME, A, B, C)]
    detector = SplitDetection(membership)
    assert detector.on_members(A, updates) == []
    tick_for(detector, MISMATCH_TIMEOUT_S + 2)
    assert detector.on_members(A, updates) == [B, C]
