"""Tests of ending a run by a majority vote of the trained members.

A member in the phase SETTLING has finished training, and takes part in the *final averaging* of all models.
"""

import hashlib
import random

import pytest

from gossip.swarm.protocol.ending.stopping import VOTE_TTL_S, Stopping
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership


@pytest.fixture
def membership() -> Membership:
    return Membership(b"m" * 32, "m:1", random.Random(1))


def receive_vote(
    membership: Membership, member_id: int, wants_end: bool, phase: Phase = Phase.TRAINING, state: State = State.ALIVE
) -> None:
    key = bytes([member_id]) * 32
    sequence = membership.members[key].status.sequence + 1 if key in membership.members else 1
    membership.on_updates(key, (Update(key, "x:1", 0, state, Status(sequence, phase, wants_end=wants_end)),), now=0.0)


def test_a_node_alone_ends_when_its_own_criterion_holds(membership: Membership) -> None:
    """The returned reason names the criterion."""
    stopping = Stopping(membership, target_accuracy=0.9)
    stopping.on_evaluation(0.89)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == ""
    stopping.on_evaluation(0.9)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == "an accuracy of 0.9 is reached"


def test_ending_requires_strict_majority(membership: Membership) -> None:
    """Half of the votes is not enough. A joining node has no vote, and a SETTLING member counts as a vote to end."""
    stopping = Stopping(membership)
    for member_id in range(1, 4):
        receive_vote(membership, member_id, wants_end=False)
    receive_vote(membership, member_id=4, wants_end=True, phase=Phase.JOINING)
    receive_vote(membership, member_id=1, wants_end=True)
    receive_vote(membership, member_id=2, wants_end=False, phase=Phase.SETTLING)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == "", "two votes out of four are not a majority"
    receive_vote(membership, member_id=3, wants_end=True)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == "most members have ended the run"


def test_vote_of_member_that_finished_and_left_still_counts(membership: Membership) -> None:
    """Otherwise the last member would train on alone. A member that was merely stopped has no vote."""
    stopping = Stopping(membership)
    for member_id in (1, 2):
        receive_vote(membership, member_id, wants_end=False, phase=Phase.DONE, state=State.LEFT)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == ""
    for member_id in (3, 4):
        receive_vote(membership, member_id, wants_end=False)
        receive_vote(membership, member_id, wants_end=True, phase=Phase.DONE, state=State.LEFT)
    assert stopping.end_reason(include_own_vote=True, now=0.0)


def test_vote_cannot_be_withdrawn_after_a_peer_has_ended(membership: Membership) -> None:
    """Our accuracy reaches the target and then drops. If the peer has already ended on our vote, we must end too."""
    stopping = Stopping(membership, target_accuracy=0.9)
    receive_vote(membership, member_id=1, wants_end=False)
    stopping.on_evaluation(0.91)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == ""
    stopping.on_evaluation(0.85)
    receive_vote(membership, member_id=1, wants_end=True)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == "", "we can withdraw our vote while the peer trains"
    receive_vote(membership, member_id=1, wants_end=True, phase=Phase.SETTLING)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == "an accuracy of 0.9 is reached"


MEMBER_KEYS = [bytes([member_id]) * 32 for member_id in range(1, 21)]


def relay_statuses(membership: Membership, keys: list[bytes], state: State, status: Status) -> None:
    """Deliver second-hand statuses of `keys`, relayed by the first member."""
    membership.on_updates(MEMBER_KEYS[0], [Update(key, "x:1", 0, state, status) for key in keys], now=0.0)


FAKE_KEYS = [hashlib.sha256(bytes([member_id])).digest() for member_id in range(40)]
# Each forgery is (the keys that it is about, their claimed state, their claimed status).
FORGERIES = {
    "members that have left": (FAKE_KEYS, State.LEFT, Status(sequence=1, phase=Phase.DONE, wants_end=True)),
    "members in the final averaging": (FAKE_KEYS, State.ALIVE, Status(1, Phase.SETTLING, wants_end=True)),
    "the others are averaging": (MEMBER_KEYS[1:], State.ALIVE, Status(10**9, Phase.SETTLING, wants_end=True)),
    "the others have left": (MEMBER_KEYS[1:], State.LEFT, Status(10**9, Phase.DONE, wants_end=True)),
}


@pytest.mark.parametrize("lie", FORGERIES)
@pytest.mark.parametrize("votes_to_end", [2, 12])
def test_forged_second_hand_votes_do_not_change_outcome(membership: Membership, lie: str, votes_to_end: int) -> None:
    """One member can neither end the run with invented votes nor cancel real ones."""
    stopping = Stopping(membership)
    for member_id in range(1, 21):
        receive_vote(membership, member_id, wants_end=member_id <= votes_to_end)
    relay_statuses(membership, *FORGERIES[lie])
    assert bool(stopping.end_reason(include_own_vote=True, now=1.0)) == (votes_to_end > 10)


def test_member_that_never_trained_has_no_vote(membership: Membership) -> None:
    """An attacker could otherwise join and leave under a hundred keys."""
    stopping = Stopping(membership)
    receive_vote(membership, member_id=1, wants_end=False)
    for member_id in range(2, 22):
        receive_vote(membership, member_id, wants_end=True, phase=Phase.DONE, state=State.LEFT)
    assert stopping.end_reason(include_own_vote=True, now=0.0) == ""


def test_direct_votes_expire(membership: Membership) -> None:
    """Connections change, and the stale votes of former peers must not outweigh the votes of current peers."""
    stopping = Stopping(membership)
    for member_id in range(1, 12):
        receive_vote(membership, member_id, wants_end=False)
    relay_statuses(membership, MEMBER_KEYS[1:11], State.ALIVE, Status(sequence=5, phase=Phase.SETTLING, wants_end=True))
    now = VOTE_TTL_S + 1
    for key in MEMBER_KEYS[:5]:
        membership.on_updates(key, (Update(key, "x:1", 0, State.ALIVE, Status(sequence=9, phase=Phase.SETTLING)),), now)
    assert stopping.end_reason(include_own_vote=True, now=VOTE_TTL_S) == ""
    assert stopping.end_reason(include_own_vote=True, now=now)


def test_plateau_detection_uses_balanced_accuracy_if_available(membership: Membership) -> None:
    stopping = Stopping(membership, plateau=2)
    for accuracy, balanced in ((0.95, 0.5), (0.9, 0.6), (0.8, 0.65), (0.75, 0.7), (0.95, 0.5)):
        stopping.on_evaluation(accuracy, balanced)
        assert not stopping.stop_reason
    stopping.on_evaluation(0.96, 0.55)
    assert stopping.stop_reason


def test_plateau_counts_evaluations_without_progress(membership: Membership) -> None:
    """A gain of 0.001 counts as progress and resets the count. The count survives a restart."""
    stopping = Stopping(membership, plateau=3)
    for accuracy in (0.5, 0.5005, 0.4, 0.501, 0.5, 0.5015):
        stopping.on_evaluation(accuracy)
        assert not stopping.stop_reason
    restarted = Stopping(membership, plateau=3)
    restarted.restore(stopping.state_dict())
    restarted.on_evaluation(0.5015)
    assert restarted.stop_reason == "3 evaluations without progress"
