"""Ends a run by majority vote: at a target accuracy, at a plateau, or because most members have ended it.

Limits on samples and time need no vote, because all nodes have nearly the same counts (progress.py). Accuracy differs
between nodes, so each node evaluates on its held-out samples and gossips whether it wants to end the run. The run ends
when more than half of the live members with a trained model want to end it, counting this node.

A member that has finished training also counts as a vote to end, whether it is in the final averaging of the models
(phase SETTLING) or has already left. This keeps a node whose progress lags slightly from training on alone.

A peer could forge the votes that it forwards. Votes are therefore counted twice: once over all known members, and once
over the members that sent us their vote directly. Both counts need a majority. In a large swarm, the second count
covers only our directly connected peers. It reaches a majority a little later, as the end of the run spreads from peer
to peer.
"""

from collections.abc import Mapping
from typing import Any

from gossip.swarm.protocol.interface.messages import Phase, State
from gossip.swarm.protocol.members.member import PHASES_WITH_MODEL, Member, is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership

ENDED_BY_MAJORITY = "most members have ended the run"
VOTE_TTL_S = 60.0  # how long a directly received vote is valid; a connected peer resends its vote at least every 16 s
ACCURACY_GAIN_MIN = 0.001  # smallest accuracy gain that counts as an improvement: one sample in an evaluation of 1,000


class Stopping:
    """Decides this node's vote on ending the run, and counts the votes of all members."""

    def __init__(self, membership: Membership, target_accuracy: float = 0.0, plateau: int = 0) -> None:
        """Sets the stopping criteria.

        Args:
            membership: The member table, which holds the peers' votes.
            target_accuracy: Vote to end at this accuracy; 0 disables it.
            plateau: Vote to end after this many evaluations in a row without progress; 0 disables it.
        """
        self._membership = membership
        self._target_accuracy = target_accuracy
        self._patience = plateau
        self._best_score = 0.0
        self._evaluations_without_progress = 0  # reset whenever the best accuracy grows by ACCURACY_GAIN_MIN
        self.stop_reason = ""  # why this node wants the run to end; "" while it does not
        self._last_stop_reason = ""

    def on_evaluation(self, accuracy: float, balanced: float | None = None) -> None:
        """Updates this node's vote after an evaluation.

        Args:
            accuracy: The accuracy on held-out samples.
            balanced: The balanced accuracy, if classes are imbalanced. It replaces `accuracy` in detecting a plateau,
                because an early model that predicts only the largest class can have the best plain accuracy.
        """
        score = accuracy if balanced is None else balanced
        if score >= self._best_score + ACCURACY_GAIN_MIN:
            self._best_score = score
            self._evaluations_without_progress = 0
        else:
            self._evaluations_without_progress += 1
        if self._target_accuracy and accuracy >= self._target_accuracy:
            self.vote(f"an accuracy of {self._target_accuracy:g} is reached")
        elif self._patience and self._evaluations_without_progress >= self._patience:
            self.vote(f"{self._patience} evaluations without progress")
        elif self._target_accuracy or self._patience:
            self.vote("")

    def vote(self, reason: str) -> None:
        """Votes to end the run for this reason, or withdraws the vote with ""."""
        self.stop_reason = reason
        self._last_stop_reason = reason or self._last_stop_reason

    def end_reason(self, include_own_vote: bool, now: float) -> str:
        """Returns why the run is over, or "" if it is not. `include_own_vote` is False until we have a model."""
        if not self.stop_reason and not self._membership.members.ending_members:
            return ""
        members = list(self._membership.members.values())
        # Accuracy fluctuates. But once a member has ended its run because of our vote, we cannot withdraw that vote, or
        # we would train on alone.
        stop_reason = self.stop_reason or (self._last_stop_reason if any(map(has_ended, members)) else "")
        own_vote = [bool(stop_reason)] if include_own_vote else []
        all_votes = [vote for vote in map(_vote, members) if vote is not None]
        optional_direct_votes = (_direct_vote(member, now) for member in members)
        direct_votes = [vote for vote in optional_direct_votes if vote is not None]
        if not (_is_majority(own_vote + all_votes) and _is_majority(own_vote + direct_votes)):
            return ""
        return stop_reason or ENDED_BY_MAJORITY

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint. The stored key "looks_since" counts evaluations without progress."""
        return {"best": self._best_score, "looks_since": self._evaluations_without_progress}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._best_score = float(state["best"])
        self._evaluations_without_progress = int(state["looks_since"])


def _vote(member: Member) -> bool | None:
    """Returns a member's vote, whether received directly or forwarded; None if the member has no vote."""
    if is_alive_with_model(member):
        return member.status.wants_end or member.status.phase == Phase.SETTLING
    return True if has_ended(member) else None


def has_ended(member: Member) -> bool:
    """Returns whether a member is in the final averaging, or has left after it."""
    if is_alive_with_model(member):
        return member.status.phase == Phase.SETTLING
    return member.state == State.LEFT and member.status.phase == Phase.DONE and member.status.wants_end


def _direct_vote(member: Member, now: float) -> bool | None:
    """Returns the vote that a member sent us directly within the last VOTE_TTL_S, or None.

    The vote still counts if other peers report that the member has left, since that report could be forged. The vote of
    a dead member does not count, because we declare a member dead only after our own probes fail.
    """
    report = member.report
    if report is None or now - member.report_at > VOTE_TTL_S or member.state == State.DEAD:
        return None
    if report.phase in PHASES_WITH_MODEL:
        return report.wants_end or report.phase == Phase.SETTLING
    # A member that never trained has no vote, since one attacker could join and leave under any number of keys.
    return True if report.phase == Phase.DONE and report.wants_end and member.has_trained else None


def _is_majority(votes: list[bool]) -> bool:
    return 2 * sum(votes) > len(votes)
