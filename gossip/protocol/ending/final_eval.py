"""Evaluates the common model after the final averaging, in swarms whose members have their own held-out samples.

Each member waits for the others' per-class results before it leaves, so that all report the same accuracy.
"""

from __future__ import annotations

import math

from gossip.protocol.interface.messages import Phase
from gossip.protocol.members.member import Member, is_trained
from gossip.protocol.members.membership import Membership

WAIT_S = 10.0  # longest wait for our own evaluation and those of the others
CHECK_EVERY_S = 0.1


class FinalEvaluation:
    """The evaluation at the end of a run. `is_over` says when to leave."""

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

    def is_over(self, now: float) -> bool:
        """Return whether all living members have reported their final results, or the wait has timed out."""
        self._next_check_at = now + CHECK_EVERY_S
        if now >= self._deadline:
            return True
        return self._membership.status.has_last_scores and not any(map(self._is_awaited, self._membership.alive()))

    def _is_awaited(self, member: Member) -> bool:
        scores = self._membership.members.scores_by_member.get(member.key)
        if scores is not None:
            return is_trained(member) and not scores.are_all_final
        return member.status.phase == Phase.SETTLING and not member.status.has_last_scores
