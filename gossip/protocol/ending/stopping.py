"""Ends a run by majority vote: at a target accuracy, at a plateau, or because most members have ended it.

The limits of samples and time are checked in progress.py, by a clock that all nodes read nearly alike. Accuracy is
different: each node judges its own evaluations on held-out samples, and says in its status whether it wants to end. The
run ends when more than half of the living trained members want it to, this node included. A member in the final
averaging counts as a vote for the end, and so does one that left after it. So a node whose clock is a little behind
does not train on alone.

A peer may invent what others said, so votes are counted twice: among all known members, and among those that told us
their vote themselves. Both counts need a majority. In a large swarm the second count covers only our links; it follows
the first as their neighbours end.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossip.protocol.interface.messages import Phase, State
from gossip.protocol.members.member import TRAINED, Member, is_trained
from gossip.protocol.members.membership import Membership

ENDED_BY_MAJORITY = "most members have ended the run"
VOTE_TTL_S = 60.0  # how long a directly received vote counts; over a link it is renewed at least every 16 s
PROGRESS_MIN = 0.001  # the smallest gain of accuracy that is progress: one of the thousand samples of an evaluation


class Stopping:
    """Decides this node's vote on ending the run, and counts the votes of all members."""

    def __init__(self, membership: Membership, target_accuracy: float = 0.0, plateau: int = 0) -> None:
        """Sets the stopping criteria.

        Args:
            membership: The member table, which holds the others' votes.
            target_accuracy: Vote to end at this accuracy; 0 disables it.
            plateau: Vote to end after this many evaluations in a row without progress; 0 disables it.
        """
        self._membership = membership
        self._target_accuracy = target_accuracy
        self._plateau = plateau
        self._best_score = 0.0
        self._evaluations_since = 0  # evaluations since the best accuracy grew by PROGRESS_MIN
        self.stop_reason = ""  # why this node wants the run to end; "" while it does not
        self._last_stop_reason = ""

    def on_evaluation(self, accuracy: float, balanced: float | None = None) -> None:
        """Updates this node's vote after an evaluation.

        Args:
            accuracy: The accuracy on held-out samples.
            balanced: The balanced accuracy, if classes are skewed. It then measures progress, because by plain accuracy
                an early model that predicts only the largest class would stay the best.
        """
        score = accuracy if balanced is None else balanced
        if score >= self._best_score + PROGRESS_MIN:
            self._best_score = score
            self._evaluations_since = 0
        else:
            self._evaluations_since += 1
        if self._target_accuracy and accuracy >= self._target_accuracy:
            self.stop_reason = f"an accuracy of {self._target_accuracy:g} is reached"
        elif self._plateau and self._evaluations_since >= self._plateau:
            self.stop_reason = f"{self._plateau} evaluations without progress"
        else:
            self.stop_reason = ""
        self._last_stop_reason = self.stop_reason or self._last_stop_reason

    def end_reason(self, votes_itself: bool, now: float) -> str:
        """Returns why the run is over, or "" if it is not. `votes_itself` is False for a newcomer without a model."""
        if not self.stop_reason and not self._membership.members.ending_members:
            return ""
        members = list(self._membership.members.values())
        # Accuracy fluctuates. But once a member has ended its run because of our vote, we cannot withdraw that vote, or
        # we would train on alone.
        stop_reason = self.stop_reason or (self._last_stop_reason if any(map(has_ended, members)) else "")
        own_vote = [bool(stop_reason)] if votes_itself else []
        all_votes = [vote for vote in map(_vote, members) if vote is not None]
        first_hand = (_first_hand_vote(member, now) for member in members)
        direct_votes = [vote for vote in first_hand if vote is not None]
        if not (_is_majority(own_vote + all_votes) and _is_majority(own_vote + direct_votes)):
            return ""
        return stop_reason or ENDED_BY_MAJORITY

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint. The stored key "looks_since" counts evaluations without progress."""
        return {"best": self._best_score, "looks_since": self._evaluations_since}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._best_score = float(state["best"])
        self._evaluations_since = int(state["looks_since"])


def _vote(member: Member) -> bool | None:
    """Returns a member's vote, from any source; None for a member without one."""
    if is_trained(member):
        return member.status.wants_end or member.status.phase == Phase.SETTLING
    return True if has_ended(member) else None


def has_ended(member: Member) -> bool:
    """Returns whether a member is in the final averaging, or has left after it."""
    if is_trained(member):
        return member.status.phase == Phase.SETTLING
    return member.state == State.LEFT and member.status.phase == Phase.DONE and member.status.wants_end


def _first_hand_vote(member: Member, now: float) -> bool | None:
    """Returns the vote that a member sent us directly within the last VOTE_TTL_S, or None.

    It still counts if others report that the member has left. It does not if the member is dead, because only our own
    probes can establish that.
    """
    report = member.report
    if report is None or now - member.report_at > VOTE_TTL_S or member.state == State.DEAD:
        return None
    if report.phase in TRAINED:
        return report.wants_end or report.phase == Phase.SETTLING
    # A member that never trained has no vote, since one attacker could join and leave under any number of keys.
    return True if report.phase == Phase.DONE and report.wants_end and member.has_trained else None


def _is_majority(votes: list[bool]) -> bool:
    return 2 * sum(votes) > len(votes)
