"""Spreads the finding that members' own data are non-IID.

One member's updates can miss it: most of them come from peers with similar data, or the others' corrections have
removed the signal. So a member with clear evidence says so in its status, and everybody acts on it. A false report
costs bytes.
"""

from __future__ import annotations

import math

from gossip.protocol.interface.events import Effect, SetNonIid, StepsDone
from gossip.protocol.members.membership import Membership

READ_EVERY_S = 0.25  # between two passes over the member table


class NonIidReports:
    """Our own report, and whether any living member has made one."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._is_told = self._is_reported = False
        self._read_at = -math.inf

    def on_steps(self, done: StepsDone, now: float) -> list[Effect]:
        """Takes a report of the trainer, and tells it when the others' reports have changed."""
        if done.is_clearly_non_iid != self._is_told:
            self._is_told = done.is_clearly_non_iid
            self._membership.set_status(is_clearly_non_iid=self._is_told)
        if now < self._read_at:
            return []
        self._read_at = now + READ_EVERY_S
        before = self._is_reported
        self._is_reported = any(member.status.is_clearly_non_iid for member in self._membership.alive())
        return [] if self._is_reported == before else [SetNonIid(self._is_reported)]
