"""Evaluates the final, averaged model in swarms whose members each have their own held-out samples.

Before it leaves, each member waits for the per-class results of the other members, so that every member reports the
same accuracy.
"""

import math

from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.members.member import Member, is_alive_with_model
from gossip.swarm.protocol.members.membership import Membership

WAIT_S = 10.0  # timeout for this node's evaluation and the other members' results
CHECK_EVERY_S = 0.1


class FinalEvaluation:
    """Tracks the evaluation at the end of a run. The node may leave the swarm once `is_over` returns True."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._deadline = self._next_check_at = math.inf
        self.has_begun = False

    def begin(self, now: float) -> None:
        self.has_begun = True
        self._deadline = now + WAIT_S
        self._next_check_at = now + CHECK_EVERY_S

    def next_deadline(self) -> float:
        return self._next_check_at

    def on_tick(self, now: float) -> None:
        if now >= self._next_check_at:
            self._next_check_at = now + CHECK_EVERY_S

    def is_over(self, now: float) -> bool:
        """Return whether all living members have reported their final results, or the wait has timed out."""
        if now >= self._deadline:
            return True
        return self._membership.status.has_last_scores and not any(
            map(self._awaits_results_of, self._membership.alive())
        )

    def _awaits_results_of(self, member: Member) -> bool:
        """Return whether `member` has yet to report its per-class results (scores) for the final model."""
        scores = self._membership.members.scores_by_member.get(member.key)
        if scores is not None:
            return is_alive_with_model(member) and not scores.are_all_final
        return member.status.phase == Phase.SETTLING and not member.status.has_last_scores
