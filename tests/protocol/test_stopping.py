"""Tests of ending a run by a majority vote of the trained members."""

from __future__ import annotations

import hashlib
import random

import pytest

from gossip.protocol.ending.stopping import VOTE_S, Stopping
from gossip.protocol.interface.messages import Phase, State, Status, Update
from gossip.protocol.members.membership import Membership


@pytest.fixture
def membership() -> Membership:
    return Membership(b"m" * 32, "m:1", random.Random(1))


def hear(
    membership: Membership, who: int, wants_end: bool, phase: Phase = Phase.TRAINING, state: State = State.ALIVE
) -> None:
    key = bytes([who]) * 32
    sequence = membership.members[key].status.sequence + 1 if key in membership.members else 1
    membership.on_updates(key, (Update(key, "x:1", 0, state, Status(sequence, phase, wants_end=wants_end)),), 0.0)


def test_a_node_alone_ends_when_its_own_criterion_holds(membership: Membership) -> None:
    """The returned reason names the criterion."""
    stopping = Stopping(membership, target_accuracy=0.9)
    stopping.on_evaluation(0.89)
    assert stopping.verdict(votes_itself=True, now=0.0) == ""
    stopping.on_evaluation(0.9)
    assert stopping.verdict(votes_itself=True, now=0.0) == "an accuracy of 0.9 is reached"


def test_more_than_half_is_needed(membership: Membership) -> None:
    """Half is not enough, a newcomer has no vote, and a member in the final averaging wants the end."""
    stopping = Stopping(membership)
    for who in range(1, 4):
        hear(membership, who, wants_end=False)
    hear(membership, 4, wants_end=True, phase=Phase.JOINING)
    hear(membership, 1, wants_end=True)
    hear(membership, 2, wants_end=False, phase=Phase.SETTLING)
    assert stopping.verdict(votes_itself=True, now=0.0) == "", "two of four"
    hear(membership, 3, wants_end=True)
    assert stopping.verdict(votes_itself=True, now=0.0) == "most members have ended the run"


def test_who_left_after_the_end_is_remembered(membership: Membership) -> None:
    """So the last member does not train on alone. A member that was merely stopped has no vote."""
    stopping = Stopping(membership)
    for who in (1, 2):
        hear(membership, who, wants_end=False, phase=Phase.DONE, state=State.LEFT)
    assert stopping.verdict(votes_itself=True, now=0.0) == ""
    for who in (3, 4):
        hear(membership, who, wants_end=False)
        hear(membership, who, wants_end=True, phase=Phase.DONE, state=State.LEFT)
    assert stopping.verdict(votes_itself=True, now=0.0)


def test_a_vote_that_has_ended_somebody_cannot_be_taken_back(membership: Membership) -> None:
    """Two members hold non-IID data, and reach the target a moment apart. One counts the other's vote and ends."""
    stopping = Stopping(membership, target_accuracy=0.9)
    hear(membership, 1, wants_end=False)
    stopping.on_evaluation(0.91)
    assert stopping.verdict(votes_itself=True, now=0.0) == ""
    stopping.on_evaluation(0.85)
    hear(membership, 1, wants_end=True)
    assert stopping.verdict(votes_itself=True, now=0.0) == "", "it may still be taken back"
    hear(membership, 1, wants_end=True, phase=Phase.SETTLING)
    assert stopping.verdict(votes_itself=True, now=0.0) == "an accuracy of 0.9 is reached"


ALL = [bytes([who]) * 32 for who in range(1, 21)]


def invent(membership: Membership, keys: list[bytes], state: State, status: Status) -> None:
    """Deliver second-hand statuses of `keys`, relayed by the first member."""
    membership.on_updates(ALL[0], [Update(key, "x:1", 0, state, status) for key in keys], 0.0)


LEAVERS = [hashlib.sha256(bytes([who])).digest() for who in range(40)]
LIES = {
    "members that have left": (LEAVERS, State.LEFT, Status(1, Phase.DONE, wants_end=True)),
    "members in the final averaging": (LEAVERS, State.ALIVE, Status(1, Phase.SETTLING, wants_end=True)),
    "the others are averaging": (ALL[1:], State.ALIVE, Status(10**9, Phase.SETTLING, wants_end=True)),
    "the others have left": (ALL[1:], State.LEFT, Status(10**9, Phase.DONE, wants_end=True)),
}


@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("votes_to_end", [2, 12])
def test_what_one_member_says_of_others_ends_nothing(membership: Membership, lie: str, wanting: int) -> None:
    """One member can neither end the run with invented votes nor cancel real ones."""
    stopping = Stopping(membership)
    for who in range(1, 21):
        hear(membership, who, wants_end=who <= wanting)
    invent(membership, *LIES[lie])
    assert bool(stopping.verdict(votes_itself=True, now=1.0)) == (wanting > 10)


def test_who_comes_only_to_leave_has_no_vote(membership: Membership) -> None:
    """An attacker could otherwise join and leave under a hundred keys."""
    stopping = Stopping(membership)
    hear(membership, 1, wants_end=False)
    for who in range(2, 22):
        hear(membership, who, wants_end=True, phase=Phase.DONE, state=State.LEFT)
    assert stopping.verdict(votes_itself=True, now=0.0) == ""


def test_an_old_report_counts_no_more(membership: Membership) -> None:
    """Links change, and the stale votes of former neighbours must not outweigh those of current ones."""
    stopping = Stopping(membership)
    for who in range(1, 12):
        hear(membership, who, wants_end=False)
    invent(membership, ALL[1:11], State.ALIVE, Status(5, Phase.SETTLING, wants_end=True))
    now = VOTE_S + 1
    for key in ALL[:5]:
        membership.on_updates(key, (Update(key, "x:1", 0, State.ALIVE, Status(9, Phase.SETTLING)),), now)
    assert stopping.verdict(votes_itself=True, now=VOTE_S) == ""
    assert stopping.verdict(votes_itself=True, now=now)


def test_giving_up_accuracy_for_a_rare_class_is_progress(membership: Membership) -> None:
    stopping = Stopping(membership, plateau=2)
    for accuracy, balanced in ((0.95, 0.5), (0.9, 0.6), (0.8, 0.65), (0.75, 0.7), (0.95, 0.5)):
        stopping.on_evaluation(accuracy, balanced)
        assert not stopping.wish
    stopping.on_evaluation(0.96, 0.55)
    assert stopping.wish


def test_a_plateau_is_so_many_evaluations_without_progress(membership: Membership) -> None:
    """A gain of 0.001 counts as progress and resets the count. The count survives a restart."""
    stopping = Stopping(membership, plateau=3)
    for accuracy in (0.5, 0.5005, 0.4, 0.501, 0.5, 0.5015):
        stopping.on_evaluation(accuracy)
        assert not stopping.wish
    later = Stopping(membership, plateau=3)
    later.restore(stopping.notes())
    later.on_evaluation(0.5015)
    assert later.wish == "3 evaluations without progress"
