"""Tests the common model once more after the final averaging, where members hold out samples of their own.

Before a member leaves, it waits for the others' counts: then all end with the same accuracy.
"""

from __future__ import annotations

import math

from gossip.protocol.interface.messages import Phase
from gossip.protocol.members.membership import Membership

WAIT_S = 10.0  # at most, for our own evaluation and those of the others
ASK_EVERY_S = 0.1


class FinalEvaluation:
    """The evaluation at the end of a run. `is_over` says when to leave."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._until = self._ask_at = math.inf
        self.has_begun = False

    def begin(self, now: float) -> None:
        self.has_begun, self._until, self._ask_at = True, now + WAIT_S, now + ASK_EVERY_S

    def next_deadline(self) -> float:
        return self._ask_at

    def is_over(self, now: float) -> bool:
        """Whether everybody who takes part in the final averaging has told its counts, or has had its time."""
        self._ask_at = now + ASK_EVERY_S
        if now >= self._until:
            return True
        settling = (member for member in self._membership.alive() if member.status.phase == Phase.SETTLING)
        return self._membership.status.has_last_scores and all(each.status.has_last_scores for each in settling)
