"""Notices that a node has lost its links to all other members, although they have not left.

Such a node cannot tell a member that has crashed from one that trains on elsewhere. So it neither counts them nor
declares them dead: after a short outage it would spread a suspicion of every member. What it trains meanwhile is its
own model, and its result says so.

If its last neighbours had ended the run, it is over for this node too. Its own clock cannot tell: that of a late
newcomer lags, and alone it would need as many times longer for the rest as the swarm had members.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from gossip.protocol.connections.network_partition import TOGETHER_S
from gossip.protocol.ending.stopping import has_ended
from gossip.protocol.interface.events import Effect, Emit
from gossip.protocol.interface.messages import Phase, State
from gossip.protocol.members.member import TRAINED, Member
from gossip.protocol.members.membership import Membership

# Without a link, before a node counts as cut off. A link that is replaced is back sooner, and nodes that are stopped
# together have left by then.
GRACE_S = 1.0
FOLLOW_AFTER_S = 5.0  # without a link, before a node ends as its last neighbours did: time for a dial to another member


class Isolation:
    """Sets `Membership.cut_off_from`, and reports when that begins and ends."""

    def __init__(self, membership: Membership, notes: Mapping[str, Any], is_founder: bool) -> None:
        """notes: of the checkpoint from which this node has started; empty without one."""
        self._membership = membership
        self._is_founder = is_founder
        self._is_linked = False
        self._follow_at = math.inf
        self._awaited = int(notes.get("company", 0))  # members from before the restart; 0 once one is linked
        self._since = math.inf  # when the last link was lost

    def next_deadline(self) -> float:
        return math.inf if self._membership.cut_off_from else self._since + GRACE_S

    def has_run_ended(self, now: float) -> bool:
        """Have our last neighbours ended the run, and has no other link come since?"""
        return now >= self._follow_at

    def notes(self) -> dict[str, Any]:
        """What is needed after a restart, as plain JSON: a node that then finds nobody is cut off as well."""
        others = _count(self._membership.alive())
        return {"company": self._membership.cut_off_from or others or self._awaited}

    def check(self, linked: Iterable[bytes], takes_part: bool, now: float) -> list[Effect]:
        """Call this at every tick, and when a link has ended. A link to a client or to a dead member counts as none.

        takes_part: False while the node joins, which has its own messages, and in the final averaging, where all leave.
        """
        was_linked, self._is_linked = self._is_linked, any(map(self._membership.is_alive, linked))
        if self._is_linked:
            return self._on_linked(now)
        if was_linked and self._have_neighbours_ended(now):
            self._follow_at = now + FOLLOW_AFTER_S
        if self._follow_at < math.inf:
            return []
        if self._membership.cut_off_from or (self._since == math.inf and not takes_part):
            return []
        missed = self._missed(now)
        self._since = min(self._since, now) if missed else math.inf
        if now < self._since + GRACE_S:
            return []
        self._membership.set_cut_off(missed)
        return [Emit("cut_off", {"members": missed})]

    def _on_linked(self, now: float) -> list[Effect]:
        since, self._since, self._awaited = self._since, math.inf, 0
        self._follow_at = math.inf
        if not self._membership.cut_off_from:
            return []
        self._membership.set_cut_off(0)
        return [Emit("reconnected", {"after_s": round(now - since, 2)})]

    def _have_neighbours_ended(self, now: float) -> bool:
        """Did most of the trained members that we have just heard from say so themselves?

        A founder votes against: its clock has not begun late, and a single guest must not end its run.
        """
        members = self._membership.members.values()
        said = [m.report for m in members if m.report and m.has_trained and m.report_at > now - TOGETHER_S]
        ended = sum(each.phase == Phase.SETTLING or (each.phase == Phase.DONE and each.wants_end) for each in said)
        return 2 * ended > len(said) + self._is_founder

    def _missed(self, now: float) -> int:
        """How many members may train on without us. None do if one has just ended the run."""
        members, recently = self._membership.members, min(self._since, now) - TOGETHER_S
        if any(has_ended(members[key]) and members[key].heard_at > recently for key in members.enders):
            return 0
        lost = (member for member in members.gone() if member.state == State.DEAD and member.since > recently)
        return _count([*members.alive(), *lost]) or self._awaited


def _count(members: list[Member]) -> int:
    """0 if all are newcomers, who cannot train without us. Otherwise these count too: our news of them may be old."""
    return len(members) if any(member.status.phase in TRAINED for member in members) else 0
