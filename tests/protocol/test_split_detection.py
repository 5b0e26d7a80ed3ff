"""Tests of detecting a split swarm from a neighbour's differing member count."""

from __future__ import annotations

import random

from gossip.protocol.connections.split_detection import AGAIN_S, PATIENCE_S, SplitDetection
from gossip.protocol.interface import events as ev
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.messages import State, Status, Update
from gossip.protocol.members.membership import Membership

ME, A, B, C = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))


def table(sees: int, others: int = 0) -> Membership:
    """Return a table with the member A, which reports `sees` members, and with `others` further members."""
    membership = Membership(ME, "m:1", random.Random(1))
    membership.on_updates(A, [Update(A, "a:1", 0, State.ALIVE, Status(sequence=1, members=sees))], 0.0)
    more = [Update(bytes([n]) * 32, "x:1", 0, State.ALIVE, Status()) for n in range(others)]
    membership.on_updates(A, more, 0.0)
    return membership


def watch(views: SplitDetection, seconds: float, start: float = 0.0) -> list[ev.Effect]:
    return [effect for check in range(int(seconds)) for effect in views.on_tick(start + check, [A])]


def test_a_lasting_difference_is_told_and_asked_about() -> None:
    """An unnoticed split would leave two halves training separate models."""
    views = SplitDetection(table(sees=6))
    assert watch(views, PATIENCE_S) == []
    note, request = views.on_tick(PATIENCE_S, [A])
    assert note == ev.Emit("views_differ", {"peer": A.hex()[:8], "mine": 2, "theirs": 6})
    assert request == ev.Send(A, msg.MembersRequest())
    assert watch(views, AGAIN_S - 1, start=PATIENCE_S + 1) == []
    assert len(watch(views, 2, start=PATIENCE_S + AGAIN_S)) == 2


def test_news_under_way_are_no_split() -> None:
    """Covers a difference of one, a difference of a tenth, a missing count, and a mismatch that resolves."""
    for membership in (table(sees=3), table(sees=0), table(sees=110, others=97)):
        assert watch(SplitDetection(membership), 60) == []
    membership = table(sees=6)
    views = SplitDetection(membership)
    watch(views, 8)
    membership.set_status(members=2)
    membership.on_updates(A, [Update(A, "a:1", 0, State.ALIVE, Status(sequence=2, members=2))], 8.0)
    assert watch(views, 60, start=8) == []


def test_whom_the_other_holds_for_alive_is_dialed() -> None:
    """We consider B gone and do not know C. A member list that was not requested is ignored."""
    membership = table(sees=6)
    membership.on_updates(A, [Update(B, "b:1", 0, State.LEFT, Status())], 0.0)
    told = [Update(key, "x:1", 0, State.ALIVE, Status()) for key in (ME, A, B, C)]
    views = SplitDetection(membership)
    assert views.on_members(A, told) == []
    watch(views, PATIENCE_S + 2)
    assert views.on_members(A, told) == [B, C]
